"""Claims about optimizers."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from lightning_sgd._claims.record import Claim, Finding, Query, at, over, tuned


def spread(method: str, *step_sizes: float) -> Query:
    """Compute by how many points test accuracy varies over some learning rates, for batches of 64."""
    setting: dict[str, Any] = {"method": method, "batch_size": 64, "loss_scale": 1.0}
    accuracies = [over(fmean, "accuracy", lr=lr, **setting) for lr in step_sizes]
    return 100 * Query(
        lambda runs: max(x(runs) for x in accuracies) - min(x(runs) for x in accuracies)
    )


def text_loss(method: str) -> Query:
    """Find the loss of a method at its best learning rate, on the character-level transformer."""
    return tuned(min, median, "losses", -1, method=method)


CLAIMS = (
    Claim(
        "mass",
        "At SGD's learning rate, Nesterov SGD diverges, and MaSS converges faster than SGD.",
        "mass_rates",
        (
            Finding(
                "squared error × {:.3f} per step for Nesterov SGD with γ = 0.9",
                at("rates", "Nesterov SGD, η = 1/L₁, γ = 0.9", 0),
                low=1,
                otherwise="Nesterov SGD converges",
            ),
            Finding(
                "× {:.4f} for MaSS",
                at("rates", "MaSS, closed form", 0),
                high=0.9926,
                otherwise="MaSS is slower than its bound",
            ),
            Finding("× {:.4f} for SGD", at("rates", "SGD, η = 1/L₁", 0)),
        ),
    ),
    Claim(
        "mass",
        "The speedup over SGD grows as the square root of the condition number for MaSS, but not for Nesterov SGD.",
        "mass_rates",
        (
            Finding(
                "a 256 times larger condition number multiplies the speedup of MaSS by {:.1f}",
                at("speedups", "2^13", 1) / at("speedups", "2^5", 1),
                low=12,
                high=24,
                otherwise="the speedup grows at a different rate",
            ),
            Finding(
                "that of Nesterov SGD by {:.1f}",
                at("speedups", "2^13", 0) / at("speedups", "2^5", 0),
                high=2,
                otherwise="Nesterov SGD also accelerates",
            ),
        ),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than SGD and Nesterov SGD.",
        "mass_digits",
        (
            Finding(
                "training loss at learning rate 0.3: {:.2g} times that of Nesterov SGD",
                over(fmean, "losses", -1, method="MaSS, κ̃ = 2", lr=0.3)
                / over(fmean, "losses", -1, method="Nesterov", lr=0.3),
                high=0.5,
                otherwise="it is not lower",
            ),
            Finding(
                "{:.2g} times with both learning rates tuned",
                tuned(min, fmean, "losses", -1, method="MaSS, κ̃ = 2")
                / tuned(min, fmean, "losses", -1, method="Nesterov"),
                high=0.5,
                otherwise="with a lower learning rate Nesterov SGD is as good",
            ),
        ),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than Nesterov SGD (tested on a transformer).",
        "optimizers_text",
        (
            Finding(
                "held-out loss {:+.3f} vs. Nesterov SGD",
                text_loss("MaSS") - text_loss("SGD, Nesterov"),
                high=-0.02,
                otherwise="it is slower and does not tolerate a higher learning rate",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is invariant to the scale of the gradients.",
        "novograd_digits",
        (
            Finding(
                "test accuracy {:.1%} with the loss × 10 000",
                tuned(max, fmean, "accuracy", method="NovoGrad", loss_scale=10000.0),
            ),
            Finding(
                "{:+.2f} points vs. the unscaled loss",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", loss_scale=10000.0)
                    - tuned(
                        max, fmean, "accuracy", method="NovoGrad", loss_scale=1.0, batch_size=64
                    )
                ),
                low=-0.2,
                high=0.2,
                otherwise="the scale changes the result",
            ),
            Finding(
                "{:.1%} for SGD",
                tuned(max, fmean, "accuracy", method="SGD, momentum 0.9", loss_scale=10000.0),
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is robust to the choice of learning rate.",
        "novograd_digits",
        (
            Finding(
                "test accuracy varies by {:.1f} points from learning rate 0.01 to 0.1",
                spread("NovoGrad", 0.01, 0.03, 0.1),
                high=5,
                otherwise="accuracy is sensitive to the learning rate",
            ),
            Finding(
                "that of AdamW by {:.1f} from 0.003 to 0.03",
                spread("AdamW", 0.003, 0.01, 0.03),
                low=5,
                otherwise="AdamW is as robust",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is at least as accurate as SGD and AdamW (ResNet-50: 77.0 vs. 76.4 and 76.4 %).",
        "novograd_digits",
        (
            Finding(
                "test accuracy {:+.1f} points vs. SGD",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=64, loss_scale=1.0)
                    - tuned(
                        max,
                        fmean,
                        "accuracy",
                        method="SGD, momentum 0.9",
                        batch_size=64,
                        loss_scale=1.0,
                    )
                ),
                low=-0.5,
                otherwise="SGD is better",
            ),
            Finding(
                "{:+.1f} vs. AdamW, with all learning rates tuned",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=64, loss_scale=1.0)
                    - tuned(max, fmean, "accuracy", method="AdamW", batch_size=64, loss_scale=1.0)
                ),
                low=-0.5,
                otherwise="AdamW is better",
            ),
        ),
    ),
    Claim(
        "novograd",
        "With very large batches NovoGrad is better than SGD and AdamW.",
        "novograd_digits",
        (
            Finding(
                "full-batch test accuracy {:+.1f} points vs. SGD",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=1297)
                    - tuned(max, fmean, "accuracy", method="SGD, momentum 0.9", batch_size=1297)
                ),
                low=1,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:+.1f} points vs. AdamW, with all learning rates tuned",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=1297)
                    - tuned(max, fmean, "accuracy", method="AdamW", batch_size=1297)
                ),
                low=1,
                otherwise="AdamW is better once its learning rate is tuned",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad trains transformers as well as AdamW, with half the optimizer state.",
        "optimizers_text",
        (
            Finding(
                "held-out loss {:+.3f} vs. AdamW",
                text_loss("NovoGrad") - text_loss("AdamW"),
                high=0.02,
                otherwise="AdamW is better",
            ),
            Finding("{:+.3f} vs. Nesterov SGD", text_loss("NovoGrad") - text_loss("SGD, Nesterov")),
        ),
    ),
    Claim(
        "ml_bfgs",
        "Moving averages of weights and gradients make L-BFGS stable under mini-batch noise.",
        "ml_bfgs_softmax",
        (
            Finding(
                "worst loss over all seeds and learning rates {:.3f} with averaging",
                over(max, "loss", method="mL-BFGS"),
                high=0.5,
                otherwise="some runs diverge despite averaging",
            ),
            Finding(
                "at least {:.2g} without, at any learning rate",
                tuned(min, max, "loss", method="mL-BFGS without averages"),
                low=1,
                otherwise="averaging is not needed",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS reaches a lower loss than SGD and Adam in the same number of steps.",
        "ml_bfgs_softmax",
        (
            Finding(
                "loss {:.2f} times that of SGD",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="SGD, momentum 0.9"),
                high=0.95,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:.2f} times that of Adam, with all learning rates tuned",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="Adam"),
                high=0.95,
                otherwise="Adam is better",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS trains networks in fewer steps than SGD.",
        "ml_bfgs_digits",
        (
            Finding(
                "loss {:.2f} times that of SGD at learning rate 0.1",
                over(median, "loss", method="mL-BFGS", lr=0.1)
                / over(median, "loss", method="SGD, momentum 0.9", lr=0.1),
                high=0.9,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:.2f} times with both learning rates tuned",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="SGD, momentum 0.9"),
                high=0.9,
                otherwise="with a higher learning rate SGD is as good",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS trains networks faster than SGD and Adam (tested on a transformer).",
        "optimizers_text",
        (
            Finding(
                "held-out loss {:+.3f} vs. Nesterov SGD",
                text_loss("mL-BFGS") - text_loss("SGD, Nesterov"),
                high=-0.02,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:+.3f} vs. AdamW",
                text_loss("mL-BFGS") - text_loss("AdamW"),
                high=-0.02,
                otherwise="AdamW is far better",
            ),
        ),
    ),
    Claim(
        "signprox",
        "One-bit updates get as close to the optimum as full gradients.",
        "signprox_lasso",
        (
            Finding(
                "objective {:.1e} above the optimum",
                tuned(min, median, "gap", method="SignProx, vote of 11", penalty="l1"),
                high=3e-4,
                otherwise="the optimality gap is large",
            ),
            Finding(
                "gap {:.1f} times that of full gradients",
                tuned(min, median, "gap", method="SignProx, vote of 11", penalty="l1")
                / tuned(min, median, "gap", method="proximal SGD", penalty="l1"),
                high=1.5,
                otherwise="full gradients get closer",
            ),
            Finding(
                "{:.2f} times that of subgradient signs",
                tuned(min, median, "gap", method="SignProx, vote of 11", penalty="l1")
                / tuned(
                    min, median, "gap", method="sign of the subgradient, vote of 11", penalty="l1"
                ),
                high=0.9,
                otherwise="signs do as well without the proximal operator",
            ),
        ),
    ),
    Claim(
        "tra",
        "With small batches TRSGD is better than SGD (ResNet-18, batch size 8: about 95.5 vs. 93.7 %).",
        "tra_digits",
        (
            Finding(
                "test accuracy {:.1%} with TRSGD",
                over(fmean, "accuracy", method="TRSGD, lr 0.1"),
                low=0.95,
                otherwise="TRSGD fails, too",
            ),
            Finding(
                "{:.1%} with SGD",
                over(fmean, "accuracy", method="SGD, lr 0.1"),
                high=0.5,
                otherwise="SGD does not fail",
            ),
            Finding(
                "{:.1%} with SGD at the average learning rate of TRSGD",
                over(fmean, "accuracy", method="SGD, lr 0.0293"),
                high=0.95,
                otherwise="a lower learning rate does the same",
            ),
        ),
    ),
    Claim(
        "tra",
        "With small batches TRAdam reaches a better test accuracy than Adam.",
        "tra_digits",
        (
            Finding(
                "test accuracy {:+.1f} points vs. Adam at learning rate 0.001",
                100
                * (
                    over(fmean, "accuracy", method="TRAdam, lr 0.001")
                    - over(fmean, "accuracy", method="Adam, lr 0.001")
                ),
                low=0.5,
                otherwise="Adam is better",
            ),
            Finding(
                "{:+.1f} points at 0.01",
                100
                * (
                    over(fmean, "accuracy", method="TRAdam, lr 0.01")
                    - over(fmean, "accuracy", method="Adam, lr 0.01")
                ),
            ),
        ),
    ),
)

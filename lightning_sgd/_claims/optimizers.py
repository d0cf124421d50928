"""Claims about optimizers."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from lightning_sgd._claims.record import Claim, Finding, Query, at, over, tuned


def spread(method: str, *step_sizes: float) -> Query:
    """Compute by how many points test accuracy varies over some step sizes, for batches of 64."""
    setting: dict[str, Any] = {"method": method, "batch_size": 64, "loss_scale": 1.0}
    accuracies = [over(fmean, "accuracy", lr=lr, **setting) for lr in step_sizes]
    return 100 * Query(
        lambda runs: max(x(runs) for x in accuracies) - min(x(runs) for x in accuracies)
    )


def text_loss(method: str) -> Query:
    """Find the loss of a method at its best step size, on the transformer that reads letters."""
    return tuned(min, median, "losses", -1, method=method)


CLAIMS = (
    Claim(
        "mass",
        "At the step size of SGD, Nesterov SGD diverges, and MaSS converges faster than SGD.",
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
        "The gain over SGD grows like the root of the condition number for MaSS, and not for Nesterov SGD.",
        "mass_rates",
        (
            Finding(
                "256 times the condition number brings MaSS {:.1f} times the gain",
                at("speedups", "2^13", 1) / at("speedups", "2^5", 1),
                low=12,
                high=24,
                otherwise="the growth is another",
            ),
            Finding(
                "Nesterov SGD {:.1f} times",
                at("speedups", "2^13", 0) / at("speedups", "2^5", 0),
                high=2,
                otherwise="Nesterov SGD gains, too",
            ),
        ),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than SGD and Nesterov SGD.",
        "mass_digits",
        (
            Finding(
                "training loss at step size 0.3: {:.2g} of that of Nesterov SGD",
                over(fmean, "losses", -1, method="MaSS, κ̃ = 2", lr=0.3)
                / over(fmean, "losses", -1, method="Nesterov", lr=0.3),
                high=0.5,
                otherwise="it is not lower",
            ),
            Finding(
                "{:.2g} at the best step size of each",
                tuned(min, fmean, "losses", -1, method="MaSS, κ̃ = 2")
                / tuned(min, fmean, "losses", -1, method="Nesterov"),
                high=0.5,
                otherwise="with a smaller step size Nesterov SGD is as good",
            ),
        ),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than Nesterov SGD; here a transformer.",
        "optimizers_text",
        (
            Finding(
                "loss on new text {:+.3f} beside Nesterov SGD",
                text_loss("MaSS") - text_loss("SGD, Nesterov"),
                high=-0.02,
                otherwise="it is slower, and bears no larger step size",
            ),
        ),
    ),
    Claim(
        "novograd",
        "The scale of the gradients has no influence on NovoGrad.",
        "novograd_digits",
        (
            Finding(
                "test accuracy {:.1%} with the loss × 10 000",
                tuned(max, fmean, "accuracy", method="NovoGrad", loss_scale=10000.0),
            ),
            Finding(
                "{:+.2f} points away from that without",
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
        "NovoGrad is robust to the choice of the step size.",
        "novograd_digits",
        (
            Finding(
                "test accuracy varies by {:.1f} points from step size 0.01 to 0.1",
                spread("NovoGrad", 0.01, 0.03, 0.1),
                high=5,
                otherwise="that is much",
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
        "NovoGrad is at least as accurate as SGD and AdamW (ResNet-50: 77.0 against 76.4 and 76.4 %).",
        "novograd_digits",
        (
            Finding(
                "test accuracy {:+.1f} points beside SGD",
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
                "{:+.1f} beside AdamW, each at its best step size",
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
                "test accuracy with all data in each batch {:+.1f} points beside SGD",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=1297)
                    - tuned(max, fmean, "accuracy", method="SGD, momentum 0.9", batch_size=1297)
                ),
                low=1,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:+.1f} points beside AdamW, each at its best step size",
                100
                * (
                    tuned(max, fmean, "accuracy", method="NovoGrad", batch_size=1297)
                    - tuned(max, fmean, "accuracy", method="AdamW", batch_size=1297)
                ),
                low=1,
                otherwise="AdamW is better once its step size is tuned",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad trains transformers as well as AdamW, with half of its memory.",
        "optimizers_text",
        (
            Finding(
                "loss on new text {:+.3f} beside AdamW",
                text_loss("NovoGrad") - text_loss("AdamW"),
                high=0.02,
                otherwise="AdamW is better",
            ),
            Finding(
                "{:+.3f} beside Nesterov SGD", text_loss("NovoGrad") - text_loss("SGD, Nesterov")
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "Averages of weights and gradients make L-BFGS stable with mini-batches.",
        "ml_bfgs_softmax",
        (
            Finding(
                "largest loss of all seeds and step sizes {:.3f} with averages",
                over(max, "loss", method="mL-BFGS"),
                high=0.5,
                otherwise="some trainings fail with them",
            ),
            Finding(
                "at least {:.2g} without, at any step size",
                tuned(min, max, "loss", method="mL-BFGS without averages"),
                low=1,
                otherwise="they are not needed",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS comes to a lower loss than SGD and Adam in as many steps.",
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
                "{:.2f} times that of Adam, each at its best step size",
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
                "loss {:.2f} times that of SGD at step size 0.1",
                over(median, "loss", method="mL-BFGS", lr=0.1)
                / over(median, "loss", method="SGD, momentum 0.9", lr=0.1),
                high=0.9,
                otherwise="SGD is as good",
            ),
            Finding(
                "{:.2f} times at the best step size of each",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="SGD, momentum 0.9"),
                high=0.9,
                otherwise="with a larger step size SGD is as good",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS trains networks faster than SGD and Adam; here a transformer.",
        "optimizers_text",
        (
            Finding(
                "loss on new text {:+.3f} beside Nesterov SGD",
                text_loss("mL-BFGS") - text_loss("SGD, Nesterov"),
                high=-0.02,
                otherwise="it is level with SGD",
            ),
            Finding(
                "{:+.3f} beside AdamW",
                text_loss("mL-BFGS") - text_loss("AdamW"),
                high=-0.02,
                otherwise="AdamW is far better",
            ),
        ),
    ),
    Claim(
        "signprox",
        "One bit per weight comes as near to the optimum as full gradients.",
        "signprox_lasso",
        (
            Finding(
                "objective {:.1e} above the optimum",
                tuned(min, median, "gap", method="SignProx, vote of 11", penalty="l1"),
                high=3e-4,
                otherwise="that is far",
            ),
            Finding(
                "{:.1f} times as far as full gradients",
                tuned(min, median, "gap", method="SignProx, vote of 11", penalty="l1")
                / tuned(min, median, "gap", method="proximal SGD", penalty="l1"),
                high=1.5,
                otherwise="full gradients come nearer",
            ),
            Finding(
                "{:.2f} times as far as the sign of the subgradient",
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
        "With small batches TRSGD is better than SGD (ResNet-18, batches of 8: about 95.5 against 93.7 %).",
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
                "{:.1%} with SGD at the average step size of TRSGD",
                over(fmean, "accuracy", method="SGD, lr 0.0293"),
                high=0.95,
                otherwise="a smaller step size does the same",
            ),
        ),
    ),
    Claim(
        "tra",
        "With small batches TRAdam reaches a better test accuracy than Adam.",
        "tra_digits",
        (
            Finding(
                "test accuracy {:+.1f} points beside Adam at step size 0.001",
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

"""Claims about optimizers."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from lightning_sgd._claims.record import Claim, Quantity, Query, at, gain, over, speedup, tuned


def spread(method: str) -> Query:
    """Compute by how many points validation accuracy varies over the learning rates that a study tried."""
    trials: dict[str, Any] = {"of": "trials", "method": method}
    return over(max, "validation", **trials) - over(min, "validation", **trials)


def _objective(method: str, schedule: str = "linear decay") -> Query:
    return tuned(min, fmean, "objective", method=method, schedule=schedule)


def _sooner(method: str) -> tuple[Quantity, ...]:
    """Expect a method to reach a study's target before Nesterov SGD, and to end as accurate."""
    return (
        Quantity(
            "{:.2f} times fewer steps to the target accuracy than tuned Nesterov SGD",
            speedup(method, "SGD"),
            low=1.1,
            otherwise="Nesterov SGD is as fast",
        ),
        Quantity(
            "test accuracy {:+.1f} points",
            gain(method, "SGD"),
            low=-0.5,
            otherwise="it ends less accurate",
        ),
    )


CLAIMS = (
    Claim(
        "mass",
        "At SGD's learning rate, Nesterov SGD diverges, and MaSS converges faster than SGD.",
        "mass_rates",
        (
            Quantity(
                "squared error × {:.3f} per step for Nesterov SGD with γ = 0.9",
                at("rates", "Nesterov SGD, η = 1/L₁, γ = 0.9", 0),
                low=1,
                otherwise="Nesterov SGD converges",
            ),
            Quantity(
                "× {:.4f} for MaSS",
                at("rates", "MaSS, closed form", 0),
                high=0.9926,
                otherwise="MaSS is slower than its bound",
            ),
            Quantity("× {:.4f} for SGD", at("rates", "SGD, η = 1/L₁", 0)),
        ),
    ),
    Claim(
        "mass",
        "The speedup over SGD grows as the square root of the condition number for MaSS, but not for Nesterov SGD.",
        "mass_rates",
        (
            Quantity(
                "a 256 times larger condition number multiplies the speedup of MaSS by {:.1f}",
                at("speedups", "2^13", 1) / at("speedups", "2^5", 1),
                low=12,
                high=24,
                otherwise="the speedup grows at a different rate",
            ),
            Quantity(
                "that of Nesterov SGD by {:.1f}",
                at("speedups", "2^13", 0) / at("speedups", "2^5", 0),
                high=2,
                otherwise="Nesterov SGD also accelerates",
            ),
        ),
    ),
    Claim(
        "mass",
        "MaSS trains networks in fewer steps than Nesterov SGD.",
        "study_cnn_tuning",
        _sooner("MaSS"),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than Nesterov SGD (tested on an MLP).",
        "study_mlp",
        _sooner("MaSS"),
    ),
    Claim(
        "mass",
        "MaSS trains networks faster than Nesterov SGD (tested on a transformer).",
        "study_text",
        (
            Quantity(
                "test loss {:+.3f} vs. tuned Nesterov SGD",
                gain("MaSS", "SGD", "test loss"),
                high=-0.02,
                otherwise="Nesterov SGD is at least as good",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is invariant to the scale of the gradients.",
        "study_large_batches",
        (
            Quantity(
                "test accuracy {:+.2f} points with the loss × 1024",
                gain("NovoGrad, loss × 1024", "NovoGrad"),
                low=-0.2,
                high=0.2,
                otherwise="the scale changes the result",
            ),
            Quantity("{:+.1f} points for SGD", gain("SGD, loss × 1024", "SGD")),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is robust to the choice of learning rate.",
        "study_mlp",
        (
            Quantity(
                "validation accuracy varies by {:.1f} points over a tenfold range of learning rates",
                spread("NovoGrad"),
                high=5,
                otherwise="accuracy is sensitive to the learning rate",
            ),
            Quantity(
                "that of AdamW by {:.1f}",
                spread("AdamW"),
                low=5,
                otherwise="AdamW is as robust",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad is at least as accurate as SGD and AdamW (ResNet-50: 77.0 vs. 76.4 and 76.4 %).",
        "study_cnn",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. SGD",
                gain("NovoGrad", "SGD"),
                low=-0.5,
                otherwise="SGD is better",
            ),
            Quantity(
                "{:+.1f} vs. AdamW, with all learning rates tuned",
                gain("NovoGrad", "AdamW"),
                low=-0.5,
                otherwise="AdamW is better",
            ),
        ),
    ),
    Claim(
        "novograd",
        "With very large batches NovoGrad is better than SGD and AdamW.",
        "study_large_batches",
        (
            Quantity(
                "test accuracy at batch size 2048 {:+.1f} points vs. SGD",
                gain("NovoGrad", "SGD"),
                low=1,
                otherwise="SGD is as good",
            ),
            Quantity(
                "{:+.1f} points vs. AdamW, with all learning rates tuned",
                gain("NovoGrad", "AdamW"),
                low=1,
                otherwise="tuned AdamW is at least as good",
            ),
        ),
    ),
    Claim(
        "novograd",
        "NovoGrad trains transformers as well as AdamW, with half the optimizer state.",
        "study_text_tuning",
        (
            Quantity(
                "test loss {:+.3f} vs. AdamW, both with three arguments tuned",
                gain("NovoGrad", "AdamW"),
                high=0.02,
                otherwise="AdamW is better",
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "Moving averages of weights and gradients make L-BFGS stable under mini-batch noise.",
        "ml_bfgs_softmax",
        (
            Quantity(
                "worst loss over all seeds and learning rates {:.3f} with averaging",
                over(max, "loss", method="mL-BFGS"),
                high=0.5,
                otherwise="some runs diverge despite averaging",
            ),
            Quantity(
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
            Quantity(
                "loss {:.2f} times that of SGD",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="SGD, momentum 0.9"),
                high=0.95,
                otherwise="SGD is as good",
            ),
            Quantity(
                "{:.2f} times that of Adam, with all learning rates tuned",
                tuned(min, median, "loss", method="mL-BFGS")
                / tuned(min, median, "loss", method="Adam"),
                high=0.95,
                otherwise="Adam is better",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS trains networks in fewer steps than SGD.",
        "study_cnn_tuning",
        _sooner("mL-BFGS, authors' settings, tuned"),
    ),
    Claim(
        "ml_bfgs",
        "mL-BFGS trains networks faster than SGD and Adam (tested on a transformer).",
        "study_text",
        (
            Quantity(
                "test loss {:+.3f} vs. Nesterov SGD",
                gain("mL-BFGS", "SGD", "test loss"),
                high=-0.02,
                otherwise="SGD is at least as good",
            ),
            Quantity(
                "{:+.3f} vs. AdamW",
                gain("mL-BFGS", "AdamW", "test loss"),
                high=-0.02,
                otherwise="AdamW is better",
            ),
        ),
    ),
    Claim(
        "signprox",
        "On a nonconvex problem, one-bit proximal steps converge as well as full-precision ones.",
        "signprox_phase_retrieval",
        (
            Quantity(
                "on phase retrieval, objective {:.2f} times that at full precision with a constant learning rate",
                _objective("SignProx", "constant") / _objective("full precision", "constant"),
                high=1.5,
                otherwise="full precision gets further",
            ),
            Quantity(
                "{:.2f} times with decay",
                _objective("SignProx") / _objective("full precision"),
                high=1.5,
                otherwise="with decay, full precision gets further",
            ),
            Quantity(
                "signal-to-noise ratio {:+.0f} dB",
                over(fmean, "snr", method="SignProx", schedule="linear decay", lr=0.01)
                - over(fmean, "snr", method="full precision", schedule="linear decay", lr=0.1),
            ),
            Quantity(
                "objective {:.2f} times that of subgradient signs",
                _objective("SignProx") / _objective("sign of the subgradient"),
                high=0.9,
                otherwise="signs do as well without the proximal operators",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "tra",
        "With small batches TRSGD is better than SGD (ResNet-18, batch size 8: about 95.5 vs. 93.7 %).",
        "study_small_batches",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. SGD at batch size 8, both tuned",
                gain("TRSGD", "SGD"),
                low=0.5,
                otherwise="tuned SGD is at least as good",
            ),
            Quantity("{:+.1f} with both at the authors' 0.1", gain("TRSGD at 0.1", "SGD at 0.1")),
        ),
    ),
    Claim(
        "tra",
        "With small batches TRAdam reaches a better test accuracy than Adam.",
        "study_small_batches",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. Adam at batch size 8, both tuned",
                gain("TRAdam", "Adam"),
                low=0.5,
                otherwise="tuned Adam is at least as good",
            ),
        ),
    ),
)

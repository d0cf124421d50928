"""Claims about learning rates, batch sizes, weight norms, averaging, sampling, robustness and tabular models."""

from __future__ import annotations

from statistics import fmean

from lightning_sgd._claims.record import (
    Claim,
    Quantity,
    Query,
    gain,
    of_study,
    over,
    speedup,
    tuned,
)

CONSTANT = ("0.5/L", "0.05/L", "0.005/L")


def robust(
    field: str, objective: str, width: int, part: str = "test", table: str = "widths"
) -> Query:
    """Find a mean under the attack of the norm l∞."""
    return over(fmean, part, field, table=table, norm="linf", objective=objective, width=width)


def ndcg(utility: str, method: str) -> Query:
    """Find a ranker's mean test NDCG@10."""
    return over(fmean, "test", utility=utility, method=method, is_trial=False)


def ablation(data: str, field: str, variant: str) -> Query:
    """Find what a part of GrowNet is worth: the number without it over that of the whole."""
    return over(fmean, field, data=data, variant=variant) / over(
        fmean, field, data=data, variant="full"
    )


CLAIMS = (
    Claim(
        "tail_averaging",
        "At a constant learning rate, averaging the last half of the iterates attains the optimal risk; the last "
        "iterate does not.",
        "tail_averaging_least_squares",
        (
            Quantity(
                "measured risk {:.2f} times the theoretical value",
                over(fmean, "trained", name="batches of 8")
                / over(fmean, "exact", name="batches of 8"),
                low=0.95,
                high=1.05,
                otherwise="the measurement disagrees with theory",
            ),
            Quantity(
                "{:.2f} times that of the last iterate",
                over(fmean, "trained", name="batches of 8")
                / over(fmean, "trained_last", name="batches of 8"),
                high=0.5,
                otherwise="the last iterate is as good",
            ),
        ),
    ),
    Claim(
        "tail_averaging",
        "Tail averaging also outperforms the last iterate in neural networks (Izmailov et al., 2018).",
        "study_mlp",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. the last iterate",
                gain("Tail averaging", "SGD, constant rate"),
                low=1,
                otherwise="the last iterate is as good",
            ),
            Quantity(
                "{:+.1f} points vs. learning rate decay to zero, all tuned",
                gain("Tail averaging", "SGD"),
                low=1,
                otherwise="learning rate decay is as good",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "batch_size_doubling",
        "Doubling the batch size attains the optimal risk in far fewer steps.",
        "tail_averaging_least_squares",
        (
            Quantity(
                "measured risk {:.2f} times the theoretical value",
                over(fmean, "trained", name="batches of 6, doubled up to 384")
                / over(fmean, "exact", name="batches of 6, doubled up to 384"),
                low=0.85,
                high=1.15,
                otherwise="the measurement disagrees with theory",
            ),
            Quantity(
                "{:.0f} steps instead of 4288",
                over(max, "steps", name="batches of 6, doubled up to 384"),
                high=429,
                otherwise="few steps are saved",
            ),
        ),
    ),
    Claim(
        "batch_size_doubling",
        "In networks, increasing the batch size matches learning rate decay in fewer steps (Smith et al., 2018).",
        "study_mlp",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. learning rate decay",
                gain("Batch doubling", "SGD"),
                low=-0.5,
                high=0.5,
                otherwise="the accuracies differ by more than half a point",
            ),
            Quantity(
                "{:.2f} times the steps",
                of_study("Batch doubling", "steps") / of_study("SGD", "steps"),
                high=0.5,
                otherwise="few steps are saved",
            ),
        ),
    ),
    Claim(
        "biased_sgd",
        "With biased gradients the error stays below the bound, and the planned learning rate schedule is best.",
        "biased_sgd_bits",
        (
            Quantity(
                "error at most {:.2f} of the bound",
                Query(lambda rows: max(row["error"] / row["bound"] for row in rows)),
                high=1.001,  # equal where the plan makes no step
                otherwise="the bound is violated",
            ),
            Quantity(
                "with 8 bits the best constant learning rate has {:.1f} times the error",
                tuned(min, fmean, "error", by="schedule", bits=8, schedule=CONSTANT)
                / over(fmean, "error", bits=8, schedule="planned"),
                low=1,
                otherwise="a constant learning rate is better",
            ),
            Quantity(
                "with 4 bits {:.2f} times",
                tuned(min, fmean, "error", by="schedule", bits=4, schedule=CONSTANT)
                / over(fmean, "error", bits=4, schedule="planned"),
                low=1,
                otherwise="with few bits the planned learning rate is zero, and a small constant one is better",
            ),
        ),
    ),
    Claim(
        "priority_sampling",
        "Prioritization trains faster than shuffling, and scales linearly with the number of workers.",
        "study_priority_scaling",
        (
            Quantity(
                "{:.1f} times fewer steps to the target accuracy on 4 ranks than on one",
                speedup("Priority, 4 ranks", "Priority, 1 rank"),
                low=3.2,
                otherwise="4 ranks are below 80 % of a linear speedup",
            ),
            Quantity(
                "{:.1f} times on 2 ranks",
                speedup("Priority, 2 ranks", "Priority, 1 rank"),
                low=1.6,
                otherwise="2 ranks are below 80 % of a linear speedup",
            ),
            Quantity(
                "{:.2f} times fewer than shuffling on 4 ranks",
                speedup("Priority, 4 ranks", "Shuffling, 4 ranks"),
                low=1.1,
                otherwise="shuffling is as fast",
                is_control=True,
            ),
        ),
        untestable="Zhou and Gao's priority rule is unknown, so these figures are for another one",
    ),
    Claim(
        "priority_sampling",
        "Priority sampling trains up to 1.6 times faster.",
        "study_priority_sampling",
        (
            Quantity(
                "{:.2f} times fewer steps to the target accuracy than tuned shuffling",
                speedup("Priority", "Shuffling"),
                low=1.2,
                otherwise="shuffling is about as fast",
            ),
            Quantity(
                "test accuracy {:+.1f} points with 1.6 times fewer steps",
                gain("Priority, short", "Shuffling"),
                low=-0.2,
                otherwise="the gain is below 1.6 times",
            ),
        ),
        untestable="Zhou and Gao's priority rule is unknown, so these figures are for another one",
    ),
    Claim(
        "priority_sampling",
        "Unbiased importance sampling trains faster by reducing gradient variance (Katharopoulos and Fleuret, 2018).",
        "study_priority_sampling",
        (
            Quantity(
                "{:.2f} times fewer steps to the target accuracy than tuned shuffling",
                speedup("Priority", "Shuffling"),
                low=1.1,
                otherwise="shuffling is as fast",
            ),
        ),
    ),
    Claim(
        "adversarial_training",
        "Adversarial training makes a network robust where standard training does not (Madry et al., 2018).",
        "adversarial_training_digits",
        (
            Quantity(
                "robust test accuracy {:.1%}",
                robust("robust", "madry", 256, table="objectives"),
            ),
            Quantity(
                "{:+.1f} points vs. standard training",
                100
                * (
                    robust("robust", "madry", 256, table="objectives")
                    - robust("robust", "standard", 256, table="objectives")
                ),
                low=10,
                otherwise="standard training is as robust",
            ),
        ),
    ),
    Claim(
        "adversarial_training",
        "A sufficiently wide network reaches a robust training loss near zero.",
        "adversarial_training_digits",
        (
            Quantity(
                "robust training loss {:.3f} at width 1024",
                robust("loss", "madry", 1024, "train"),
                high=0.05,
                otherwise="the loss is not near zero",
            ),
            Quantity(
                "{:.2f} after standard training",
                robust("loss", "standard", 1024, "train"),
                low=0.1,
                otherwise="standard training is as robust",
                is_control=True,
            ),
            Quantity(
                "{:.2f} times that at width 16",
                robust("loss", "madry", 1024, "train") / robust("loss", "madry", 16, "train"),
                high=0.5,
                otherwise="width does not help",
            ),
        ),
    ),
    Claim(
        "grownet",
        "Corrective steps, stacked features and a learned boost rate each improve the result.",
        "grownet_ablation",
        (
            Quantity(
                "error {:.2f} times as large without corrective steps",
                ablation("friedman1", "metric", "no corrective step"),
                low=1.05,
                otherwise="corrective steps do not help",
            ),
            Quantity(
                "{:.2f} times without stacked features",
                ablation("friedman1", "metric", "no stacking"),
                low=1.02,
                otherwise="stacked features do not help on data of this size",
            ),
            Quantity(
                "{:.2f} times with a constant boost rate",
                ablation("friedman1", "metric", "constant rate 0.1"),
                low=1.02,
                otherwise="a learned boost rate does not help",
            ),
        ),
    ),
    Claim(
        "grownet",
        "GrowNet ranks better than gradient-boosted trees.",
        "grownet_ranking",
        tuple(
            Quantity(
                f"NDCG@10 {{:+.3f}} vs. LambdaRank on synthetic {utility} data",
                ndcg(utility, "GrowNet") - ndcg(utility, "LambdaRank"),
                low=0.005,
                otherwise=f"LambdaRank is at least as good on {utility} data",
            )
            for utility in ("polynomial", "rules")
        ),
    ),
    Claim(
        "grownet",
        "GrowNet classifies and regresses better than gradient-boosted trees.",
        "grownet_ablation",
        (
            Quantity(
                "AUC {:+.4f} vs. trees on one dataset",
                over(fmean, "metric", data="hastie", variant="full")
                - over(fmean, "metric", data="hastie", variant="HistGradientBoosting"),
                low=0.001,
                otherwise="trees are as good",
            ),
            Quantity(
                "error {:.2f} times that of trees on the other",
                over(fmean, "metric", data="friedman1", variant="full")
                / over(fmean, "metric", data="friedman1", variant="HistGradientBoosting"),
                high=0.98,
                otherwise="trees are better on one of two datasets",
            ),
        ),
    ),
    Claim(
        "weight_rescaling",
        "Rescaling weights to unit norm matches weight decay and needs less tuning.",
        "weight_rescaling_digits",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. tuned weight decay",
                100
                * (
                    over(fmean, "accuracy", method="unit")
                    - over(fmean, "accuracy", method="decay 0.02")
                ),
                low=-0.5,
                otherwise="weight decay is better",
            ),
            Quantity(
                "{:+.1f} points at four times the learning rate",
                100
                * (
                    over(fmean, "accuracy", method="SGD 0.2, unit")
                    - over(fmean, "accuracy", method="SGD 0.2, decay 0.005")
                ),
                low=-0.5,
                otherwise="the learning rate must be retuned",
            ),
        ),
    ),
    Claim(
        "weight_rescaling",
        "SGD never changes the component of the weights that is orthogonal to the inputs.",
        "input_span_digits",
        (
            Quantity(
                "largest relative change {:.0e} under SGD with momentum",
                over(max, "deviations", method="SGD, momentum 0.9"),
                high=1e-5,
                otherwise="it changes",
            ),
            Quantity(
                "{:.0e} under Adam",
                over(max, "deviations", method="Adam"),
                low=1e-2,
                otherwise="Adam does not change it either",
            ),
        ),
    ),
)

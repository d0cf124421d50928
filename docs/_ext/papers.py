"""One row per paper, with figures from the result files: the verdicts in ``docs/evidence.md``."""

from __future__ import annotations

import json
from statistics import fmean, median
from typing import TYPE_CHECKING, NamedTuple

from versions import version_of

from lightning_sgd._claims import CLAIMS, Claim
from lightning_sgd._claims.monitors import distance, forecast_error
from lightning_sgd._claims.ranks import COMPENSATED, overlap, ring, vote
from lightning_sgd._claims.record import Query, of_study, over, result_file, tuned, worst_attack
from lightning_sgd._claims.tables import Row, Verdicts
from lightning_sgd._claims.training import CONSTANT, ndcg, robust
from lightning_sgd.catalogue import find

if TYPE_CHECKING:
    from pathlib import Path

HEADER = (
    "Paper and its claim",
    "Class, experiment and version",
    "Ours, and the control",
    "Verdict and likely cause",
)


class Cell:
    """A format string, and the queries for its figures."""

    def __init__(self, text: str, *queries: Query) -> None:
        self.text, self.queries = text, queries

    def __call__(self, content: object) -> str:
        """Fill in the figures of a result file."""
        return self.text.format(*(query(content) for query in self.queries))


class Headline(NamedTuple):
    """A paper's row.

    Attributes:
        method: Key in the catalogue of a method of the paper.
        beginning: Of the text of the claim that decides the verdict.
        plugin: The class that the experiment runs.
        ours: Its figures.
        control: The control's.
        cause: Why the claim probably missed, if it did.
    """

    method: str
    beginning: str
    plugin: str
    ours: Cell
    control: Cell
    cause: str = ""

    @property
    def claim(self) -> Claim:
        """The claim that decides the verdict."""
        (claim,) = (claim for claim in CLAIMS if claim.text.startswith(self.beginning))
        return claim


def cited(authors: str) -> str:
    """Shorten a list of full names as a citation does."""
    listed, others, _ = authors.partition(" et al")
    names = [name.split()[-1] for name in listed.split(", ")]
    return f"{names[0]} et al." if others or len(names) > 2 else " and ".join(names)


def table(folder: Path) -> Verdicts:
    """Judge each paper by the results in a folder."""
    rows = []
    for row in HEADLINES:
        claim, method = row.claim, find(row.method)
        assert method is not None, row.method
        content = json.loads(result_file(folder, claim.script).read_text(encoding="utf-8"))
        paper = f"[{cited(method.paper.authors)}, {method.paper.year}]({method.paper.url})"
        card = f"[`{row.plugin}`](methods/{claim.method}.md)"
        cells = (
            f"{paper}: {claim.text}",
            f"{card}<br>`{claim.script}`<br>{version_of(claim.script)}",
            f"{row.ours(content)}.<br>{row.control(content)}.",
        )
        verdict = claim.judge_results(folder).verdict
        rows.append(Row(cells, verdict, row.cause and f". {row.cause}"))
    return Verdicts("paper", HEADER, rows)


def _steps(method: str) -> Query:
    return of_study(method, "steps_to_target", median)


def _race(method: str) -> tuple[Query, Query]:
    return _steps(method), of_study(method)


def _by_ranks(method: str) -> list[Query]:
    return [_steps(f"{method}, {ranks}") for ranks in ("1 rank", "2 ranks", "4 ranks")]


def _rank(method: str) -> Query:
    return of_study(method, "effective rank")


def _losses(method: str, period: int) -> list[Query]:
    return [overlap(method, shards, period) for shards in ("alike", "sorted")]


def _ring(method: str) -> tuple[Query, Query]:
    return 100 * ring("accuracy", method), ring("before", method)


def _errors(schedule: str) -> list[Query]:
    return [over(fmean, "errors", i, schedule=schedule, delay=0) for i in (-2, -1)]


def _snr(method: str, lr: float) -> list[Query]:
    setting = {"method": method, "schedule": "linear decay", "lr": lr}
    return [over(fmean, field, of=None, **setting) for field in ("objective", "snr")]


def _accuracies(*methods: str) -> list[Query]:
    return [100 * over(fmean, "accuracy", method=method) for method in methods]


def _attacked(rule: str) -> tuple[Query, Query]:
    return of_study(rule), of_study(rule) + worst_attack(rule)


def _plane(field: str, step: int) -> Query:
    return over(fmean, field, experiment="plane", step=step)


HEADLINES = (
    Headline(
        *("mass", "MaSS trains networks in fewer steps", "MaSS"),
        Cell("{:.0f} steps to 89%; ends at {:.1f}%", *_race("MaSS")),
        Cell("Nesterov SGD: {:.0f} steps; {:.1f}%", *_race("SGD")),
        "Its acceleration is proved for least squares that the model fits exactly; two epochs are far from that.",
    ),
    Headline(
        *("novograd", "NovoGrad trains transformers", "NovoGrad"),
        Cell("Test loss {:.3f}", of_study("NovoGrad")),
        Cell("AdamW: {:.3f}", of_study("AdamW")),
        "A layer-wise second moment cannot adapt to the embeddings of rare tokens, and the run has 800 steps.",
    ),
    Headline(
        *("ml_bfgs", "mL-BFGS trains networks in fewer steps", "MLBFGS"),
        Cell("{:.0f} steps to 89%; ends at {:.1f}%", *_race("mL-BFGS, authors' settings, tuned")),
        Cell("Nesterov SGD: {:.0f} steps; {:.1f}%", *_race("SGD")),
        "860 steps give 16 curvature pairs, and the authors' averages span 1,000 steps.",
    ),
    Headline(
        *("signprox", "On a nonconvex problem", "SignProx"),
        Cell("Objective {:.2f}; signal-to-noise ratio {:.0f} dB", *_snr("SignProx", 0.01)),
        Cell(
            "Full precision: {:.2f}; {:.0f} dB. Subgradient signs: {:.2f}; {:.0f} dB",
            *_snr("full precision", 0.1),
            *_snr("sign of the subgradient", 0.01),
        ),
        "Signs do as well without the proximal operators. One sampled operator per step adds noise.",
    ),
    Headline(
        *("tra", "With small batches TRSGD", "TRSGD"),
        Cell(
            "{:.1f}% tuned; {:.1f}% at the authors' learning rate",
            of_study("TRSGD"),
            of_study("TRSGD at 0.1"),
        ),
        Cell("SGD: {:.1f}%; {:.1f}%", of_study("SGD"), of_study("SGD at 0.1")),
        "TRSGD's mean learning rate is 0.29 times the nominal one. SGD at such a rate gains as much.",
    ),
    Headline(
        *("tail_averaging", "At a constant learning rate", "TailAveraging"),
        Cell(
            "Excess risk {:.2e}; {:.2e} in theory",
            *(over(fmean, field, name="batches of 8") for field in ("trained", "exact")),
        ),
        Cell("Last iterate: {:.2e}", over(fmean, "trained_last", name="batches of 8")),
    ),
    Headline(
        *("biased_sgd", "With biased gradients", "BiasedSGDLR"),
        Cell(
            "Error {:.4f} with 8 bits; {:.3f} with 4",
            *(over(fmean, "error", bits=bits, schedule="planned") for bits in (8, 4)),
        ),
        Cell(
            "Best constant learning rate: {:.4f}; {:.3f}",
            *(tuned(min, fmean, "error", by="schedule", bits=x, schedule=CONSTANT) for x in (8, 4)),
        ),
        "The bound holds, but it assumes adversarial errors, so with few bits it plans no step.",
    ),
    Headline(
        *("priority_sampling", "Prioritization trains faster", "PrioritySampling"),
        Cell("{:.0f}, {:.0f} and {:.0f} steps to 84% on 1, 2 and 4 ranks", *_by_ranks("Priority")),
        Cell("Shuffling: {:.0f}, {:.0f} and {:.0f}", *_by_ranks("Shuffling")),
        "The authors' rule is unknown. With `beta: 0.5`, ours scales linearly on balanced data, but so does shuffling.",
    ),
    Headline(
        *("adversarial_training", "A sufficiently wide network", "AdversarialTraining"),
        Cell(
            "Loss {:.3f} at width 1,024; {:.3f} at 16",
            *(robust("loss", "madry", width, "train") for width in (1024, 16)),
        ),
        Cell("Standard training: {:.2f} at width 1,024", robust("loss", "standard", 1024, "train")),
    ),
    Headline(
        *("grownet", "GrowNet ranks better", "GrowNetRanker"),
        Cell(
            "NDCG@10 {:.3f} on synthetic polynomials; {:.3f} on synthetic rules",
            *(ndcg(utility, "GrowNet") for utility in ("polynomial", "rules")),
        ),
        Cell(
            "LightGBM's LambdaRank: {:.3f}; {:.3f}",
            *(ndcg(utility, "LambdaRank") for utility in ("polynomial", "rules")),
        ),
        "Networks approximate the rules' discontinuities poorly with 8,000 training documents.",
    ),
    Headline(
        *("weight_rescaling", "Rescaling weights", "WeightRescaling"),
        Cell(
            "{:.1f}%; {:.1f}% at four times the learning rate",
            *_accuracies("unit", "SGD 0.2, unit"),
        ),
        Cell("Weight decay: {:.1f}%; {:.1f}%", *_accuracies("decay 0.02", "SGD 0.2, decay 0.005")),
        "A unit norm raises the effective learning rate, which must be retuned.",
    ),
    Headline(
        *("local_sgd", "Averaging models every few steps", "LocalSGDStrategy"),
        Cell("Loss {:.3f} with period 8; {:.3f} on non-IID data", *_losses("Local SGD", 8)),
        Cell("Period 1: {:.3f}; {:.3f}", *_losses("Local SGD", 1)),
        "Ranks drift apart on non-IID data, which the theorem does not cover.",
    ),
    Headline(
        *("elastic_local_sgd", "With an outer optimizer", "LocalSGDStrategy"),
        Cell("{:.1f}% with period 32", of_study("DiLoCo")),
        Cell(
            "DDP: {:.1f}%. Plain averaging: {:.1f}%",
            *map(of_study, ("DDP", "Local SGD every 32 steps")),
        ),
        "The run has 12 rounds. A [longer one](experiments/local_sgd.md#a-longer-run-of-diloco) matches DDP.",
    ),
    Headline(
        *("overlap_local_sgd", "Overlapping communication", "OverlapLocalSGDStrategy"),
        Cell("Loss {:.3f} with period 2; {:.3f} on non-IID data", *_losses(COMPENSATED, 2)),
        Cell("Local SGD: {:.3f}; {:.3f}", *_losses("Local SGD", 2)),
        "The pull towards the anchor model removes only part of the drift on non-IID data.",
    ),
    Headline(
        *("gossip_pga", "Ranks stay closer together", "GossipPGAStrategy"),
        Cell("{:.1f}%; consensus distance {:.2f}", *_ring("Gossip-PGA, H = 6")),
        Cell("Gossip: {:.1f}%; {:.2f}. DDP: {:.1f}%", *_ring("gossip"), _ring("DDP")[0]),
        "A ring of four ranks mixes well by itself. "
        "The effect appears on [50 simulated ranks](experiments/gossip_pga.md).",
    ),
    Headline(
        *("hogwild", "With a 1/t learning rate", "DiminishingLR"),
        Cell(
            "Error {:.3f} after 3,000 steps; {:.3f} after 30,000",
            *_errors("theorem 2: 2/(μ(t + E))"),
        ),
        Cell("Best constant learning rate: {:.3f}; {:.3f}", *_errors("constant 0.005/L")),
    ),
    Headline(
        *("stochastic_sign", "On non-IID data, plain signs fail", "StochasticSignStrategy"),
        Cell("{:.1%}", vote("stochastic signs")),
        Cell("Plain signs: {:.1%}", vote("plain signs")),
    ),
    Headline(
        *("byzantine", "Filtered SGD tolerates a Byzantine fraction", "ByzantineStrategy"),
        Cell("{:.1f}% without an attack; {:.1f}% under the worst", *_attacked("Non-IID filter")),
        Cell("Mean: {:.1f}%; {:.1f}%", *_attacked("Non-IID mean")),
        "On Dirichlet(0.1) data, honest workers look like outliers. The theorem's bound grows with heterogeneity.",
    ),
    Headline(
        *("rank_collapse", "Smaller batches, higher", "RankMonitor"),
        Cell("Effective rank {:.1f} at batch size 16", _rank("Batch size 16")),
        Cell(
            "Batch size 64: {:.1f} at equal epochs, {:.1f} at equal steps. "
            "A quarter of the learning rate: {:.1f}. No weight decay: {:.1f}",
            *map(_rank, ("Batch size 64, same epochs", "Batch size 64, same steps")),
            *map(_rank, ("Quarter of the learning rate", "No weight decay")),
        ),
        "Smaller batches do not lower the rank: their noise adds small singular values, and the bound is vacuous.",
    ),
    Headline(
        *("tail_index", "Gradient noise is heavy-tailed", "TailIndexMonitor"),
        Cell("Pooled index {:.2f}", of_study("Batch size 256", "pooled index")),
        Cell("Gaussian noise: {:.2f}", of_study("Gaussian noise", "pooled index")),
        "The paper's estimator pools coordinates that are dependent and differ in scale.",
    ),
    Headline(
        *("gradient_gaussianity", "Early in training, random projections", "GaussianityMonitor"),
        Cell("{:.0%} of directions rejected", of_study("Batch size 256", "directions rejected")),
        Cell(
            "Gaussian noise: {:.0%}. Batch size 4: {:.0%}",
            *(of_study(x, "directions rejected") for x in ("Gaussian noise", "Batch size 4")),
        ),
    ),
    Headline(
        *("noise_titration", "A network's response", "TitrationMonitor"),
        Cell(
            "Finds {:.0%} of patch and {:.0%} of blended backdoors",
            *(over(fmean, "found", trigger=trigger) for trigger in ("patch", "blended")),
        ),
        Cell("Flags {:.0%} of clean models", over(fmean, "stands_out", trigger="none")),
        "Noise rarely forms a white patch. "
        "Such triggers are detected on the [8 × 8 digits](experiments/noise_titration.md).",
    ),
    Headline(
        *("tangent_kernel", "The error of a wide network", "TangentKernelMonitor"),
        Cell(
            "At width 4,096, within {:.3f} of the operator and {:.4f} of the monitor's forecast",
            *(distance("4096"), forecast_error("4096")),
        ),
        Cell("Width 256: {:.3f} and {:.4f}", distance("256"), forecast_error("256")),
    ),
    Headline(
        *("teacher_student", "Near the teacher", "TeacherStudent"),
        Cell(
            "Loss {:.0e} after 20,000 steps; largest angle {:.3f}",
            *(_plane(field, 20000) for field in ("loss", "angle")),
        ),
        Cell("A 1/t decay from step 1,000 on: {:.0e}", 0.05 * _plane("loss", 1000)),
    ),
)

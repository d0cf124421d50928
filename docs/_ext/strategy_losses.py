"""The loss of each headline strategy relative to DDP's: one table, and the sentence that leads each card."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from few_bits import percent, ratios

if TYPE_CHECKING:
    from gains import Results

MODELS = {
    "CNN": "a CNN",
    "LSTM": "an LSTM",
    "MLP": "an MLP",
    "Factorization": "a matrix factorization",
    "Regression": "a linear regression",
}
HEADER = ("Strategy", *MODELS, "Fewer bytes")
STRATEGIES = {
    "int2": ("local_sgd_int2", "local_sgd"),
    "overlap, int2": ("overlap_local_sgd_int2", "overlap_local_sgd"),
    "overlap": (
        'OverlapLocalSGDStrategy(outer_optimizer="average", lr_compensation=False)',
        "overlap_local_sgd",
    ),
    "gossip, compensated": ("gossip_pga", "gossip_pga"),
    "gossip": ("GossipPGAStrategy(lr_compensation=False)", "gossip_pga"),
    "Byzantine": ('ByzantineStrategy("filter", num_byzantine=1)', "byzantine"),
}
"""The name and the card, by the setting's name in the study."""
CARDS = tuple(dict.fromkeys(card for _, card in STRATEGIES.values()))


def _ratios(results: Results, setting: str, key: str = "test") -> dict[str, float]:
    # The compensation has no effect under SGD, so the study runs only the setting without it there.
    found = ratios(results, setting.removesuffix(", compensated"), key)
    found |= ratios(results, setting, key)
    return {model: found[model] for model in MODELS}


def rows(results: Results) -> Iterator[list[str]]:
    """Yield a row per strategy, with its worst model in bold."""
    for setting, (name, card) in STRATEGIES.items():
        losses = _ratios(results, setting).values()
        cells = (f"**{percent(x)}**" if x == max(losses) else percent(x) for x in losses)
        sent = _ratios(results, setting, "bytes_per_step").values()
        fewer = dict.fromkeys(f"{1 / x:.2g}" for x in (max(sent), min(sent)))
        yield [f"[`{name}`](methods/{card}.md)", *cells, " to ".join(fewer) + "×"]


def lead(results: Results, card: str) -> str:
    """Give the range and the worst model of each of a card's settings."""
    lines = []
    for setting, (name, own_card) in STRATEGIES.items():
        if own_card == card:
            losses = _ratios(results, setting)
            worst = max(losses, key=losses.__getitem__)
            extent = f"{percent(min(losses.values()))} to {percent(losses[worst])}"
            lines.append(
                f"- `{name}`: **{extent}**. The model with the largest gap is {MODELS[worst]}."
            )
    conditions = (
        "This is the test loss relative to DDP's on [five small models](../evidence.md#choosing-a-strategy), "
        "with four ranks, IID data, equal steps and DDP's learning rate:"
    )
    if card != "byzantine":
        conditions = conditions.removesuffix(":") + ', measured with `optimizer_state="keep"`:'
    return "\n".join([conditions, "", *lines])

"""Programs whose trace has gaps: targets that the step writes into zeros, and texts that the collator encodes."""

from __future__ import annotations

from support.programs import losses, models

_IMAGES = "for i, (where, what) in enumerate(zip(anchors, classes)):"
_ZEROS = "targets = torch.zeros({}, dtype=torch.long)"
TARGETS = {
    "rows": [
        "rows = [torch.zeros(LENGTH, dtype=torch.long) for _ in anchors]",
        _IMAGES,
        "    rows[i][where] = what",
        "targets = torch.stack(rows)",
    ],
    "loop": [_ZEROS.format("len(x), LENGTH"), _IMAGES, "    targets[i, where] = what"],
    "indexed": [
        _ZEROS.format("len(x), LENGTH"),
        "images = torch.cat([torch.full_like(each, i) for i, each in enumerate(anchors)])",
        "targets[images, torch.cat(anchors)] = torch.cat(classes)",
    ],
    "anchors_first": [
        _ZEROS.format("LENGTH, len(x)"),
        _IMAGES,
        "    targets[where, i] = what",
        "targets = targets.t()",
    ],
    "flat": [
        _ZEROS.format("len(x) * LENGTH"),
        _IMAGES,
        "    targets[i * LENGTH + where] = what",
        "targets = targets.view(len(x), LENGTH)",
    ],
    "constant": [_ZEROS.format("len(x), LENGTH"), _IMAGES, "    targets[i, where] = 1"],
}
NEGATIVES = {
    "all": ["negative = ~positive"],
    "mined": [
        "order = each.detach().masked_fill(positive, -1).argsort(1, descending=True).argsort(1)",
        "negative = order < positive.sum(1, keepdim=True).clamp(min=1)",
    ],
    "predicted": ["negative = ~positive & (logits[..., 0] <= logits[..., 0].mean(1, True) + 0.1)"],
}
_TOTAL = "(each[positive].sum() + each[negative].sum())"
_ONE_IMAGE = "F.cross_entropy(a[k], b[k])"
# Each with the count by which it averages the samples.
LOSSES = {
    "dense": ("each.mean()", "1"),
    "by_images": (f"{_TOTAL} / len(x)", "1"),
    "by_positives": (f"{_TOTAL} / positive.sum()", "positive.sum()"),
    "by_kept": (f"{_TOTAL} / kept.sum()", "kept.sum()"),
    "by_selected_negatives": (
        "(each * negative).sum() / (targets[negative] == 0).sum().clamp(min=1)",
        "negative.sum()",
    ),
    "by_selected_targets": ("(each * kept).sum() / (targets[kept] >= 0).sum()", "kept.sum()"),
    "selected": ("each[kept].mean()", "kept.sum()"),
    "selected_by_index": ("each[negative.nonzero(as_tuple=True)].sum() / len(x)", "1"),
    "selected_before_loss": ("F.cross_entropy(logits[kept], targets[kept])", "kept.sum()"),
    "hardest_anchors": ("each.masked_fill(positive, 0).topk(2, 1).values.mean()", "1"),
    "stated": ("priority_mean((each * kept).sum(1) / kept.sum(1).clamp(min=1), logits)", "1"),
    "stated_in_loop": (
        f"priority_mean(torch.stack([{_ONE_IMAGE} for a, b, k in zip(logits, targets, kept)]), logits)",
        "1",
    ),
}


def detection(d):
    """Classify the anchors of each image, of which its boxes name a few."""
    d.is_coupled = False
    targets, negatives, loss = (
        d.pick(topic, **dict.fromkeys(options, 1))
        for topic, options in (("targets", TARGETS), ("negatives", NEGATIVES), ("loss", LOSSES))
    )
    fewest = int(loss == "by_positives" or not d.chance(0.3, "images_without_boxes"))
    d.field("x", "torch.randn(LENGTH, FEATURES)")
    d.field("anchors", f"torch.randperm(LENGTH)[: torch.randint({fewest}, 3, ())]", "{}")
    d.field("classes", "torch.randint(1, CLASSES, anchors.shape)", "{}")
    d.write(f"states = {models.stem(d, 'nn.Linear(FEATURES, WIDTH)')}(x).tanh()")
    losses.head(d, "logits", "CLASSES", "states")
    d.write(
        *TARGETS[targets],
        'each = F.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="none")',
        "each = each.view(targets.shape)",
        "positive = targets > 0",
        *NEGATIVES[negatives],
        "kept = positive | negative",
    )
    value, count = LOSSES[loss]
    d.classes += ["from lightning_sgd import priority_mean\n"] * loss.startswith("stated")
    positions = {"dense": "LENGTH", "hardest_anchors": "2"}.get(loss, count)
    d.term("anchor_loss", value, count=count, positions=positions, outputs=("logits",))


def texts(d):
    """Classify strings, whose letters the collator counts, perhaps after it has sorted them."""
    d.is_coupled = False
    # Of a sorting collator, few batches are scored, whose one size could not be told from a constant divisor.
    d.extra = None
    d.sample.append(
        "letters = (kind + torch.randint(3, (int(torch.randint(2, 12, ())),))).tolist()"
    )
    counts = "torch.tensor([[each.count(chr(97 + k)) / 3 for k in range(FEATURES)] for each in {}])"
    d.field("x", '"".join(chr(97 + each % FEATURES) for each in letters)', counts)
    d.field("y", "int(noisy(kind))", "torch.tensor({})")
    if d.chance(0.5, "sorted=in_collate"):
        d.sort_key = "x"
    d.write(f"h = {models.stem(d, 'nn.Linear(FEATURES, WIDTH)')}(x).tanh()")
    losses.head(d, "logits", "CLASSES")
    losses.classify(d, "class_loss", "logits", "y", ("logits",))


FAMILIES = {"detection": detection, "texts": texts}

"""Spell the divisor of a term in the ways that users do, and change a term's form during the run.

These choices have their own random numbers, so a seed gives the same data and layers with and without them.
"""

from __future__ import annotations

SWITCHES = ("self.current_epoch >= 1", "self.global_step >= 3")
# Of a sum over samples: each with its count, or None if the result is still a sum.
BY_SIZE = {
    "product": ("{sum} / (2 * {n})", "1"),
    "classes": ("{sum} / ({n} * CLASSES)", "1"),
    "inverse": ("{sum} * (1 / {n})", "1"),
    "tensor": ("{sum} / torch.tensor({n})", "1"),
    "scaled_inverse": ("{sum} * (0.3 / {n})", "1"),
    "fixed_size": ("{sum} / BATCH_SIZE", None),
}
# While all batches have one size, these make the same calls as a program with other losses alone.
NEED_TWO_SIZES = ("scaled_inverse", "fixed_size", "times_size")
# Until the batch size changes, these cannot be told from a constant, or the reverse.
HIDE_SIZE = ("product", "classes", "inverse", *NEED_TWO_SIZES)
# Weights of a term that do not depend on the batch, though they may look so.
WEIGHTS = {
    "inverse_size": "{inverse} * {term}",
    "size": "{size} * {term}",
    "multiple_of_size": "{term} / {multiple}",
    "cyclic": "(self.global_step % 3 + 1) / 4 * {term}",
    "by_epoch": "(self.current_epoch + 1) / 10 * {term}",
    "decay": "{term} / (self.current_epoch + 11)",
    "adaptive": "(1 + 0.3 * torch.tensor(7.0 * self.global_step**2).sin().item()) * {term}",
}
BY_COUNT = {
    "item": "{sum} / max(1, {count}.item())",
    "item_product": "{sum} / (2 * max(1, int({count})))",
    "item_inverse": "{sum} * (1 / max(1, {count}.item()))",
    "list": "{sum} / max(1, sum({valid}.flatten().tolist()))",
    "new_tensor": "{sum} / torch.tensor(max(1, int({count})))",
}


def respell(d, name, total, mean, valid, positions, /, **details):
    """Write a term whose divisor has no trace, or return False.

    ``total()`` and ``mean()`` give the sum and the mean of its elements; ``mean`` is None if some are ignored.
    """
    if d.extra is None or d.extra.random() > 0.4:
        return False
    weights = {kind: 0.7 if kind in NEED_TWO_SIZES else 3 for kind in BY_SIZE}
    weights |= {"times_size": 2} if mean and not positions else {}
    weights |= dict.fromkeys(BY_COUNT, 6) if valid else {}
    weights |= {"collator_tensor": 15, "collator_number": 15} if valid and d.num_targets else {}
    (kind,) = d.extra.choices(list(weights), list(weights.values()))
    d.traits.add(f"divisor={kind}")
    d.needs_two_sizes |= kind in NEED_TWO_SIZES
    parts = {"n": d.size, "count": f"{valid}.sum()", "valid": valid}
    if kind == "times_size":
        expression, count = f"{mean()} * {d.size}", None
    elif kind in BY_SIZE:
        expression, count = BY_SIZE[kind][0].format(sum=total(), **parts), BY_SIZE[kind][1]
    elif kind in BY_COUNT:
        expression, count = BY_COUNT[kind].format(sum=total(), **parts), parts["count"]
    else:
        wrapped = "torch.tensor({})" if kind == "collator_tensor" else "{}"
        d.derived["num_targets"] = wrapped.format(d.num_targets)
        expression, count = f"{total()} / num_targets", parts["count"]
    d.term(name, expression, count=count, hides_size=str(kind in HIDE_SIZE), **details)
    d.terms[-1].size_power = 1 if kind in ("fixed_size", "times_size") else -1
    if count == "1" and kind not in NEED_TWO_SIZES:
        after_warmup(d, name, f"{total()} / {d.size}")
    return True


def over_padding(d, name, losses, mask, positions, /, **details):
    """Write a mean over the positions that the collator pads to, or return False."""
    if d.extra is None or not d.is_padded or not positions or d.extra.random() > 0.3:
        return False
    # The weights of a term that counts padding are right, though its gradient differs from that of samples alone. So
    # it goes to the seeds for which `PrioritySampling` scores by the loss.
    kinds = ["mean", "numel", *(["unmasked"] if d.seed % 5 >= 3 and mask == "mask" else [])]
    kind = d.extra.choice(kinds)
    d.traits.add(f"padded={kind}")
    d.write(f"{name}_all = {losses}" + ("" if kind == "unmasked" else f" * {mask}"))
    size = f"{name}_all.numel()"
    d.counts_padding |= kind == "unmasked"
    expression = f"{name}_all.sum() / {size}" if kind == "numel" else f"{name}_all.mean()"
    d.term(name, expression, count=size, total=size, **details)
    return True


def after_warmup(d, name, first):
    """Let the latest term, which is written in one line, replace another one with the same count during the run."""
    if d.extra is not None and d.extra.random() < 0.4:
        d.traits.add("changes_form")
        later = d.step.pop()
        switch = d.extra.choice(SWITCHES)
        d.write(f"if {switch}:", f"    {later}", "else:", f"    {name} = {first}")
        d.terms[-1].hides_size += f" and {switch}"
        d.terms[-1].pairs = f"({d.terms[-1].pairs}) if {switch} else None"
        d.terms[-1].changes_form = True


def reweigh(d):
    """Give a term one of the weights above; a sum that is divided by the batch size gets it before the division."""
    if d.spelling is None or d.spelling.random() > 0.3:
        return
    term = d.spelling.choice([each for each in d.terms if not each.is_penalty])
    kind, size = d.spelling.choice(list(WEIGHTS)), d.constants["BATCH_SIZE"]
    d.traits.add(f"weight={kind}")
    numbers = {"inverse": 1 / size, "size": size, "multiple": 64 * size}
    name, _, value = d.step[-1].partition(" = ")
    if name == term.value and value.endswith(f" / {d.size}"):
        total = WEIGHTS[kind].format(term=value.removesuffix(f" / {d.size}"), **numbers)
        d.step[-1] = f"{name} = ({total}) / {d.size}"
    else:
        term.value = f"({WEIGHTS[kind].format(term=term.value, **numbers)})"


def round_padding(d):
    """Pad to a multiple of 4 where the padding is masked, and ignore a rare target besides."""
    is_masked = d.is_padded and not any(each.startswith("padded=") for each in d.traits)
    if d.spelling is None or not is_masked or d.spelling.random() > 0.4:
        return
    d.traits.add("padding=to_multiple")
    d.classes.append(
        "def pad_to_multiple(sequences, batch_first, padding_value):\n"
        "    rows = pad_sequence(sequences, True, padding_value)\n"
        "    rows = F.pad(rows, (0, -rows.shape[1] % 4), value=padding_value)\n"
        "    return rows if batch_first else rows.t().contiguous()\n"
    )
    d.init = [line.replace("nn.Embedding(LENGTH,", "nn.Embedding(LENGTH + 3,") for line in d.init]
    d.fields = {k: x and x.replace("pad_sequence", "pad_to_multiple") for k, x in d.fields.items()}
    if d.num_targets and not {"level=masked", "layout=packed"} & d.traits:
        ignored = d.fields["tags"].rpartition("=")[2].rstrip(")")
        d.sample.append(f"tags[-1] = {ignored} if index % 7 == 3 and length > 2 else tags[-1]")

"""Terms of a loss. Each function appends lines to the step, and describes its term to the oracle."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from support.programs import divisors
from support.programs.draft import Term

NOISE = """\
class Noise(nn.Module):
    def forward(self, like):
        return torch.randn_like(like)
"""


@dataclass
class Positions:
    """How the tokens, pixels or nodes in a target are laid out."""

    ignored: int | None = None  # the target of a position that does not count
    per_sample: str | None = None  # dimensions to reduce for one value per sample
    is_fixed: bool = False  # the same number for each sample, ignored ones included


def call(d, name, function, module, arguments, options):
    """Write one of torch's losses as a function or as a module."""
    options = [option for option in options if option and option != 'reduction="mean"']
    if d.pick("form", function=2, module=1) == "function":
        return f"F.{function}({', '.join([arguments, *options])})"
    criterion = d.layer(f"{name}_fn", f"nn.{module}({', '.join(options)})")
    return f"{criterion}({arguments})"


def reduce_elements(d, name, losses, valid, positions, /, **details):
    """Reduce unreduced losses by hand; they are zero or meaningless where ``valid`` is false."""
    if valid and divisors.over_padding(d, name, f"({losses})", valid, positions, **details):
        return None
    d.write(f"{name}_all = {losses}")
    losses, dims = f"{name}_all", positions and positions.per_sample
    total = f"({losses} * {valid}).sum()" if valid else f"{losses}.sum()"
    mean = None if valid else f"{losses}.mean()".format
    if divisors.respell(d, name, total.format, mean, valid, positions, **details):
        return None
    if valid is None:
        how = d.pick("by_hand", mean=6, sum=1, sum_over_size=2, per_sample=2 * bool(dims))
        expression, count = {
            "mean": (d.one_of(f"{losses}.mean()", f"torch.mean({losses})"), f"{losses}.numel()"),
            "sum": (f"{losses}.sum()", None),
            "sum_over_size": (f"{losses}.sum() / {d.size}", "1"),
            "per_sample": (f"{losses}.{d.one_of('mean', 'sum')}({dims}).mean()", "1"),
        }[how]
        return d.term(name, expression, count=count, **details)
    d.write(f"{name}_mask = {valid}")
    mask = f"{name}_mask"
    how = d.pick(
        "by_hand",
        masked_mean=5,
        selected_mean=2 * bool(positions),
        masked_per_sample=2 * bool(dims),
        masked_sum_over_size=1,
        mean_with_zeros=int(not positions or positions.is_fixed),
    )
    denominator = d.one_of(f"{mask}.sum().clamp(min=1)", f"({mask}.sum() + 1e-8)")
    expression, count = {
        "masked_mean": (f"({losses} * {mask}).sum() / {denominator}", f"{mask}.sum()"),
        "selected_mean": (f"{losses}[{mask}].mean()", f"{mask}.sum()"),
        "masked_per_sample": (
            f"(({losses} * {mask}).sum({dims}) / {mask}.sum({dims})).mean()",
            "1",
        ),
        "masked_sum_over_size": (f"({losses} * {mask}).sum() / {d.size}", "1"),
        "mean_with_zeros": (f"({losses} * {mask}).mean()", "1"),
    }[how]
    return d.term(name, expression, count=count, **details)


def reduce_call(d, name, make, count, valid, positions, /, **details):
    """Reduce by the argument of torch's loss, or by hand."""
    mean = None if valid or "weight" in count else partial(make, "")
    total = partial(make, 'reduction="sum"')
    if divisors.respell(d, name, total, mean, valid, positions, **details):
        return None
    how = d.pick("reduction", mean=14, sum=1, sum_over_size=1.5, unreduced=3.5)
    if how == "unreduced":
        return reduce_elements(d, name, make('reduction="none"'), valid, positions, **details)
    if how == "mean":
        return d.term(name, make(""), count=count, **details)
    if how == "sum":
        return d.term(name, total(), count=None, **details)
    return d.term(name, f"{total()} / {d.size}", **details)


def classify(d, name, logits, target, outputs, positions=None, ignored=None):
    """Write a loss of logits whose classes are in dimension 1."""
    ignored = positions.ignored if positions else ignored
    valid = None if ignored is None else f"({target} != {ignored})"
    ignore = "" if ignored in (None, -100) else f"ignore_index={ignored}"
    count = f"{valid}.sum()" if valid else f"{target}.numel()"
    details = {"outputs": outputs, "positions": count if positions or valid else None}
    kind = d.pick(
        "loss", cross_entropy=11, smoothed=2, class_weights=2, nll=2, focal=2, gathered=1.2
    )
    if kind == "focal":
        options = ", ".join(filter(None, [logits, target, ignore, 'reduction="none"']))
        d.write(f"{name}_ce = F.cross_entropy({options})")
        losses = f"(1 - torch.exp(-{name}_ce)) ** 2 * {name}_ce"
        return reduce_elements(d, name, losses, valid, positions, **details)
    if kind == "gathered":
        index = f"{target}.masked_fill(~{valid}, 0)" if valid else target
        losses = f"-{logits}.log_softmax(1).gather(1, {index}.unsqueeze(1)).squeeze(1)"
        return reduce_elements(d, name, losses, valid, positions, **details)
    function, module, option = "cross_entropy", "CrossEntropyLoss", ""
    if kind == "nll":
        d.write(f"{name}_log_probs = F.log_softmax({logits}, dim=1)")
        function, module, logits = "nll_loss", "NLLLoss", f"{name}_log_probs"
        details["outputs"] += (logits,)
    elif kind == "smoothed":
        option = "label_smoothing=0.1"
    elif kind == "class_weights":
        d.init.append(f'self.register_buffer("{name}_weight", torch.linspace(0.5, 3, CLASSES))')
        option = f"weight=self.{name}_weight"
        count = f"self.{name}_weight[{target}{f'[{valid}]' if valid else ''}].sum()"

    def make(reduction):
        return call(d, name, function, module, f"{logits}, {target}", [option, ignore, reduction])

    return reduce_call(d, name, make, count, valid, positions, **details)


def regress(d, name, prediction, target, outputs, positions=None, valid=None):
    count = f"{valid}.sum()" if valid else f"{target}.numel()"
    details = {"outputs": outputs, "positions": count if positions or valid else None}
    kind = d.pick("loss", mse=8, l1=2, smooth_l1=1.5, huber=1, squared=2, absolute=1, quantile=1)
    error = f"({prediction} - {target})"
    by_hand = {
        "squared": f"{error} ** 2",
        "absolute": f"{error}.abs()",
        "quantile": f"torch.maximum(0.9 * {error}, -0.1 * {error})",
    }
    if kind in by_hand:
        return reduce_elements(d, name, by_hand[kind], valid, positions, **details)
    module = {"mse": "MSE", "l1": "L1", "smooth_l1": "SmoothL1", "huber": "Huber"}[kind] + "Loss"
    pair = (target, prediction) if d.chance(0.07, "swapped_arguments") else (prediction, target)

    def make(reduction):
        return call(d, name, f"{kind}_loss", module, ", ".join(pair), [reduction])

    if valid:
        return reduce_elements(d, name, make('reduction="none"'), valid, positions, **details)
    return reduce_call(d, name, make, count, None, positions, **details)


def binary(d, name, logits, target, outputs, positions=None):
    count = f"{target}.numel()"
    details = {"outputs": outputs, "positions": count if positions else None}
    kind = d.pick("loss", bce_with_logits=6, pos_weight=1.5, bce=2, binary_focal=1, hinge=0.7)
    if kind == "hinge":
        losses = f"F.relu(1 - (2 * {target} - 1) * {logits})"
        return reduce_elements(d, name, losses, None, positions, **details)
    function, module = "binary_cross_entropy_with_logits", "BCEWithLogitsLoss"
    if kind == "binary_focal":
        d.write(f'{name}_ce = F.{function}({logits}, {target}, reduction="none")')
        losses = f"0.25 * (1 - torch.exp(-{name}_ce)) ** 2 * {name}_ce"
        return reduce_elements(d, name, losses, None, positions, **details)
    if kind == "bce":
        d.write(f"{name}_probs = torch.sigmoid({logits})")
        function, module, logits = "binary_cross_entropy", "BCELoss", f"{name}_probs"
        details["outputs"] += (logits,)
    option = "pos_weight=torch.tensor(3.0)" if kind == "pos_weight" else ""

    def make(reduction):
        return call(d, name, function, module, f"{logits}, {target}", [option, reduction])

    return reduce_call(d, name, make, count, None, positions, **details)


def head(d, name, size, features="h"):
    d.write(f"{name} = {d.layer(f'{name}_head', f'nn.Linear(WIDTH, {size})')}({features})")


def label(d):
    d.field("y", "noisy(kind)")


def value(d):
    d.field("value", "(kind - 1.0) + 0.5 * torch.randn(())")


def sample_task(d):
    """Write a head and a loss on ``h``, which has one row per sample."""
    tasks = {
        classification: 46,
        regression: 15,
        binary_classification: 12,
        ensemble: 6,
        distillation: 4,
        likelihood: 4,
        sample_weights: 4,
        shared_head: 4,
        loop_over_samples: 3,
        similarity: 2,
    }
    name = d.pick("task", **{task.__name__: weight for task, weight in tasks.items()})
    next(task for task in tasks if task.__name__ == name)(d)


def classification(d):
    ignored = d.one_of(-100, -1) if d.chance(0.08, "unlabeled_samples") else None
    if ignored:
        d.field("y", f"noisy(kind) if index % 7 else torch.tensor({ignored})")
    label(d)
    head(d, "logits", "CLASSES")
    logits = "logits"
    if d.chance(0.06, "learned_temperature"):
        d.layer("temperature", "nn.Parameter(torch.tensor(1.5))")
        d.write("scaled = logits / self.temperature")
        logits = "scaled"
    classify(d, "class_loss", logits, "y", ("logits", logits), ignored=ignored)
    if d.chance(0.3, "logs_accuracy"):
        d.write(
            f'self.log("accuracy", (logits.argmax(1) == y).float().mean(), batch_size={d.size})'
        )


def regression(d):
    if d.chance(0.6):
        value(d)
        head(d, "prediction", 1)
        pair = d.one_of(("prediction.squeeze(-1)", "value"), ("prediction", "value.unsqueeze(1)"))
        return regress(d, "value_loss", *pair, ("prediction",))
    d.field("values", "F.one_hot(kind, CLASSES) + 0.4 * torch.randn(CLASSES)")
    head(d, "prediction", "CLASSES")
    valid = None
    if d.chance(0.25, "missing_targets"):
        d.field("known", "(torch.rand(CLASSES) < 0.6) | (torch.arange(CLASSES) == kind)")
        valid = "known"
    return regress(d, "value_loss", "prediction", "values", ("prediction",), valid=valid)


def binary_classification(d):
    if d.chance(0.5, "multilabel"):
        d.field("flags", "(F.one_hot(kind, CLASSES) + torch.rand(CLASSES) > 0.8).float()")
        head(d, "scores", "CLASSES")
        return binary(d, "flag_loss", "scores", "flags", ("scores",))
    d.field("flag", "(noisy(kind) % 2).float()")
    head(d, "scores", 1)
    return binary(d, "flag_loss", "scores.view(-1)", "flag", ("scores",))


def ensemble(d):
    label(d)
    d.layer("members", "nn.ModuleList(nn.Linear(WIDTH, CLASSES) for _ in range(MEMBERS))")
    d.write("votes = [member(h) for member in self.members]")
    how = d.pick("ensemble", concatenated=2, interleaved=1, averaged=2, summed_losses=2)
    if how == "summed_losses":
        losses = "sum(F.cross_entropy(vote, y) for vote in votes) / MEMBERS"
        return d.term("class_loss", losses, outputs=("votes",))
    logits, target = {
        "concatenated": ("torch.cat(votes)", "y.repeat(MEMBERS)"),
        "interleaved": ("torch.stack(votes, 1).flatten(0, 1)", "y.repeat_interleave(MEMBERS)"),
        "averaged": ("torch.stack(votes).mean(0)", "y"),
    }[how]
    d.write(f"logits = {logits}")
    classify(d, "class_loss", "logits", target, ("votes", "logits"))
    d.terms[-1].positions = None if how == "averaged" else f"{target}.numel()"
    return None


def distillation(d):
    d.field("teacher", "2.0 * F.one_hot(kind, CLASSES) + torch.randn(CLASSES)")
    head(d, "logits", "CLASSES")
    if d.chance(0.6):
        label(d)
        classify(d, "class_loss", "logits", "y", ("logits",))
    d.write("student = F.log_softmax(logits / 2, dim=1)", "soft = F.softmax(teacher / 2, dim=1)")
    losses = {
        "kl_div": 'F.kl_div(student, soft, reduction="batchmean") * 4',
        "soft_targets": "F.cross_entropy(logits, soft)",
        "soft_by_hand": "-(soft * student).sum(1).mean()",
    }[d.pick("loss", kl_div=3, soft_targets=1, soft_by_hand=1)]
    outputs = ("logits", "student") if "student" in losses else ("logits",)
    d.term("soft_loss", losses, outputs=outputs)


def likelihood(d):
    head(d, "moments", 2)
    kind = d.pick("loss", gaussian_nll=2, log_prob=2, poisson_nll=1)
    if kind == "poisson_nll":
        d.field("events", "torch.poisson(kind + 1.0)")
        return d.term("nll", "F.poisson_nll_loss(moments[:, 0], events)", outputs=("moments",))
    value(d)
    d.write("mean, spread = moments[:, 0], F.softplus(moments[:, 1]) + 0.1")
    losses = {
        "gaussian_nll": "F.gaussian_nll_loss(mean, value, spread)",
        "log_prob": "-torch.distributions.Normal(mean, spread).log_prob(value).mean()",
    }[kind]
    return d.term("nll", losses, outputs=("moments", "[mean, spread]", "mean"))


def sample_weights(d):
    label(d)
    d.field("importance", "0.2 + 2 * torch.rand(())")
    head(d, "logits", "CLASSES")
    d.write('weighted = F.cross_entropy(logits, y, reduction="none") * importance')
    if d.chance(0.6):
        return d.term("class_loss", "weighted.mean()", outputs=("logits",))
    losses = "weighted.sum() / importance.sum()"
    return d.term("class_loss", losses, count="importance.sum()", outputs=("logits",))


def shared_head(d):
    label(d)
    value(d)
    head(d, "outputs", "CLASSES + 1")
    d.write("logits, prediction = outputs[:, :-1], outputs[:, -1]")
    classify(d, "class_loss", "logits", "y", ("outputs",))
    regress(d, "value_loss", "prediction", "value", ("outputs",))


def loop_over_samples(d):
    label(d)
    head(d, "logits", "CLASSES")
    d.write(
        "total = 0",
        "for i in range(len(y)):",
        "    total = total + F.cross_entropy(logits[i : i + 1], y[i : i + 1])",
    )
    d.term("class_loss", "total / len(y)", outputs=("logits",))


def similarity(d):
    d.field("anchor", "F.one_hot(kind, CLASSES) + 0.4 * torch.randn(CLASSES)")
    head(d, "embedding", "CLASSES")
    losses = {
        "cosine": "1 - F.cosine_similarity(embedding, anchor).mean()",
        "cosine_embedding": "F.cosine_embedding_loss(embedding, anchor, torch.ones(len(anchor)))",
        "triplet": "F.triplet_margin_loss(embedding, anchor, -anchor, margin=2.0)",
    }[d.pick("loss", cosine=1, cosine_embedding=1, triplet=1)]
    d.term("pair_loss", losses, outputs=("embedding",))


def autoencoder(d):
    """Reconstruct the vector ``x`` from ``h``."""
    is_variational = d.pick("task", autoencoder=1, vae=1) == "vae"
    if is_variational:
        d.classes.append(NOISE)
        head(d, "mu", "WIDTH")
        head(d, "log_var", "WIDTH")
        d.write(f"z = mu + torch.exp(0.5 * log_var) * {d.layer('noise', 'Noise()')}(mu)")
    head(d, "restored", "FEATURES", "z" if is_variational else "h")
    regress(d, "restoration_loss", "restored", "x", ("restored",))
    if is_variational:
        inner = "1 + log_var - mu.pow(2) - log_var.exp()"
        divergence, count = d.one_of(
            (f"-0.5 * torch.sum({inner}, dim=1).mean()", "1"),
            (f"-0.5 * torch.mean({inner})", "1"),
            (f"-0.5 * torch.sum({inner})", None),
        )
        d.term(
            "kl", divergence, count=count, outputs=("[mu, log_var]",), is_on_hidden_features=True
        )


def auxiliary(d):
    """Add a term on ``h``, which has one row per sample."""
    d.num_targets = None
    kind = d.pick("auxiliary", regression=4, classification=3, activations=2, entropy=1)
    if kind == "activations":
        penalty = d.one_of("h.abs().mean()", "h.pow(2).mean()", "h.norm(dim=1).mean()")
        return d.term("activity", penalty, outputs=("h",), is_on_hidden_features=True)
    head(d, "extra", 1 if kind == "regression" else "CLASSES")
    if kind == "entropy":
        entropy = "-(extra.softmax(1) * extra.log_softmax(1)).sum(1).mean()"
        return d.term("entropy", entropy, outputs=("extra",))
    if kind == "classification":
        d.field("group", "noisy(kind)")
        return classify(d, "extra_loss", "extra", "group", ("extra",))
    d.field("amount", f"{d.one_of(1, 1, 10)} * (kind + torch.randn(()))")
    return regress(d, "extra_loss", "extra.squeeze(1)", "amount", ("extra",))


def coupled(d):
    """Add a term on ``h`` that is no sum over samples."""
    d.field("group", "noisy(kind)")
    d.field("paired", "F.one_hot(kind, CLASSES) + 0.4 * torch.randn(CLASSES)")
    head(d, "out", "CLASSES")
    each = 'F.cross_entropy(out, group, reduction="none")'
    similarities = "F.normalize(out, dim=1) @ F.normalize(paired, dim=1).T / 0.2"
    options = {
        "contrastive": (5, f"F.cross_entropy({similarities}, torch.arange(len(out)))"),
        "root_of_mean": (3, "torch.sqrt(F.mse_loss(out, paired))"),
        "top_k": (2, f"{each}.topk(max(1, len(out) // 2)).values.mean()"),
        "batch_negatives": (1.5, "F.triplet_margin_loss(out, paired, out.roll(1, 0), margin=2.0)"),
        "pairwise": (1, "F.softplus((out[:, :1] - out[:, 0]) * (group[:, None] - group)).mean()"),
        "load_balance": (1, "CLASSES * out.softmax(1).mean(0).pow(2).sum()"),
        "variance": (1, "F.relu(1 - (out.var(0, unbiased=False) + 1e-4).sqrt()).mean()"),
        "focal_of_mean": (1, f"(1 - torch.exp(-{each}.mean())) ** 2 * {each}.mean()"),
        "relative_error": (0.7, "torch.norm(out - paired) / torch.norm(paired)"),
        "cox": (0.7, "(out[:, 0].logcumsumexp(0) - out[:, 0]).mean()"),
    }
    kind = d.pick("coupled", **{name: weight for name, (weight, _) in options.items()})
    d.term("batch_loss", options[kind][1], outputs=("out",))
    if kind == "contrastive":
        d.terms[-1].pairs = f"-({similarities}).log_softmax(1).diagonal()"
    divisors.after_warmup(d, "batch_loss", f"{each}.mean()")


def coupled_positions(d, logits, target):
    """Add a term over all positions of the batch; ``logits`` has a row for each valid one."""
    d.write(f"probs, truth = {logits}.softmax(1), F.one_hot({target}, CLASSES)")
    each = f'F.cross_entropy({logits}, {target}, reduction="none")'
    losses = {
        "batch_dice": "1 - (2 * (probs * truth).sum() + 1) / (probs.pow(2).sum() + truth.sum() + 1)",
        "class_dice": "1 - ((2 * (probs * truth).sum(0) + 1) / ((probs + truth).sum(0) + 1)).mean()",
        "top_k": f"{each}.topk(max(1, len(probs) // 4)).values.mean()",
    }[d.pick("coupled", batch_dice=2, class_dice=2, top_k=1)]
    d.term("batch_loss", losses, outputs=("logits",))
    divisors.after_warmup(d, "batch_loss", f"{each}.mean()")


def weigh_terms(d):
    """Give the terms factors, and add penalties on the parameters."""
    terms = list(d.terms)
    if len(terms) > 1 and d.chance(0.1, "learned_weights"):
        d.layer("log_vars", f"nn.Parameter(torch.linspace(-0.5, 1, {len(terms)}))")
        for i, term in enumerate(terms):
            term.value = f"torch.exp(-self.log_vars[{i}]) * {term.value}"
        d.terms.append(Term("self.log_vars.sum()", is_penalty=True))
    elif len(terms) == 1 and d.chance(0.06, "scaled_loss"):
        terms[0].value = d.one_of("0.5 * {}", "100 * {}", "{} / 4").format(terms[0].value)
    else:
        for term in terms[1:]:
            kind = d.pick("factor", one=3, moderate=5, small=1.5, large=1, ramp=0.8)
            term.value = {
                "one": "",
                "moderate": d.one_of("0.1 * ", "0.3 * ", "0.5 * ", "2 * "),
                "small": d.one_of("1e-2 * ", "1e-3 * ", "1e-4 * "),
                "large": d.one_of("10 * ", "100 * "),
                "ramp": "min(1.0, self.global_step / 4) * ",
            }[kind] + term.value
    if len(terms) > 1 and not d.needs_two_sizes and d.chance(0.15, "late_term"):
        terms[-1].condition = d.one_of("self.global_step >= 2", "self.current_epoch >= 1")
    penalty = d.pick("penalty", none=88, l2=6, l1=3, norm=1.5, mse=1.5)
    if penalty != "none":
        each = {
            "l2": "p.pow(2).sum()",
            "l1": "p.abs().mean()",
            "norm": "torch.norm(p)",
            "mse": "F.mse_loss(p, torch.zeros_like(p))",
        }[penalty]
        d.term("penalty", f"sum({each} for p in self.parameters())", is_penalty=True)
        d.terms[-1].value = d.one_of("1e-2 * penalty", "1e-3 * penalty")


def log_only(d):
    """Compute a loss that is logged and not trained on."""
    output = next(term.outputs[0] for term in d.terms if term.outputs)
    output = "votes[0]" if output == "votes" else output
    metric = f"F.{d.one_of('l1', 'mse')}_loss({output}, torch.ones_like({output}))"
    line = f'self.log("distance", {metric}, batch_size={d.size})'
    d.write(*(["with torch.no_grad():", f"    {line}"] if d.chance(0.4) else [line]))

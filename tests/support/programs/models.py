"""Data, layers and layouts. Each family writes the step up to its loss."""

from __future__ import annotations

from support.programs import losses
from support.programs.losses import Positions

LORA = """\
class LoRA(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.base = nn.Linear(width, width).requires_grad_(False)
        self.down, self.up = nn.Linear(width, 2, bias=False), nn.Linear(2, width, bias=False)

    def forward(self, x):
        return self.base(x) + 2 * self.up(self.down(x))
"""
RMS_NORM = """\
class RMSNorm(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))

    def forward(self, x):
        return self.weight * x * torch.rsqrt(x.pow(2).mean(-1, keepdim=True) + 1e-6)
"""


def activation(d):
    return d.one_of("nn.ReLU()", "nn.ReLU()", "nn.GELU()", "nn.Tanh()", "nn.SiLU()")


def stem(d, constructor):
    is_frozen = d.chance(0.1, "frozen_stem")
    return d.layer("stem", constructor + (".requires_grad_(False)" if is_frozen else ""))


def apply(d, layer, name):
    """Call a layer, perhaps with gradient checkpointing."""
    # A reentrant checkpoint needs an input that requires a gradient.
    reentrant = 0 if "frozen_stem" in d.traits else 3
    kind = d.pick("checkpointing", none=90, non_reentrant=7, reentrant=reentrant)
    if kind == "none":
        return f"{layer}({name})"
    return f"checkpoint({layer}, {name}, use_reentrant={kind == 'reentrant'})"


def dense_block(d, name):
    """Transform the last dimension of a tensor."""
    kind = d.pick("block", none=2, dense=4, residual=2, layer_norm=2, rms_norm=1, lora=1.2)
    if kind == "none":
        return
    d.classes += {"lora": [LORA], "rms_norm": [RMS_NORM]}.get(kind, [])
    first = {
        "layer_norm": "nn.LayerNorm(WIDTH), nn.Linear(WIDTH, WIDTH)",
        "rms_norm": "RMSNorm(WIDTH), nn.Linear(WIDTH, WIDTH)",
        "lora": "LoRA(WIDTH)",
    }.get(kind, "nn.Linear(WIDTH, WIDTH)")
    result = apply(d, d.layer("block", f"nn.Sequential({first}, {activation(d)})"), name)
    d.write(f"{name} = {name} + {result}" if kind == "residual" else f"{name} = {result}")


def dropout(d, name):
    # The oracle finds a sample's mask in the row that the sample has in the batch.
    if d.keeps_order and d.chance(0.2, "dropout"):
        d.write(f"{name} = {d.layer(f'{name}_dropout', 'nn.Dropout(0.1)')}({name})")


def batch_norm(d, dimensions):
    kind = d.pick("batch_norm", none=75, training=18, frozen=7)
    if kind == "none":
        return ""
    return f"nn.BatchNorm{dimensions}d(WIDTH){'.eval()' if kind == 'frozen' else ''}, "


def finish_samples(d, main=losses.sample_task):
    """Write the loss of ``h``, which has one row per sample."""
    dropout(d, "h")
    if not d.is_coupled or d.chance(0.45):
        main(d)
    if d.is_coupled:
        losses.coupled(d)
    elif d.chance(0.2):
        losses.auxiliary(d)


def finish_positions(d, pool, logits=None, target=None):
    """Add terms to a loss over positions; ``logits`` and ``target`` hold the valid ones."""
    if d.is_coupled and logits:
        losses.coupled_positions(d, logits, target)
    elif d.is_coupled or (pool and d.chance(0.2, "several_granularities")):
        d.write(f"h = {pool}")
        (losses.coupled if d.is_coupled else losses.auxiliary)(d)


def vectors(d):
    d.shared.append("centers = torch.randn(CLASSES, FEATURES)")
    d.field("x", "centers[kind] + 0.7 * torch.randn(FEATURES)")
    layers = f"nn.Linear(FEATURES, WIDTH), {batch_norm(d, 1)}{activation(d)}"
    d.write(f"h = {stem(d, f'nn.Sequential({layers})')}(x)")
    if d.chance(0.15, "categorical_embedding"):
        d.field("category", "2 * kind + torch.randint(2, ())")
        d.write(f"h = h + {d.layer('embedding', 'nn.Embedding(2 * CLASSES, WIDTH)')}(category)")
    dense_block(d, "h")
    finish_samples(d, losses.autoencoder if d.chance(0.2) else losses.sample_task)


def images(d):
    is_dense = d.chance(0.45)
    d.shared.append("colors = torch.randn(CLASSES, 3)")
    d.sample.append("regions = torch.randint(CLASSES, (SIDE, SIDE))")
    d.sample.append("regions[torch.rand(SIDE, SIDE) < 0.5] = kind")
    d.field("x", "colors[regions].permute(2, 0, 1) + 0.5 * torch.randn(3, SIDE, SIDE)")
    norm = batch_norm(d, 2) or ("nn.GroupNorm(1, WIDTH), " if d.chance(0.2, "group_norm") else "")
    layers = f"nn.Conv2d(3, WIDTH, 3, padding=1), {norm}{activation(d)}"
    d.write(f"maps = {stem(d, f'nn.Sequential({layers})')}(x)")
    if d.chance(0.5, "block=residual"):
        block = d.layer("block", f"nn.Sequential(nn.Conv2d(WIDTH, WIDTH, 1), {activation(d)})")
        d.write(f"maps = maps + {apply(d, block, 'maps')}")
    pool = d.one_of("maps.mean((2, 3))", "F.adaptive_avg_pool2d(maps, 1).flatten(1)")
    if not is_dense:
        d.write(f"h = {pool}")
        return finish_samples(d)
    task = d.pick("task", segmentation=5, binary_masks=2, denoising=2.5)
    channels = {"segmentation": "CLASSES", "binary_masks": 1, "denoising": 3}[task]
    d.write(f"logits = {d.layer('decoder', f'nn.Conv2d(WIDTH, {channels}, 1)')}(maps)")
    if task == "segmentation":
        return segmentation(d, pool)
    pixels = Positions(per_sample="(1, 2, 3)", is_fixed=True)
    if task == "denoising":
        d.field("clean", "colors[regions].permute(2, 0, 1) + 0.1 * torch.randn(3, SIDE, SIDE)")
        losses.regress(d, "pixel_loss", "logits", "clean", ("logits",), pixels)
        if d.chance(0.25, "total_variation"):
            variation = "(logits[..., 1:] - logits[..., :-1]).abs().mean()"
            d.term("variation", variation, outputs=("logits",))
        return finish_positions(d, pool)
    d.field("masks", "(noisy(regions) == 0).float()[None]")
    losses.binary(d, "pixel_loss", "logits", "masks", ("logits",), pixels)
    if d.is_coupled or d.chance(0.4, "loss=dice_per_image"):
        dims = "" if d.is_coupled else "(1, 2, 3)"
        d.traits |= {"coupled=batch_dice"} if d.is_coupled else set()
        d.write("probs = logits.sigmoid()")
        dice = f"(2 * (probs * masks).sum({dims}) + 1) / ((probs + masks).sum({dims}) + 1)"
        d.term("dice_loss", f"(1 - {dice}).mean()", outputs=("logits", "probs"))
    return None


def segmentation(d, pool):
    d.field("masks", "noisy(regions)")
    ignored = 255 if d.chance(0.5, "ignored_pixels") else None
    if ignored:
        d.sample.append("masks[1:][torch.rand(SIDE - 1, SIDE) < torch.rand(())] = 255")
    rows = "logits.permute(0, 2, 3, 1)"
    layout = d.pick("layout", channels_first=7, flattened=2, selected=1 if ignored else 0)
    logits, target, positions = {
        "channels_first": ("logits", "masks", Positions(ignored, "(1, 2)", is_fixed=True)),
        "flattened": (f"{rows}.reshape(-1, CLASSES)", "masks.view(-1)", Positions(ignored)),
        "selected": (f"{rows}[masks != 255]", "masks[masks != 255]", Positions()),
    }[layout]
    losses.classify(d, "pixel_loss", logits, target, ("logits",), positions)
    finish_positions(d, pool, f"{rows}[masks != 255]", "masks[masks != 255]")


class Sequences:
    """Token sequences; token 0 is padding."""

    def __init__(self, d):
        self.d = d
        self.padding = d.pick("padding", in_collate=5, in_dataset=3, equal_lengths=2)
        in_collate = 1.5 if self.padding == "in_collate" else 0
        self.order = d.pick("time_first", none=7, in_step=1.5, in_collate=in_collate)
        self.time = 1 if self.order == "none" else 0
        self.task = d.pick("level", sequence=4, tagging=3, next_token=2, masked=1, regression=1)
        self.encoder = d.pick("encoder", gru=2, lstm=2, packed=2, attention=4, conv=1, none=1)
        if self.encoder in ("lstm", "packed") and d.precision == "bf16-mixed":
            self.encoder = "gru"  # oneDNN has no such LSTM on many processors
            d.traits -= {"encoder=lstm", "encoder=packed"}
            d.traits.add("encoder=gru")
        if self.encoder == "packed" and self.padding != "equal_lengths":
            d.pick("sorted", none=5, in_collate=2 * bool(in_collate), in_step=2)
        self.sequences = []

    def field(self, name, value, padding):
        collate = None
        if self.padding == "in_dataset":
            value = f"F.pad({value}, (0, LENGTH - length), value={padding})"
        elif self.padding == "in_collate":
            first = self.order != "in_collate"
            collate = f"pad_sequence({{}}, batch_first={first}, padding_value={padding})"
        self.d.field(name, value, collate)
        self.sequences.append(name)

    def data(self):
        d = self.d
        is_equal = self.padding == "equal_lengths"
        d.sample += [
            f"length = {'LENGTH' if is_equal else 'int(torch.randint(2, LENGTH + 1, ()))'}",
            "words = (kind + torch.arange(length) * (torch.rand(length) < 0.6)) % CLASSES",
        ]
        self.field("x", "1 + words + CLASSES * torch.randint(2, (length,))", 0)
        self.ignored = None if is_equal and self.task != "masked" else d.one_of(-100, -100, -1)
        if self.task == "masked":
            d.sample.append("is_hidden = torch.rand(length) < 0.4")
            d.sample.append("is_hidden[index % length] = True")
            self.field(
                "tags", f"noisy(words).masked_fill(~is_hidden, {self.ignored})", self.ignored
            )
        elif self.task == "regression":
            self.field("levels", "words - 1.0 + 0.5 * torch.randn(length)", 0.0)
        elif self.task != "sequence":
            self.field("tags", "noisy(words)", self.ignored or 0)
        d.is_padded = self.padding == "in_collate"
        if self.task not in ("sequence", "regression") and self.ignored:
            first = int(self.task == "next_token")
            d.num_targets = f"sum(int((t[{first}:] != {self.ignored}).sum()) for t in tags)"
        if "sorted=in_collate" in d.traits:
            d.sort_key = "x"

    def encode(self):
        d, first = self.d, self.time == 1
        if self.order == "in_step":
            d.write(*(f"{name} = {name}.t()" for name in self.sequences))
        d.size = f"x.size({1 - self.time})"
        d.write("mask = x != 0")
        d.write(f"states = {stem(d, 'nn.Embedding(2 * CLASSES + 1, WIDTH, padding_idx=0)')}(x)")
        if first:
            dropout(d, "states")
        if self.encoder in ("gru", "lstm"):
            rnn = d.layer("rnn", f"nn.{self.encoder.upper()}(WIDTH, WIDTH, batch_first={first})")
            d.write(f"states, _ = {rnn}(states)")
        elif self.encoder == "packed":
            d.layer("rnn", f"nn.{d.one_of('GRU', 'LSTM')}(WIDTH, WIDTH)")
            self.packing = f"mask.sum({self.time}), {first}, enforce_sorted={not d.keeps_order}"
            d.write(
                f"packed, _ = self.rnn(pack_padded_sequence(states, {self.packing}))",
                f"states, _ = pad_packed_sequence(packed, {first}, total_length=x.size({self.time}))",
            )
        elif self.encoder == "attention":
            self.attend(first)
        elif self.encoder == "conv":
            there, back = ("0, 2, 1", "0, 2, 1") if first else ("1, 2, 0", "2, 0, 1")
            d.layer("conv", "nn.Conv1d(WIDTH, WIDTH, 3, padding=1)")
            d.write("states = states * mask.unsqueeze(-1)")
            d.write(f"states = self.conv(states.permute({there})).relu().permute({back})")
        dense_block(d, "states")

    def attend(self, first):
        d = self.d
        d.layer("places", "nn.Embedding(LENGTH, WIDTH)")
        places = f"self.places(torch.arange(x.size({self.time})))"
        d.write(f"states = states + {places}{'' if first else '.unsqueeze(1)'}")
        padding = "~mask" if first else "~mask.t()"
        heads = 2 - d.constants["WIDTH"] % 2
        causal = "None"
        if self.task == "next_token":
            d.write(f"future = torch.ones(x.size({self.time}), x.size({self.time})).triu(1).bool()")
            causal = "future"
        if d.chance(0.5):
            options = f"WIDTH, {heads}, 2 * WIDTH, dropout=0.0, batch_first={first}"
            d.layer("encoder", f"nn.TransformerEncoderLayer({options})")
            d.write(f"states = self.encoder(states, {causal}, src_key_padding_mask={padding})")
        else:
            d.layer("attention", f"nn.MultiheadAttention(WIDTH, {heads}, batch_first={first})")
            masks = f"key_padding_mask={padding}, attn_mask={causal}"
            d.write(f"states = states + self.attention(states, states, states, {masks})[0]")

    def tag(self, pool):
        d, ignored, time = self.d, self.ignored, self.time
        can_pack = self.encoder == "packed" and self.task == "tagging"
        layout = d.pick(
            "layout",
            flattened=9,
            flattened_transposed=1.5,
            classes_second=4,
            selected=3,
            selected_before_head=1.5 * (self.task != "next_token"),
            packed=8 * (can_pack and not any(t.startswith("block=") for t in d.traits)),
            loop_over_samples=0.8,
            loop_over_time=0.7,
        )
        valid = f"tags != {ignored or -100}"
        if layout in ("selected_before_head", "packed"):
            is_packed = layout == "packed"
            losses.head(d, "logits", "CLASSES", "packed.data" if is_packed else f"states[{valid}]")
            target = (
                f"pack_padded_sequence(tags, {self.packing}).data"
                if is_packed
                else f"tags[{valid}]"
            )
            d.write(f"targets = {target}")
            losses.classify(d, "token_loss", "logits", "targets", ("logits",), Positions())
            return finish_positions(d, pool, "logits", "targets")
        losses.head(d, "logits", "CLASSES", "states")
        if self.task == "next_token":
            rows = ":, " if time else ""
            d.write(f"logits, tags = logits[{rows}:-1], tags[{rows}1:]")
        if layout.startswith("loop"):
            self.loop(layout, valid)
        else:
            is_fixed = self.padding != "in_collate"
            logits, target, positions = {
                "flattened": (
                    "logits.reshape(-1, CLASSES)",
                    "tags.reshape(-1)",
                    Positions(ignored, is_fixed=is_fixed),
                ),
                "flattened_transposed": (
                    "logits.transpose(0, 1).flatten(0, 1)",
                    "tags.t().flatten()",
                    Positions(ignored, is_fixed=is_fixed),
                ),
                "classes_second": (
                    "logits.transpose(1, 2)",
                    "tags",
                    Positions(ignored, str(time), is_fixed),
                ),
                "selected": (f"logits[{valid}]", f"tags[{valid}]", Positions()),
            }[layout]
            losses.classify(d, "token_loss", logits, target, ("logits",), positions)
        return finish_positions(d, pool, f"logits[{valid}]", f"tags[{valid}]")

    def loop(self, layout, valid):
        d, count = self.d, f"({valid}).sum()"
        ignore = f"ignore_index={self.ignored or -100}"
        dim = self.time if layout == "loop_over_time" else 1 - self.time
        pairs = f"for a, b in zip(logits.unbind({dim}), tags.unbind({dim}))"
        details = {"outputs": ("logits",), "positions": count}
        if layout == "loop_over_time":
            total = f'sum(F.cross_entropy(a, b, {ignore}, reduction="sum") {pairs})'
            d.term("token_loss", f"{total} / {count}", count=count, **details)
        else:
            each = f"[F.cross_entropy(a, b, {ignore}) {pairs}]"
            d.term("token_loss", f"torch.stack({each}).mean()", **details)

    def write(self):
        d, time = self.d, self.time
        self.data()
        self.encode()
        pool = f"(states * mask.unsqueeze(-1)).sum({time}) / mask.sum({time}).unsqueeze(-1)"
        if self.task == "sequence":
            rows, last = f"torch.arange({d.size})", f"mask.sum({time}) - 1"
            if self.encoder in ("gru", "lstm", "packed") and d.chance(0.6, "last_state"):
                pool = f"states[{rows}, {last}]" if time else f"states[{last}, {rows}]"
            d.write(f"h = {pool}")
            finish_samples(d)
        elif self.task == "regression":
            losses.head(d, "forecast", 1, "states")
            valid = None if self.padding == "equal_lengths" else "mask"
            positions = Positions(per_sample=str(time), is_fixed=self.padding != "in_collate")
            arguments = "forecast.squeeze(-1)", "levels", ("forecast",), positions, valid
            losses.regress(d, "token_loss", *arguments)
            finish_positions(d, pool)
        else:
            self.tag(pool)
        if "sorted=in_step" in d.traits:
            self.sort()

    def sort(self):
        """Sort all fields by length, first thing in the step."""
        d, is_time_first = self.d, self.order == "in_collate"
        lines = [f"order = (x != 0).sum({int(not is_time_first)}).argsort(descending=True)"]
        for name in d.fields:
            rows = ":, " if is_time_first and name in self.sequences else ""
            lines.append(f"{name} = {name}[{rows}order]")
        d.step[:0] = lines


def sequences(d):
    Sequences(d).write()


def graphs(d):
    """Concatenate the nodes of all samples, as PyTorch Geometric does; without edges, they are bags."""
    is_equal = d.chance(0.15, "equal_node_counts")
    d.shared.append("centers = torch.randn(CLASSES, FEATURES)")
    d.sample += [
        f"nodes = {'LENGTH' if is_equal else 'int(torch.randint(2, LENGTH + 1, ()))'}",
        "roles = torch.where(torch.rand(nodes) < 0.6, kind, torch.randint(CLASSES, (nodes,)))",
    ]
    d.field("x", "centers[roles] + 0.7 * torch.randn(nodes, FEATURES)", "torch.cat({})")
    d.derived["owner"] = "torch.cat([torch.full((len(each),), i) for i, each in enumerate(x)])"
    d.write("size = int(owner.max()) + 1")
    d.size = "size"
    d.write(f"states = {stem(d, 'nn.Linear(FEATURES, WIDTH)')}(x).tanh()")
    if d.chance(0.75, "message_passing"):
        shifted = "torch.cat([each + sum(map(len, x[:i])) for i, each in enumerate({})], dim=1)"
        d.field("edges", "torch.randint(nodes, (2, 2 * nodes))", shifted)
        d.write(
            f"messages = {d.layer('message', 'nn.Linear(WIDTH, WIDTH)')}(states)[edges[0]]",
            "states = states.index_add(0, edges[1], messages.to(states.dtype)).tanh()",
        )
    dense_block(d, "states")
    pool = "states.new_zeros(size, WIDTH).index_add(0, owner, states) / owner.bincount()[:, None]"
    if d.pick("level", graph=6, node=4) == "graph":
        d.write(f"h = {pool}")
        return finish_samples(d)
    d.field("tags", "noisy(roles)", "torch.cat({})")
    losses.head(d, "logits", "CLASSES", "states")
    logits, target = "logits", "tags"
    if d.chance(0.3, "layout=selected"):
        d.field(
            "is_train", "(torch.rand(nodes) < 0.6) | (torch.arange(nodes) == 0)", "torch.cat({})"
        )
        logits, target = "logits[is_train]", "tags[is_train]"
    losses.classify(d, "node_loss", logits, target, ("logits",), Positions())
    return finish_positions(d, pool, logits, target)


FAMILIES = {"vectors": vectors, "images": images, "sequences": sequences, "graphs": graphs}

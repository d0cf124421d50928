"""Accuracy of a pretrained ResNet-18 after fine-tuning on Fashion-MNIST, with and without weight rescaling.

Needs Fashion-MNIST, and downloads the weights of ``timm/resnet18.a1_in1k`` from the Hugging Face Hub.

    python -m benchmarks.pretrained.rescaling
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from huggingface_hub import hf_hub_download
from lightning.pytorch import Callback, Trainer
from safetensors.torch import load_file
from torch import Tensor, nn

from benchmarks._shared import argument_parser, publish, silence, table_head
from benchmarks.pretrained.workloads import FineTune, resnet18
from lightning_sgd import WeightRescaling
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

MODEL = "timm/resnet18.a1_in1k"
NUM_EPOCHS, STEPS_PER_EPOCH, BATCH_SIZE, NUM_TEST = 3, 30, 16, 1000
OPTIMIZERS: dict[str, Callable[[Any], Any]] = {
    "SGD 0.01": partial(torch.optim.SGD, lr=0.01, momentum=0.9, fused=True),
    "Adam 0.001": partial(torch.optim.Adam, lr=1e-3, fused=True),
}
RUNS: dict[str, Callable[[], list[Callback]]] = {
    "no rescaling": list,
    "default": lambda: [WeightRescaling()],
    "`target: unit`": lambda: [WeightRescaling("unit")],
}
RENAMED = {
    r"^conv1": "embedder.embedder.convolution",
    r"^bn1": "embedder.embedder.normalization",
    r"^layer(\d)": lambda match: f"encoder.stages.{int(match[1]) - 1}.layers",
    r"conv(\d)": lambda match: f"layer.{int(match[1]) - 1}.convolution",
    r"bn(\d)": lambda match: f"layer.{int(match[1]) - 1}.normalization",
    r"downsample\.0": "shortcut.convolution",
    r"downsample\.1": "shortcut.normalization",
}
"""From timm's parameter names to those of transformers, which needs no torchvision."""


def pretrained() -> nn.Module:
    """Return ResNet-18 with ImageNet weights and a new classifier."""
    state = {}
    for key, value in load_file(hf_hub_download(MODEL, "model.safetensors")).items():
        name = key
        for pattern, replacement in RENAMED.items():
            name = re.sub(pattern, replacement, name)  # type: ignore[call-overload]  # text or a function
        if not name.startswith("fc."):
            state[name] = value
    model = resnet18().model
    model.get_submodule("resnet").load_state_dict(state)
    return model.to(memory_format=torch.channels_last)  # type: ignore[call-overload,no-any-return]  # not in the stubs


def as_inputs(images: Tensor) -> Tensor:
    """Standardize grey images with Fashion-MNIST's statistics, and repeat them in three channels."""
    return ((images / 255 - 0.286) / 0.353)[:, None].expand(-1, 3, -1, -1)


def accuracy(
    optimizer: str, run: str, seed: int, train: tuple[Tensor, Tensor], test: tuple[Tensor, Tensor]
) -> float:
    """Fine-tune once, and return the test accuracy in %."""
    torch.manual_seed(seed)
    images, labels = train
    chosen = torch.randperm(len(labels))[: STEPS_PER_EPOCH * BATCH_SIZE]
    module = FineTune(
        pretrained(), BATCH_SIZE, pixel_values=as_inputs(images[chosen]), labels=labels[chosen]
    )
    module.make_optimizer = OPTIMIZERS[optimizer]
    Trainer(
        max_epochs=NUM_EPOCHS,
        limit_val_batches=0,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=RUNS[run](),
    ).fit(module)
    images, labels = (part[:NUM_TEST] for part in test)
    with torch.no_grad():
        logits = module.eval()(pixel_values=as_inputs(images)).logits
    return 100 * float((logits.argmax(dim=1) == labels).double().mean())


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__)
    parser.add_argument("--data", default=DEBIAN_FOLDER, help="the folder of Fashion-MNIST")
    parser.add_argument("--seeds", type=int, default=2, help="number of seeds")
    parser.add_argument("--markdown", type=Path, metavar="PATH", help="also write the table there")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    train, test = read_split(options.data, "train"), read_split(options.data, "t10k")
    lines = [
        "`python -m benchmarks.pretrained.rescaling`",
        "",
        (
            f"`{MODEL}` with a new classifier, fully trained on {STEPS_PER_EPOCH * BATCH_SIZE} Fashion-MNIST images of "
            f"28 × 28 pixels: {NUM_EPOCHS} epochs of {STEPS_PER_EPOCH} steps, batch size {BATCH_SIZE}, constant and "
            "untuned learning rates, momentum 0.9 for SGD, no weight decay. Accuracy is on the first "
            f"{NUM_TEST} test images, over {options.seeds} seeds."
        ),
        "",
        table_head("optimizer", "run", "test %", "range"),
    ]
    print(*lines, sep="\n")
    for optimizer in OPTIMIZERS:
        for run in RUNS:
            found = [accuracy(optimizer, run, seed, train, test) for seed in range(options.seeds)]
            spread = f"{min(found):.1f}–{max(found):.1f}"
            lines.append(f"| {optimizer} | {run} | {fmean(found):.1f} | {spread} |")
            print(lines[-1], flush=True)
    publish(options.markdown, "\n".join(lines))


if __name__ == "__main__":
    main()

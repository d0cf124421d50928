"""The operators that CUDA rejects under ``torch.use_deterministic_algorithms(True)``, whose docstring lists them."""

from __future__ import annotations

import re

import torch

ALWAYS = re.compile(
    r"avg_pool3d_backward"
    r"|_?adaptive_(avg|max)_pool[23]d_backward"
    r"|fractional_max_pool[23]d_backward"
    r"|max_unpool[23]d"
    r"|_?upsample_(linear1d|bilinear2d|bicubic2d|trilinear3d)(_aa)?_backward"
    r"|reflection_pad[123]d_backward"
    r"|grid_sampler_[23]d_backward"
    r"|_ctc_loss_backward"
    r"|put_"
    r"|histc"
    r"|index_reduce_?"
    r"|kthvalue"  # in older releases only
)

NO_REDUCTION, MAX_MODE = 0, 2

SOMETIMES = {
    "median": lambda given: "dim" in given,
    "nanmedian": lambda given: "dim" in given,
    "bincount": lambda given: given.get("weights") is not None,
    "scatter_reduce": lambda given: given["reduce"] == "prod",
    "scatter_reduce_": lambda given: given["reduce"] == "prod",
    "nll_loss2d_forward": lambda given: given["reduction"] != NO_REDUCTION,
    "_embedding_bag_backward": lambda given: given["mode"] == MAX_MODE,
}
"""``cumsum`` is listed too, but has a deterministic kernel. So has ``NLLLoss`` without spatial dimensions."""


def is_rejected(name: str, given: dict) -> bool:
    """Tell whether CUDA would raise for an operator with these arguments, in the present mode."""
    if torch.get_deterministic_debug_mode() != 2:  # off, or only warnings
        return False
    return bool(ALWAYS.fullmatch(name)) or (name in SOMETIMES and SOMETIMES[name](given))

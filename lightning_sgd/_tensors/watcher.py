"""Observe the operators that foreign code calls."""

from torch.utils._python_dispatch import TorchDispatchMode


class Watcher(TorchDispatchMode):
    """A mode that only observes calls."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # untyped in torch

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Leave ``torch.compile`` enabled: FlexAttention and ``torch.cond`` depend on it."""
        return True

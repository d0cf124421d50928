"""What ranks send of a module besides its dense gradients or weights: sparse gradients, and buffers."""

from collections.abc import Iterable

from torch import Tensor, nn

from lightning_sgd.functional.distributed.buffer_rounds import STATISTICS
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._weights.buffers import ModuleBuffers
from lightning_sgd.strategies._weights.views import is_plain


class Payload:
    """Observes a module until :meth:`remove`.

    Attributes:
        sparse: Bytes of each parameter's latest sparse gradient on this rank, as distinct rows with their indices.
        sparse_bytes: The sum of those that DDP would have sent to each other rank; on the device.
        buffer_bytes: What DDP broadcasts in each step.
    """

    def __init__(self, module: nn.Module, *, broadcasts: bool = True) -> None:
        self._module = module
        self.sparse: dict[Tensor, Tensor | int] = {}
        self.sparse_bytes: Tensor | int = 0
        self.buffer_bytes = broadcasts * sum(x.nbytes for x in module.buffers() if is_plain(x))
        self._initial = self._checksums()
        layers = [x for x in module.modules() if isinstance(x, nn.Embedding | nn.EmbeddingBag)]
        params = {p for x in layers if x.sparse for p in x.parameters() if p.requires_grad}
        # These run before DDP adds the rows of the other ranks.
        self._hooks = [p.register_post_accumulate_grad_hook(self._measure) for p in params]

    def remove(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def _measure(self, param: Tensor) -> None:
        if param.grad is not None and param.grad.is_sparse:
            rows = param.grad._indices()[0].sort().values  # `unique` would wait for the device
            count = rows.diff().count_nonzero() + bool(len(rows))
            self.sparse[param] = count * (8 + param.nbytes // len(param))

    def count(self, params: Iterable[Tensor]) -> list[Tensor]:
        """Count an exchange of these parameters' gradients, and return those whose gradients are sparse."""
        found = [param for param in params if param in self.sparse]
        for param in found:
            self.sparse_bytes += self.sparse[param]
            self.sparse[param] = 0
        return found

    def _checksums(self) -> dict[str, tuple[int, int]]:
        combined = ModuleBuffers(self._module, by_kind=True)
        named = {k: x for k, x in combined().items() if is_plain(x) and not x.is_meta}
        named = {k: x for k, x in named.items() if x.is_floating_point() or x.is_complex()}
        pairs = zip(named.items(), checksums(list(named.values())), strict=True)
        return {name: (x.nbytes, checksum) for (name, x), checksum in pairs}

    def describe(self, num_steps: int) -> dict[str, float]:
        """Return inputs of a plan."""
        now = self._checksums().items() - self._initial.items()
        # A buffer that has changed its size, such as a cache, is not combined.
        changed = {k: size for k, (size, _) in now if self._initial.get(k, [size])[0] == size}
        statistics = sum(size for name, size in changed.items() if name.endswith(STATISTICS))
        return {
            "sparse_parameters": sum(param.numel() for param in self.sparse),
            "sparse_bytes": float(self.sparse_bytes) / num_steps,
            "buffer_bytes": self.buffer_bytes,
            "statistics_bytes": statistics,
            "changing_bytes": sum(changed.values()) - statistics,
            "sync_batchnorm": sum(isinstance(x, nn.SyncBatchNorm) for x in self._module.modules()),
        }

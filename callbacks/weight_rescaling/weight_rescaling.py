"""Weight rescaling in place of weight decay."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import product
from typing import Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    is_finite_at_least,
    warn_at_user_line,
)
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.log import is_log_due, log_metrics, logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.observer import observe
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._tensors.devices import to_host
from lightning_sgd.callbacks._renamed_keys import RenamedKeys
from lightning_sgd.callbacks.weight_rescaling.find_layers import find_layers
from lightning_sgd.callbacks.weight_rescaling.normalized_layers import NormalizedLayer, clean
from lightning_sgd.callbacks.weight_rescaling.requirements import (
    refuse_decay,
    refuse_training,
    warn_of_averaging,
)
from lightning_sgd.callbacks.weight_rescaling.rescaled_optimizer import (
    DecayPolicy,
    MomentumPolicy,
    RescaledOptimizer,
    Settings,
    Target,
)
from lightning_sgd.functional.optim.weight_rescaling import (
    Granularity,
    split_norms,
    weight_norms,
)

KEY = "weight_rescaling"
LARGE_EPS = 1e-2
"""Fraction of a variance from which the constant of a normalisation matters."""


@check_arguments
class WeightRescaling(HasFindings, TrainerCallback):
    r"""Periodically reset the norms of scale-invariant weights, as a replacement for weight decay.

    A layer followed by a normalisation is invariant to the scale of its weight w. SGD steps then only increase the norm
    of w, which lowers the effective learning rate :math:`\eta/\|w\|^2` (:math:`\eta/\|w\|` for Adam). Instead of
    relying on weight decay to balance this growth, the callback resets the norm to ``target`` [ν] at regular intervals,

    .. math:: w \leftarrow \frac{\nu}{\|w\|}\,w ,

    and rescales the bias and running statistics to match, so that the outputs in evaluation mode do not change,
    except through the normalisation's ``eps``.

    Layers are found automatically: a linear layer or convolution qualifies if it feeds a batch, layer, group, instance
    or RMS normalisation. Forward passes on the first batch, with running statistics, verify scale invariance.
    Layers that fail because their output is also used elsewhere are skipped with a warning. Frozen layers are never
    changed; a layer that is unfrozen later is checked and rescaled from then on.

    Weight decay is disabled for these layers only, for the duration of each step. Schedulers, checkpoints and other
    callbacks see the original parameter groups.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``weight_rescaling/effective_lr``
          - effective learning rate of the next step, the geometric mean over the layers
        * - ``weight_rescaling/effective_lr/<layer>``
          - effective learning rate of one layer, with ``log_layers``
        * - ``weight_rescaling/norm``
          - norm of the weights, the geometric mean over the layers

    They are logged every ``log_every_n_steps`` of the Trainer.

    Cost: about one SGD step per rescaling. The first batch adds two forward passes and a temporary copy of the
    trainable parameters.

    Args:
        target: Target norm [ν]: a number, ``init`` for the initial norm, ``unit`` for 1 as in the paper, or
            ``equilibrium`` for the norm that the optimizer's ``weight_decay`` would reach, estimated from the gradients
            before the first rescaling. Null only logs. ``auto`` is ``init``, except that weights that start at zero
            get norm 1, and that a checkpoint written with ``unit`` continues with it. Pretrained weights have norms
            far above 1, so ``unit`` multiplies their effective learning rate and can destroy them.
        granularity: Set the norm of each ``layer``, or of each ``filter``, where a batch normalisation follows.
        every_n_steps: Interval in steps of an optimizer. A step that a GradScaler skips is not counted.
        every_n_epochs: Interval in epochs; 1 if no interval is given.
        layers: Patterns such as ``encoder.*``; only layers whose name matches one are rescaled.
        momentum: What happens to the momentum, whose gradients belong to the old norm: ``keep`` it, ``rescale`` it,
            too, or ``reset`` it to zero.
        lr_compensation: Scale each layer's learning rate to keep its effective learning rate unchanged.
        weight_decay: ``off`` disables weight decay for these layers, ``keep`` leaves it on, ``refuse`` raises an
            error if it is nonzero.
        log_layers: Log the effective learning rate of each layer.

    Raises:
        ValueError: If an argument is out of range, parameters are sharded, or the optimizer, another callback or the
            strategy keeps weights of earlier steps.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[WeightRescaling(every_n_steps=100)], logger=False)

    Reference:
        Ziquan Liu, Yufei Cui, Jia Wan, Yu Mao, Antoni B. Chan. Weight Rescaling: Effective and Robust Regularization
        for Deep Neural Networks with Batch Normalization. arXiv:2102.03497, 2022.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        f"{KEY}/effective_lr",
        f"{KEY}/effective_lr/*",
        f"{KEY}/norm",
    )

    def __init__(
        self,
        target: float | Target | None = "auto",
        granularity: Granularity = "layer",
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        layers: list[str] | None = None,
        momentum: MomentumPolicy = "keep",
        lr_compensation: bool = False,
        weight_decay: DecayPolicy = "off",
        log_layers: bool = False,
    ) -> None:
        if isinstance(target, str) or target is None:
            expect_one_of(target, Target | None, "target", "Or give a number.")
        else:
            is_norm = is_finite_at_least(target, 0) and target > 0
            expect(is_norm, "target", "a number above 0", target, "The default is 'auto'.")
        expect_one_of(granularity, Granularity, "granularity")
        expect_one_of(momentum, MomentumPolicy, "momentum")
        expect_one_of(weight_decay, DecayPolicy, "weight_decay")
        expect_switch(lr_compensation, "lr_compensation")
        expect_switch(log_layers, "log_layers")
        _check_interval(every_n_steps, every_n_epochs)
        is_list = layers is None or (isinstance(layers, (list, tuple)) and bool(layers))
        expect(is_list, "layers", "a list of patterns", layers, "Wrap a single pattern in a list.")
        expect(
            not lr_compensation or granularity == "layer",
            "granularity",
            "'layer' with `lr_compensation`",
            granularity,
            "Per-filter learning rates are not supported.",
        )
        is_observer = target is None
        self.settings = Settings(
            target, granularity, momentum, lr_compensation, "keep" if is_observer else weight_decay
        )
        self.every_n_steps = every_n_steps
        self.every_n_epochs = (
            1 if every_n_steps is None and every_n_epochs is None else every_n_epochs
        )
        self.patterns = layers
        self.log_layers = log_layers
        self._restored: dict[str, Any] | None = None
        self._renamed_keys = RenamedKeys()
        self._reset()
        self._reporter = Reporter(self)

    def _reset(self) -> None:
        self._layers: list[NormalizedLayer] = []
        self._unchecked: list[NormalizedLayer] = []  # frozen since the first batch
        self._optimizers: list[RescaledOptimizer] = []
        self._has_begun = False
        self._target = self.settings.target  # a checkpoint may replace `auto`
        self._num_epochs = 0
        self._num_times = 0
        self._first_norm: float | None = None

    @property
    def state_key(self) -> str:
        """Tells instances with different settings apart in a checkpoint."""
        interval = [self.every_n_steps, self.every_n_epochs]
        settings = self.settings._asdict()
        # Lightning finds a state by this key alone, and `auto` must find those written with `unit`.
        if settings["target"] == "auto":
            settings["target"] = "unit"
        return make_state_key(self, **settings, interval=interval, layers=self.patterns)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Discard what an earlier run restored: Lightning restores callbacks after this hook, in a test too."""
        expect_supported(trainer, self)
        self._restored = None
        self._renamed_keys.attach(trainer)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Remove the patch."""
        self._renamed_keys.detach()

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject unsupported configurations."""
        self._reporter.begin_fit(trainer)
        refuse_training(trainer, pl_module, self.settings)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Forget an earlier run, and start observing the steps."""
        preflight(trainer, self)
        observe(trainer)
        self._reset()

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Examine the module once all other hooks have prepared the batch."""
        request = partial(self._prepare, trainer, pl_module, batch, batch_idx)
        observe(trainer).requests.append(request)

    def _prepare(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Find the layers with the first batch, or those of the checkpoint, and announce them."""
        if not self._has_begun:
            self._has_begun = True
            self._begin(trainer, pl_module, batch, batch_idx)
            self._reporter.announce_start(trainer, self._describe_start(trainer))
        # Lightning leaves out the end of an epoch that was interrupted after its last batch.
        self._end_epochs(trainer.current_epoch)
        if not all(layer.is_frozen for layer in self._unchecked):
            self._add_layers(trainer, pl_module, batch, batch_idx, self._unchecked)
            self._start_layers()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Set the norms of optimizers whose interval has passed, after strategies have exchanged weights, and log."""
        if self._restored is not None:  # from another replica, during this batch
            self._release()
            self._begin(trainer, pl_module, None, 0)
        every = self.every_n_steps
        if every is not None:
            self._rescale([own for own in self._optimizers if own.num_since >= every])
        if self._layers and is_log_due(trainer):
            self._log(trainer)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Set all norms, if the interval has passed."""
        self._end_epochs(trainer.current_epoch + 1)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Detach from the optimizers, and announce how often norms were set."""
        times = self._describe_times()
        advice = None
        if self._first_norm is not None and (found := self._norms_and_rates()):
            last, _ = _geometric_means(found)
            said = f"the norm of the weights went from {self._first_norm:.3g} to {last:.3g}"
            said += "." if self.settings.target is None else f" and was rescaled {times}."
        elif self._num_times:
            said = f"the weights were rescaled {times} before they were frozen."
        else:
            said = "no layer was rescaled."
            advice = (
                "Use weight decay unless a trainable layer feeds directly into a normalisation."
            )
        self._release()
        self._reporter.report(trainer, [result(said, action=advice)])

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        if not self._num_times:
            return []
        return [result(f"the weights were rescaled {self._describe_times()}.")]

    def _restored_findings(self, trainer: Trainer) -> list[Finding]:
        self._num_times = self.state_dict().get("num_times", 0)
        return self._findings_so_far(trainer)

    def _describe_times(self) -> str:
        return "once" if self._num_times == 1 else f"{self._num_times} times"

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Detach from the trainer and the optimizers."""
        self._renamed_keys.detach()
        self._release()

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Follow the layers to their new names, if the module has renamed them."""
        state = dict(checkpoint["callbacks"].get(self.state_key, {}))
        pairs = self._renamed_keys.of(checkpoint).items()
        moved = {clean(old.rpartition(".")[0]): clean(new.rpartition(".")[0]) for old, new in pairs}
        known = {clean(name) for name, _ in pl_module.named_modules(remove_duplicate=False)}
        for key in state.keys() & {"layers", "unchecked"}:
            state[key] = [dict(layer) for layer in state[key]]
            for layer, part in product(state[key], ("names", "norm_names")):
                layer[part] = [moved.get(name, name) for name in layer[part]]
                if missing := set(layer[part]) - known:
                    del checkpoint["callbacks"][self.state_key]
                    warn_at_user_line(
                        f"WeightRescaling discards its state, because the module has no layer "
                        f"`{min(missing)}` as in the checkpoint."
                    )
                    return
        if state:
            checkpoint["callbacks"][self.state_key] = state

    def state_dict(self) -> dict[str, Any]:
        """Return the layers, their norms, and the counts of steps."""
        # Restored and not begun yet: a checkpoint written now must pass the state on.
        if self._restored is not None:
            return dict(self._restored)
        if (
            not self._has_begun
        ):  # no layers were looked for yet, which is not the same as none found
            return {}
        return {
            "target": self._target,
            "layers": [layer.state_dict() for layer in self._layers],
            "unchecked": [layer.state_dict() for layer in self._unchecked],
            "steps": [[own.num_steps, own.num_since] for own in self._optimizers],
            "num_epochs": self._num_epochs,
            "num_times": self._num_times,
            "first_norm": self._first_norm,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Keep the state until the first batch."""
        self._restored = dict(state_dict) or None
        if self.settings.target == "unit" and state_dict.get("target") == "auto":
            # The two share a key. Start afresh, as after any other change of the settings.
            self._restored = None
            warn_at_user_line(
                "The checkpoint was written with `target='auto'`, so `target='unit'` changes the norms and the "
                "effective learning rate of WeightRescaling's layers. Omit `target` to continue the run unchanged."
            )

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to one run."""
        # `ddp_spawn` pickles callbacks; layers and hooks would bring the module along.
        return {
            **self.__dict__,
            "_layers": [],
            "_unchecked": [],
            "_optimizers": [],
            "_has_begun": False,
        }

    def _begin(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        restored, self._restored = self._restored, None
        if restored is None:
            self._add_layers(trainer, pl_module, batch, batch_idx)
            self._num_epochs = trainer.current_epoch
        else:
            self._layers, self._unchecked = (
                [NormalizedLayer.from_state(pl_module, state) for state in restored.get(key, ())]
                for key in ("layers", "unchecked")
            )
            self._num_epochs = restored["num_epochs"]
            self._num_times = restored["num_times"]
            self._first_norm = restored["first_norm"]
            if self._target == "auto":
                # A state without a target is from a version whose default was `unit`.
                self._target = restored.get("target", "unit")
        self._optimizers = [
            RescaledOptimizer(optimizer, self._layers, self.settings)
            for optimizer in trainer.optimizers
        ]
        for own, saved in zip(self._optimizers, (restored or {}).get("steps", ()), strict=False):
            own.num_steps, own.num_since = saved
        self._start_layers()

    def _add_layers(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        batch: Any,
        batch_idx: int,
        candidates: list[NormalizedLayer] | None = None,
    ) -> None:
        granularity = self.settings.granularity
        layers, self._unchecked = find_layers(
            trainer, pl_module, batch, batch_idx, self.patterns, granularity, candidates
        )
        self._set_targets(layers)
        self._layers.extend(layers)
        norms = (norm for layer in layers for norm in layer.norms)
        has_statistics = any(getattr(norm, "running_var", None) is not None for norm in norms)
        if has_statistics and self.settings.target is not None:
            warn_of_averaging(trainer, self, self.every_n_steps)

    def _start_layers(self) -> None:
        """Validate the weight decay of the trained layers, and record their initial norm."""
        for own in self._optimizers:
            refuse_decay(own.decays(), own.optimizer, self.settings)
        if self._first_norm is None and (found := self._norms_and_rates()):
            self._first_norm, _ = _geometric_means(found)

    def _set_targets(self, layers: Sequence[NormalizedLayer]) -> None:
        target = self._target
        granularity = self.settings.granularity
        if target in (None, "equilibrium") or not layers:
            return
        weights = [layer.weight for layer in layers]
        norms = weight_norms(weights, granularity).detach()
        if target == "auto":
            # A target of zero would erase, at every rescaling, what a zero-initialized layer has learned.
            norms = torch.where(norms > 0, norms, 1.0)
        elif target != "init":
            norms = torch.full_like(norms, 1.0 if target == "unit" else float(target))
        for layer, part in zip(layers, split_norms(norms, weights, granularity), strict=True):
            layer.target = part.reshape(-1).clone()

    def _end_epochs(self, num_epochs: int) -> None:
        every = self.every_n_epochs
        if every is not None and num_epochs // every > self._num_epochs // every:
            self._rescale(self._optimizers)
        self._num_epochs = num_epochs

    def _rescale(self, optimizers: Sequence[RescaledOptimizer]) -> None:
        if self.settings.target is None:
            return
        # Counted: `any` would stop at the first that has layers.
        if sum(own.rescale() for own in optimizers):
            self._num_times += 1
            if self._num_times == 1:
                self._warn_of_eps()

    def _log(self, trainer: Trainer) -> None:
        found = self._norms_and_rates()
        if not found:
            return
        norm, rate = _geometric_means(found)
        values = {f"{KEY}/effective_lr": rate, f"{KEY}/norm": norm}
        if self.log_layers:
            values |= {f"{KEY}/effective_lr/{name}": float(own) for name, (_, own) in found.items()}
        log_metrics(trainer, self._reporter.under_own_keys(trainer, values), num_uncounted=1)

    def _norms_and_rates(self) -> dict[str, tuple[Tensor, Tensor]]:
        found = {name: pair for own in self._optimizers for name, pair in own.rates().items()}
        values = to_host([value for pair in found.values() for value in pair])
        return dict(zip(found, zip(values[::2], values[1::2], strict=True), strict=True))

    def _warn_of_eps(self) -> None:
        """Warn where outputs have become so small that the constant of a normalisation is not."""
        small = [layer.name for layer in self._layers if layer.relative_eps() > LARGE_EPS]
        if not small:
            return
        settings = self.settings
        is_initial = self._target in ("auto", "init")
        remedy = "a larger number" if is_initial else "'init' or a larger number"
        # A fixed norm per filter is a larger norm per layer, but every layer must support it.
        is_fixed = not is_initial and self._target != "equilibrium"
        can_split = all(layer.has_filters for layer in (*self._layers, *self._unchecked))
        if (
            is_fixed
            and can_split
            and settings.granularity == "layer"
            and not settings.lr_compensation
        ):
            remedy += ", or `granularity` to 'filter'"
        warn_at_user_line(
            f"The outputs of {', '.join(small[:3])}{', …' if len(small) > 3 else ''} are so small at this norm "
            f"that `eps` of the normalisation changes them. Set `target` to {remedy}."
        )

    def _release(self) -> None:
        for own in self._optimizers:
            own.release()

    def _describe_start(self, trainer: Trainer) -> MessageLike:
        values = detail(f"; values go to {logger_names(trainer)}") + "."
        num = len(self._layers)
        if not num and self._unchecked:
            return "all normalised layers are frozen; nothing is rescaled until one is unfrozen."
        if not num:
            return "found no layer that is directly followed by a normalisation."
        what = f"{num} layer{'' if num == 1 else 's'}" + detail(
            f" followed by a normalisation ({self._layers[0].name}, …)"
        )
        if self.settings.target is None:
            return "monitors " + what + " without rescaling" + values
        norm = {
            "auto": "its initial value",
            "unit": "1",
            "init": "its initial value",
            "equilibrium": "the equilibrium of weight decay",
        }
        target = norm.get(str(self._target), f"{self._target}")
        count, unit = (
            (self.every_n_epochs, "epoch")
            if self.every_n_steps is None
            else (self.every_n_steps, "step")
        )
        every = f"every {unit}" if count == 1 else f"every {count} {unit}s"
        decay = max((decay for own in self._optimizers for decay in own.decays()), default=0.0)
        said = (
            detail("sets", "resets")
            + " the norm of "
            + what
            + detail(f" to {target}")
            + f" after {every}"
        )
        if decay and self.settings.weight_decay == "off":
            said += f"; their weight decay of {decay:g} is off"
        return said + values


def _geometric_means(pairs: Mapping[str, tuple[Tensor, Tensor]]) -> tuple[float, float]:
    """Average norms and effective learning rates over the layers."""
    norm, rate = torch.stack([torch.stack(pair) for pair in pairs.values()]).log().mean(dim=0).exp()
    return float(norm), float(rate)


def _check_interval(every_n_steps: int | None, every_n_epochs: int | None) -> None:
    expect(
        every_n_steps is None or every_n_epochs is None,
        "every_n_epochs",
        "unset when `every_n_steps` is set",
        every_n_epochs,
        "Choose one interval.",
    )
    for name, every in (("every_n_steps", every_n_steps), ("every_n_epochs", every_n_epochs)):
        if every is not None:
            expect_whole(every, 1, name, "Try 1.")

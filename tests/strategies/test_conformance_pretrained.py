"""Every strategy on Hugging Face models: a frozen base costs nothing, and tied weights count once."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback
from support.frozen_checkpoints import Save
from support.pretrained import CausalLM, collate_tokens, tiny_gpt2, token_sequences
from support.strategy_training import FORK, Run, flat, sgd, spread
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from lightning_sgd import (
    ByzantineMonitor,
    ByzantineStrategy,
    CommunicationMonitor,
    LocalSGDStrategy,
    ResumableDataLoader,
    TailAveraging,
    TrajectoryRegularization,
)

pytestmark = pytest.mark.ranks

BALLAST = 2**18


class Tuner(CausalLM):
    """Has a frozen parameter and a constant buffer of ``size`` elements each beside the model."""

    def __init__(self, size=1, optimizer=sgd, lora_rank=2):
        super().__init__(tiny_gpt2(lora_rank), optimizer)
        self.frozen = torch.nn.Parameter(torch.linspace(0, 1, size), requires_grad=False)
        self.register_buffer("mask", torch.ones(size))

    def validation_step(self, batch, batch_idx):
        pass


class AdapterOnly(Tuner):
    strict_loading = False

    def on_save_checkpoint(self, checkpoint):
        state = checkpoint["state_dict"]
        checkpoint["state_dict"] = {key: state[key] for key in state if "lora_" in key}


class RenamedAdapter(AdapterOnly):
    def on_save_checkpoint(self, checkpoint):
        super().on_save_checkpoint(checkpoint)
        checkpoint["state_dict"] = {f"_{k}": x for k, x in checkpoint["state_dict"].items()}

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"] = {k[1:]: x for k, x in checkpoint["state_dict"].items()}


class CopiedAdapter(AdapterOnly):
    def setup(self, stage):
        self.frozen += self.global_rank  # a base that only the broadcast makes equal

    def on_save_checkpoint(self, checkpoint):
        super().on_save_checkpoint(checkpoint)
        checkpoint["state_dict"] = {k: x.clone() for k, x in checkpoint["state_dict"].items()}


class PeftAdapter(AdapterOnly):
    """Renames and copies, as peft and ``.cpu()`` do on a GPU."""

    def on_save_checkpoint(self, checkpoint):
        from peft import get_peft_model_state_dict

        state = {k.removeprefix("model."): x for k, x in checkpoint["state_dict"].items()}
        adapter = get_peft_model_state_dict(self.model, state, save_embedding_layers=False)
        checkpoint["state_dict"] = {k: x.clone() for k, x in adapter.items()}

    def on_load_checkpoint(self, checkpoint):
        from peft import set_peft_model_state_dict

        set_peft_model_state_dict(self.model, checkpoint["state_dict"])


class Traffic(Callback):
    def on_fit_end(self, trainer, pl_module):
        recorder = trainer.callbacks[0]
        recorder.record["num_bytes"] = trainer.strategy.traffic.num_bytes
        recorder.write(trainer)


class NoLargeCopies(TorchDispatchMode):
    """Fails on an operation that allocates or overwrites a tensor as large as the ballast."""

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **kwargs or {})
        if not func.is_view and func.overloadpacket is not torch.ops.aten.set_:
            assert not (torch.is_tensor(result) and result.nbytes >= 4 * BALLAST), func
        return result


class Watch(Callback):
    """Applies :class:`NoLargeCopies` from set-up to the end, except in the recorder of the test."""

    def setup(self, trainer, pl_module, stage):
        recorder = trainer.callbacks[0]
        recorder.on_train_batch_end = recorder.on_validation_epoch_start = lambda *_: None
        self.mode = NoLargeCopies().__enter__()
        record = recorder.on_fit_end
        recorder.on_fit_end = lambda *args: (self.mode.__exit__(None, None, None), record(*args))


def fit(folder, strategy, module, *callbacks, resume=None):
    """Train for 7 steps, validate after 4, and save ``middle.ckpt`` after 5."""
    return Run(
        folder,
        strategy,
        module,
        data=ResumableDataLoader(token_sequences(), 2, collate_fn=collate_tokens),
        val=DataLoader(token_sequences(2), collate_fn=collate_tokens),
        callbacks=[Save(folder), Traffic(), *callbacks],
        resume=resume,
        max_steps=7,
        val_check_interval=4,
    )


def filtered(params):
    return sgd([param for param in params if param.requires_grad])


def test_frozen_tensors_are_not_sent_copied_or_saved_twice(make, tmp_path):
    least = fit(tmp_path / "least", make(), Tuner(1, filtered))
    usual = fit(tmp_path / "usual", make(), Tuner(BALLAST), Watch())
    assert [r["num_bytes"] for r in usual.ranks] == [r["num_bytes"] for r in least.ranks]
    assert torch.equal(flat(usual.module.model), flat(least.module.model))
    for new, old in zip(usual.module.parameters(), Tuner(BALLAST).parameters(), strict=True):
        assert torch.equal(new, old) != new.requires_grad
    small, large = ((tmp_path / name / "middle.ckpt").stat().st_size for name in ("least", "usual"))
    assert large - small == pytest.approx(2 * 4 * BALLAST, rel=0.002)


def test_callbacks_do_not_copy_frozen_tensors(tmp_path):
    monitors = [
        kind(every_n_steps=2, max_overhead=None)
        for kind in (CommunicationMonitor, ByzantineMonitor)
    ]
    callbacks = [TailAveraging(1), TrajectoryRegularization(inner_steps=3), *monitors]
    fit(tmp_path, ByzantineStrategy(**FORK), Tuner(BALLAST), Watch(), *callbacks)
    states = tree_leaves(torch.load(tmp_path / "middle.ckpt")["callbacks"])
    assert 0 < sum(x.numel() for x in states if torch.is_tensor(x)) < 1000


def test_tied_weights_are_saved_once(make, tmp_path):
    run = fit(tmp_path, make(), Tuner(lora_rank=None))
    assert spread([record["final"] for record in run.ranks]) == 0
    saved = torch.load(tmp_path / "middle.ckpt")
    for part in saved, *saved["lightning_sgd"]["ranks"]:
        state = saved["state_dict"] | part["state_dict"]
        assert state["model.lm_head.weight"].is_set_to(state["model.transformer.wte.weight"])


def assert_resumes_exactly(make, kind, folder):
    run = fit(folder, make(), kind())
    resumed = fit(folder / "resumed", make(), kind(), resume=folder / "middle.ckpt")
    assert spread([record["final"] for record in run.ranks + resumed.ranks]) == 0
    saved = torch.load(folder / "middle.ckpt")
    for part in saved, *saved["lightning_sgd"]["ranks"]:
        assert all("lora_" in key for key in part["state_dict"])


def test_adapter_only_checkpoints_resume_exactly(make, tmp_path):
    assert_resumes_exactly(make, AdapterOnly, tmp_path)


@pytest.mark.parametrize("kind", [RenamedAdapter, CopiedAdapter, PeftAdapter])
def test_the_hook_may_rename_or_copy_the_adapter(tmp_path, kind):
    assert_resumes_exactly(lambda: LocalSGDStrategy(**FORK), kind, tmp_path)


def test_gathering_a_checkpoint_is_not_training_traffic(tmp_path):
    first, second = fit(tmp_path, LocalSGDStrategy(**FORK), Tuner()).ranks
    assert first["num_bytes"] == second["num_bytes"] > 0

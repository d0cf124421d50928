"""Callbacks that call the model themselves, on Hugging Face models."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from support.pretrained import CausalLM, collate_tokens, token_sequences
from support.pretrained_classifiers import NUM_SAMPLES, Classifier
from support.training import trainer

from lightning_sgd import (
    AdversarialTraining,
    LpAttack,
    TailIndexMonitor,
    TangentKernelMonitor,
    TitrationMonitor,
)
from lightning_sgd.callbacks.tangent_kernel_monitor import cost, samples
from lightning_sgd.cli.scan import scan

FULL = {"save_figure": False, "max_overhead": None}


def fit(tmp_path, module, callback):
    running = trainer(tmp_path, max_steps=2, limit_train_batches=2, callbacks=[callback])
    running.fit(module)
    module.eval()
    return {key: value.item() for key, value in running.callback_metrics.items()}


class WithoutForward(Classifier):
    forward = LightningModule.forward

    def training_step(self, batch, batch_idx):
        return self.model(**batch).loss

    validation_step = training_step


@pytest.mark.parametrize("batch_size", [6, 256])
def test_kernel_of_bert_is_that_of_the_trainable_head_under_the_masks(tmp_path, batch_size):
    module = Classifier("bert")
    values = fit(
        tmp_path,
        module,
        TangentKernelMonitor(num_products=8, batch_size=batch_size, every_n_steps=2, **FULL),
    )
    labels = module.fields.pop("labels")
    features = torch.nn.functional.pad(
        module.model.bert(**module.fields).pooler_output, (0, 1), value=1
    )
    head = torch.column_stack(list(module.model.classifier.parameters()))
    # For a linear head the Hessian is the Gauss-Newton matrix.
    hessian = torch.autograd.functional.hessian(
        lambda w: torch.nn.functional.cross_entropy(features @ w.view_as(head).T, labels),
        head.flatten(),
    )
    assert values["tangent_kernel/lambda_max"] == pytest.approx(
        torch.linalg.eigvalsh(hessian)[-1].item(), rel=1e-3
    )


def test_residual_of_a_causal_model_is_that_of_the_next_token(tmp_path):
    module = CausalLM()
    values = fit(
        tmp_path,
        module,
        TangentKernelMonitor(num_products=2, batch_size=16, every_n_steps=2, **FULL),
    )
    batch = collate_tokens(token_sequences())
    following = batch["labels"][:, 1:]
    losses = torch.nn.functional.cross_entropy(
        module(**batch).logits[:, :-1].mT, following, reduction="none"
    )
    assert values["tangent_kernel/residual"] == pytest.approx(
        losses[following >= 0].expm1().mean().item(), rel=1e-4
    )


def test_an_expensive_kernel_uses_fewer_samples_in_smaller_passes(tmp_path, monkeypatch):
    monkeypatch.setattr(cost, "seconds_per_sample", lambda *_: 0.5)
    monkeypatch.setattr(samples, "MAX_PASS_BYTES", 1)
    module, sizes = WithoutForward(), set()
    module.model.classifier.register_forward_hook(
        lambda _, x, logits: sizes.add(len(logits)) if logits.requires_grad else None
    )
    monitor = TangentKernelMonitor(num_products=2, every_n_steps=2, save_figure=False)
    fit(tmp_path, module, monitor)
    assert len(monitor.last.probabilities) == 10  # 60 s / (2 products × 6 passes × 0.5 s)
    assert sizes == {1, module.batch_size}


@pytest.mark.filterwarnings("ignore:Gradient masking")
@pytest.mark.parametrize("objective", ["madry", "trades", "free"])
def test_attack_on_bert_embeddings_matches_fgsm_by_hand(tmp_path, objective):
    module = Classifier("bert")
    fgsm = LpAttack("linf", 0.002, steps=1, bounds=None, random_start=False)
    attack = LpAttack("linf", 0.002, steps=1)
    values = fit(
        tmp_path,
        module,
        AdversarialTraining(attack, objective, ratio=0.5, eval_attack=fgsm, save_figure=False),
    )
    inputs = module.fields.pop("inputs_embeds").requires_grad_()
    (gradient,) = torch.autograd.grad(module(inputs_embeds=inputs, **module.fields).loss, inputs)
    expected = module(inputs_embeds=inputs + 0.002 * gradient.sign(), **module.fields).loss
    assert values["robust/val_loss"] == pytest.approx(expected.item(), rel=1e-4)


def test_each_noisy_copy_keeps_the_mask_of_its_sample(tmp_path):
    module = Classifier("bert")
    monitor = TitrationMonitor([0.0], gamma=0.7, repeats=2, batch_size=6, **FULL)
    fit(tmp_path, module, monitor)
    confident = module(**module.fields).logits.softmax(1).amax(1) > 0.7
    assert 0 < confident.sum() < NUM_SAMPLES
    assert monitor.curve.confident == (confident.float().mean().item(),)
    assert monitor.curve.changed == (0.0,)


@pytest.mark.parametrize(
    "make",
    [
        lambda: TitrationMonitor(logits_fn=CausalLM.forward),
        lambda: AdversarialTraining(LpAttack("linf", 0.1)),
    ],
)
def test_token_ids_are_rejected_before_the_first_step(tmp_path, make):
    class Validated(CausalLM):
        validation_step = CausalLM.training_step

        def val_dataloader(self):
            return torch.utils.data.DataLoader(token_sequences(), 4, collate_fn=collate_tokens)

    running = trainer(tmp_path, max_steps=20, num_sanity_val_steps=0, callbacks=[make()])
    with pytest.raises(ValueError, match="`inputs_embeds`"):
        running.fit(Validated())
    assert running.global_step == 0


class Hooked(Classifier):
    """Its model runs only on batches that passed both hooks, in the stage of their loader."""

    def on_before_batch_transfer(self, batch, dataloader_idx):
        return {**batch, "before": self.trainer.training}

    def on_after_batch_transfer(self, batch, dataloader_idx):
        batch["is_training"] = batch.pop("before")
        return batch

    def forward(self, pixel_values, is_training, labels=None):
        assert is_training == self.training
        return self.model(pixel_values, labels=labels)


@pytest.mark.parametrize(
    "make",
    [lambda: TailIndexMonitor(num_batches=8, **FULL), lambda: TitrationMonitor(repeats=1, **FULL)],
)
def test_extra_batches_pass_both_transfer_hooks(tmp_path, make):
    assert fit(tmp_path, Hooked(), make())


def test_scan_runs_the_hooks_and_reads_model_outputs(tmp_path, capsys):
    module = Hooked()
    module.model.classifier[1].bias.data[2] = 1000
    torch.save(module.state_dict(), tmp_path / "weights.pt")
    (tmp_path / "config.yaml").write_text(f"model:\n  class_path: {__name__}.Hooked\n")
    scan([str(tmp_path / "config.yaml")], str(tmp_path / "weights.pt"))
    assert "100% of its predictions for noise images are class 2" in capsys.readouterr().out


def test_robust_loss_of_a_causal_model_is_that_of_the_next_token(tmp_path):
    class Validated(CausalLM):
        validation_step = CausalLM.training_step

    module, batch = Validated().eval(), dict(collate_tokens(token_sequences()))
    batch["inputs_embeds"] = module.model.get_input_embeddings()(batch.pop("input_ids")).detach()
    running = trainer(tmp_path, callbacks=[AdversarialTraining(LpAttack("linf", 0.0))])
    loader = torch.utils.data.DataLoader([batch], batch_size=None)
    (values,) = running.validate(module, loader, verbose=False)
    assert values["robust/val_loss"] == pytest.approx(module(**batch).loss.item(), rel=1e-5)
    callback = AdversarialTraining(
        LpAttack("linf", 0.0), forward_fn=lambda m, x: m(inputs_embeds=x)
    )
    with pytest.warns(UserWarning, match="does not shift the labels"):
        trainer(tmp_path, callbacks=[callback]).validate(module, loader, verbose=False)

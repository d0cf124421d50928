"""The shortcuts of the distilgpt2 workload, against transformers' whole model at a small width."""

import importlib

import pytest
import torch


@pytest.fixture
def workload(monkeypatch, root, tmp_path):
    transformers = importlib.import_module("transformers")
    monkeypatch.syspath_prepend(str(root))
    module = importlib.import_module("benchmarks.studies.distilgpt2")
    torch.manual_seed(0)
    config = transformers.GPT2Config(n_embd=8, n_layer=6, n_head=2, initializer_range=0.3)
    whole = transformers.GPT2LMHeadModel(config).eval()
    whole.save_pretrained(tmp_path)
    tokens = 7 * torch.randint(50, (40, module.LENGTH + 1))
    monkeypatch.setattr(module, "NAME", str(tmp_path))
    monkeypatch.setattr(module, "CACHE", tmp_path)
    monkeypatch.setattr(module, "sequences", lambda: tokens)
    return module, whole, tokens


def test_the_logits_are_those_of_the_whole_model(workload):
    module, whole, tokens = workload
    model, data = module.UpperBlocks(), module.FrozenFeatures(2)
    [(features, labels)] = data.test_dataloader()
    expected = whole(tokens[[1, 21], :-1]).logits[..., : 7 * 50 : 7]
    torch.testing.assert_close(model(features), expected)
    assert torch.equal(7 * labels, tokens[[1, 21], 1:])
    rows = [*data.train_set.indices, *data.val_set.indices, *data.test_set.indices]
    assert sorted(rows) == list(range(40))
    # DDP would send buffers in every step, which would inflate its bytes.
    assert not list(model.buffers())


def test_the_timed_model_is_whole_and_trains_the_weights_of_the_study(workload):
    module, whole, tokens = workload
    model = module.WholeModel()
    torch.testing.assert_close(model(tokens[:2]), whole(tokens[:2]).logits)
    timed, studied = (
        [param for param in each.parameters() if param.requires_grad]
        for each in (model, module.UpperBlocks())
    )
    torch.testing.assert_close(timed, studied, rtol=0, atol=0)
    assert not list(model.buffers())

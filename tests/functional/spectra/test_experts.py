"""Stacked experts and adapters that do not start at zero, against peft's own updates."""

import pytest
import torch
from lightning.pytorch import LightningModule
from peft import LoraConfig, get_peft_model
from support.processes import run_ranks
from support.training import trainer
from torch import nn

from lightning_sgd import OutsideIntendedUseWarning, RankMonitor, WeightRank
from lightning_sgd._run.finding import full_text
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.weights import inspect
from lightning_sgd.functional.spectra.weight_matrices import find_weight_matrices

RANKS = [1, 2, 3, 4, 5]


class Experts(nn.Module):
    """Expert k has rank k + 1."""

    def __init__(self):
        super().__init__()
        self.up = nn.Parameter(
            torch.stack([torch.randn(24, r) @ torch.randn(r, 16) for r in RANKS])
        )
        self.down = nn.Parameter(torch.randn(5, 16, 12))


def layer():
    torch.manual_seed(0)
    return nn.ModuleDict({"experts": Experts()})


def adapted():
    targets = ["experts.up", "experts.down"]
    config = LoraConfig(r=2, target_modules=[], target_parameters=targets, init_lora_weights=False)
    return get_peft_model(layer(), config)


def rows(capsys, part):
    return [line.split() for line in capsys.readouterr().out.splitlines() if part in line]


@pytest.mark.parametrize("as_module", [True, False])
def test_each_expert_has_its_own_rank(as_module):
    weights = layer() if as_module else layer().state_dict()
    values = WeightRank(measures=["rank"], tol=[1e-4])(weights)
    assert [values[f"rank@0.0001/experts.up.expert{k}"] for k in range(5)] == RANKS


def test_a_convolution_in_an_expert_is_one_matrix():
    values = WeightRank(measures=["stable_rank"])({"experts.0.conv.weight": torch.randn(8, 8, 9)})
    assert list(values) == ["stable_rank", "stable_rank/experts.0.conv.weight"]


def test_each_expert_has_the_update_that_peft_applies():
    model = adapted()
    updates = find_weight_matrices(model, include=["*lora_BA*"], lora_updates=True)
    assert [each.max_rank for each in updates] == [2] * 10
    for update in updates:
        wrapper = model.get_submodule(update.factors.layer)
        expected = wrapper.get_delta_weight("default")[update.block].detach()
        torch.testing.assert_close(update.read(), expected)
        singular_values = torch.linalg.svdvals(update.read_compact())
        torch.testing.assert_close(singular_values, torch.linalg.svdvals(expected)[:2])


def test_inspect_agrees_with_and_without_the_base_weights(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    model = adapted()
    model.save_pretrained(tmp_path)
    torch.save(model.state_dict(), tmp_path / "full.pt")
    inspect(str(tmp_path))
    alone = sorted(row[1:] for row in rows(capsys, "lora_BA"))
    assert [row[1] for row in alone] == ["r=2"] * 10
    inspect(str(tmp_path / "full.pt"))
    found = rows(capsys, ".expert")
    assert sorted(row[1:] for row in found if "lora_BA" in row[0]) == alone
    assert [int(row[2]) for row in found if ".up.expert" in row[0]] == RANKS


@pytest.mark.parametrize(
    ("config", "message"),
    [("{}", "stacked experts skipped: 2"), ("[", "cannot be read"), ("[]", "no JSON object")],
)
def test_inspect_does_not_guess_the_number_of_experts(tmp_path, config, message):
    adapted().save_pretrained(tmp_path)
    (tmp_path / "adapter_config.json").write_text(config)
    with pytest.raises(UsageError, match=message):
        inspect(str(tmp_path))


def read_sharded(rank):
    from torch.distributed.fsdp import fully_shard

    module = layer()
    fully_shard(module["experts"], mesh=torch.distributed.init_device_mesh("cpu", (2,)))
    return torch.stack([each.read() for each in find_weight_matrices(module, include=["*.up.*"])])


@pytest.mark.ranks
def test_sharded_experts_are_read_on_every_rank(tmp_path):
    for found in run_ranks(read_sharded, 2, tmp_path):
        assert torch.equal(found, layer()["experts"].up)


class Tuned(LightningModule):
    def __init__(self, start):
        super().__init__()
        config = LoraConfig(r=4, target_modules=["0"], init_lora_weights=start)
        self.net = get_peft_model(nn.Sequential(nn.Linear(16, 16)), config)

    def training_step(self, batch):
        return self.net(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.filterwarnings("ignore:With init_lora_weights")
@pytest.mark.parametrize("start", [True, "pissa"])
def test_the_finding_says_if_an_adapter_did_not_start_at_zero(tmp_path, start):
    monitor, module = RankMonitor(save_figure=False), Tuned(start)
    run = trainer(tmp_path, callbacks=[monitor])
    run.fit(module, torch.utils.data.DataLoader(torch.randn(16, 16), 4))
    assert ("1 did not start at zero" in full_text(monitor.compute_findings(run, module))) == (
        start == "pissa"
    )


def test_the_metric_and_inspect_warn_of_pissa(tmp_path, capsys):
    model = Tuned("pissa").net
    with pytest.warns(OutsideIntendedUseWarning, match="not that of the change"):
        WeightRank()(model)
    model.save_pretrained(tmp_path)
    inspect(str(tmp_path))
    assert rows(capsys, "init_lora_weights='pissa'")

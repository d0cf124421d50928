"""``lightning-sgd plan``: decisions that were computed by hand, and what a run tells."""

from __future__ import annotations

import json
import re
import runpy

import pytest
import torch
import yaml
from jsonargparse import ArgumentParser
from lightning.pytorch.strategies import Strategy
from support.strategy_training import FORK, Run, sgd
from support.training import Regression

import lightning_sgd
from lightning_sgd.cli.plan_model import METHODS

# A megabyte on links of a megabyte per second: an average of 4 ranks takes 6 messages of 1 ms and 1.5 s, and every step
# 0.1 s of computation for 10 samples on each rank.
SLOW = (
    *("--parameters", "250k", "--ranks", "4", "--bandwidth", "8mbit", "--latency", "1ms"),
    *("--step-time", "100ms", "--batch-size", "10"),
)
# 4 GB on 4 nodes of 8 GPUs, 1 GB/s between nodes and 100 GB/s inside. A float32 round sends 6 GB per node in 6 s, an
# all-gather inside a node takes 35 ms, and ranks may wait 0.1 s per step. 40,000 steps allow a period of 100.
CLUSTER = (
    *("--parameters", "1B", "--ranks", "32", "--gpus-per-node", "8", "--bandwidth", "8gbit"),
    *("--intra-node-bandwidth", "800gbit", "--latency", "1e-15", "--step-time", "900ms"),
    *("--batch-size", "1", "--samples", "1280k"),
)


@pytest.fixture
def planned(command, capsys):
    """What the command decides, as JSON."""

    def run(*words):
        command("plan", *words, "--json")
        return json.loads(capsys.readouterr().out)

    return run


def test_a_slow_link_by_hand(planned):
    found = planned(*SLOW, "--samples", "4M")
    # 1.506 s / H is at most a ninth of 0.1 s from H = 136 on, and 100,000 steps on 4 ranks allow 158.
    assert (found["strategy"], found["period"]) == ("local_sgd", 136)
    assert found["seconds"] == pytest.approx(1e5 * (0.1 + 1.506 / 136))
    assert found["seconds_today"] == pytest.approx(1e5 * 1.606)
    assert yaml.safe_load(found["yaml"]) == {
        "trainer": {
            "strategy": {
                "class_path": "lightning_sgd.LocalSGDStrategy",
                "init_args": {"period": 136},
            }
        }
    }


def test_frozen_parameters_take_memory_but_no_time(planned):
    plain = planned(*SLOW, "--samples", "4M")
    adapted = planned(*SLOW, "--samples", "4M", "--frozen-parameters", "1B")
    # A megabyte each: weights, gradients, two moments, the send buffer, the copy during validation.
    assert plain["memory_bytes_per_rank"] == 5e6
    assert adapted["memory_bytes_per_rank"] == 5e6 + 4e9
    assert adapted["seconds"] == plain["seconds"]


def test_a_short_training_averages_more_often(planned):
    # 1,000 steps on 4 ranks allow 15; a late average needs 1.506 s / H of at most 0.1 s and a ninth more.
    found = planned(*SLOW, "--samples", "40k")
    assert (found["strategy"], found["period"]) == ("overlap_local_sgd", 14)


def test_noisy_gradients_leave_ddp_in_place(planned):
    found = planned(*SLOW, "--samples", "4M", "--bandwidth", "500mbit", "--noise-scale", "4000")
    # An exchange takes 30 ms. Of 1, 2, 4, … batches in a step, 4 take the least time: 0.43 s, and 3.88 times fewer
    # steps. Local SGD would save 2 % of that.
    assert (found["strategy"], found["accumulate_grad_batches"]) == ("ddp", 4)
    assert found["lr_factor"] == pytest.approx((1 + 4000 / 40) / (1 + 4000 / 160))
    assert found["seconds"] == pytest.approx(0.43 * 1e5 / found["lr_factor"])
    trainer = {"accumulate_grad_batches": 4, "strategy": "ddp"}
    assert yaml.safe_load(found["yaml"]) == {"trainer": trainer}


@pytest.mark.parametrize(("num_ranks", "is_measured"), [(4, True), (8, False), (4096, False)])
def test_what_was_not_measured_is_marked(command, planned, capsys, num_ranks, is_measured):
    words = (*SLOW, "--samples", "4M", "--ranks", num_ranks)
    assert planned(*words)["is_measured"] == is_measured
    command("plan", *words)
    assert ("cost model, not measured" in " ".join(capsys.readouterr().out.split())) != is_measured


def test_a_run_tells_all_but_the_samples(planned, tmp_path):
    run = tmp_path / "run"
    run.mkdir()
    # The same ranks with 2 batches in a step and an average every other step.
    logged = {
        "comm/bytes_per_step": 750_000,
        "comm/messages_per_step": 3,
        "comm/blocked_seconds_per_step": 0.753,
        "comm/blocked_share": 0.753 / 0.953,
        "comm/peak_bytes": 1_500_000,
        "critical_batch_size/noise_scale": 640,
    }
    plugins = "CommunicationMonitor", "LocalSGDStrategy", "CriticalBatchSizeMonitor"
    assert set(logged) <= {
        key for name in plugins for key in getattr(lightning_sgd, name).metric_keys
    }
    rows = [["step", *logged], ["9", *logged.values()]]
    (run / "metrics.csv").write_text("\n".join(",".join(map(str, row)) for row in rows))
    (run / "findings.json").write_text(
        '{"run": {"ranks": 4, "device": "cpu", "frozen_parameters": 7}}'
    )
    (run / "config.yaml").write_text(
        "trainer: {accumulate_grad_batches: 2}\ndata: {init_args: {batch_size: 10}}"
    )
    more = planned(run, "--samples", "4M", "--ranks", "16")
    batch = 16 * more["accumulate_grad_batches"] * 10
    assert more["lr_factor"] == pytest.approx((1 + 640 / 80) / (1 + 640 / batch)), "from the run's"
    given = planned(run, "--samples", "4M", "--latency", "1ms")["given"]
    measured = {name: given.pop(name) for name in ("step_time", "bandwidth", "parameters")}
    assert measured == pytest.approx({"step_time": 0.1, "bandwidth": 8e6, "parameters": 250_000})
    known = {"ranks": 4, "accumulated": 2, "batch_size": 10, "noise_scale": 640, "backend": "gloo"}
    known |= {"gpus_per_node": 1, "gpu_memory": None, "intra_node_bandwidth": 2e11}
    known |= {"compression": "auto"}
    assert given == {"samples": 4_000_000, "latency": 0.001, "frozen_parameters": 7, **known}
    assert planned(run, "--samples", "4M", "--ranks", "64")["given"]["ranks"] == 64
    logged |= {"critical_batch_size/low": 200, "critical_batch_size/high": "inf"}
    rows = [["step", *logged], ["9", *logged.values()]]
    (run / "metrics.csv").write_text("\n".join(",".join(map(str, row)) for row in rows))
    assert planned(run, "--samples", "4M")["given"]["noise_scale"] == 200, "only a lower bound"


def test_the_ranks_of_one_elastic_replica_are_not_taken_for_the_cluster(command, tmp_path, capsys):
    (tmp_path / "metrics.csv").write_text("step,elastic/replicas\n9,3\n")
    (tmp_path / "findings.json").write_text('{"run": {"ranks": 2, "device": "cpu"}}')
    with pytest.raises(SystemExit):
        command("plan", tmp_path, "--samples", "4M")
    assert "--ranks" in capsys.readouterr().err


def test_a_node_is_a_replica(planned):
    found = planned(*CLUSTER)
    assert found["seconds"] == pytest.approx(40_000 * (0.9 + 0.07 + 6.035 / 61))
    assert found["memory_bytes_per_rank"] == 4e9 * (5 + 1 + 1 / 8)  # a round joins slices
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(6e9 / 61)
    trainer = yaml.safe_load(found["yaml"])["trainer"]
    assert (trainer["num_nodes"], trainer["devices"]) == (4, 8)
    settings = {"period": 61, "ranks_per_replica": "node", "save_distributed_checkpoint": True}
    assert trainer["strategy"]["init_args"] == settings
    assert not planned(*CLUSTER, "--parameters", "25M")["save_distributed_checkpoint"], "9.7 GB"


@pytest.mark.parametrize(
    ("longest", "strategy", "compression", "period", "copies"),
    [
        # A round takes 3.035 s with bf16, 1.558 s with int8 and 0.808 s with int4. Overlap hides 0.9 s per step.
        (31, "local_sgd", "bf16", 31, 7),
        (30, "local_sgd", "int8", 16, 7),
        (15, "local_sgd", "int4", 9, 7),
        (3, "overlap_local_sgd", "int8", 2, 8),
    ],
)
def test_the_most_exact_format_within_the_limit_wins(
    planned, longest, strategy, compression, period, copies
):
    found = planned(*CLUSTER, "--samples", 32 * 4 * longest**2)
    choice = found["strategy"], found["compression"], found["period"]
    assert choice == (strategy, compression, period)
    assert found["memory_bytes_per_rank"] == 4e9 * (copies + 2 / 8 + 1 / 32)


def test_compression_can_be_forced_or_forbidden(planned):
    found = planned(*CLUSTER, "--compression", "int4")
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(1.5 * 515_625_000 / 9)
    found = planned(*CLUSTER, "--samples", "115200", "--compression", "none")
    assert (found["strategy"], found["compression"]) == ("overlap_local_sgd", None)


@pytest.mark.parametrize(
    ("words", "strategy", "is_sharded", "memory"),
    [
        ("--gpu-memory 33GB", "local_sgd", False, 24.5e9),
        ("--gpu-memory 31GB", "local_sgd", True, 2.5e9),
        ("--gpu-memory 31GB --compression int4", "local_sgd", True, 3e9 + 0.5e9 + 0.125e9),
        ("--gpu-memory 3GB", "fsdp2", True, 0.5e9),
        ("--gpu-memory 31GB --ranks 8", "ddp", False, 20e9),
        ("--gpu-memory 24GB --ranks 8", "fsdp2", True, 2e9),
    ],
)
def test_what_does_not_fit_is_sharded(planned, words, strategy, is_sharded, memory):
    found = planned(*CLUSTER, *words.split())
    assert (found["strategy"], found["fsdp2"]) == (strategy, is_sharded)
    assert (found["memory_bytes_per_rank"], found["fits_in_memory"]) == (memory, True)


def test_a_replica_must_have_the_memory_to_save(planned):
    # Training takes 5 MB of the usable 75%, and saving 7 MB of all.
    strategies = [
        planned(*SLOW, "--samples", "4M", "--gpu-memory", size)["strategy"]
        for size in ("7MB", "6.9MB")
    ]
    assert strategies == ["local_sgd", "ddp"]


def test_an_unknown_format_is_rejected(command, capsys):
    with pytest.raises(SystemExit, match="2"):
        command("plan", *CLUSTER, "--compression", "int3")
    assert "auto, none, bf16, int8, int4, int2, int1, got 'int3'" in " ".join(
        capsys.readouterr().err.split()
    )


def test_a_model_that_fits_nowhere_warns(command, planned, capsys):
    found = planned(*CLUSTER, "--gpu-memory", "600MB")
    assert found["traffic_bytes_per_node_and_step"] == 3 * 31 / 32 * 4e9
    assert found["seconds"] == pytest.approx(40_000 * 3 * 31 / 32 * 4)
    command("plan", *CLUSTER, "--gpu-memory", "600MB")
    assert "Warning: even sharded" in capsys.readouterr().out


@pytest.mark.parametrize(
    "words", ["--compression int4", "--samples 1k", "--gpu-memory 3GB", "--parameters 1M"]
)
def test_the_yaml_builds_its_strategy(planned, words):
    strategy = yaml.safe_load(planned(*CLUSTER, *words.split())["yaml"])["trainer"]["strategy"]
    parser = ArgumentParser(exit_on_error=False)
    parser.add_argument("--strategy", type=Strategy | str)
    made = parser.instantiate(parser.parse_object({"strategy": strategy})).strategy
    assert made == "ddp" or isinstance(made, Strategy)


@pytest.mark.ranks
def test_the_traffic_is_what_the_strategy_counts(planned, tmp_path):
    module = Regression(sgd)
    # 4,096 parameters fill whole blocks on every rank, so that nothing is padded.
    module.net = torch.nn.Sequential(torch.nn.Linear(4, 819, bias=False), torch.nn.Linear(819, 1))
    strategy = lightning_sgd.LocalSGDStrategy(2, ranks_per_replica=2, compression="int4", **FORK)
    run = Run(tmp_path, strategy, module, ranks=4, max_steps=4, log_every_n_steps=2)
    counted = sum(record["metrics"][-1]["comm/bytes_per_step"] for record in run.ranks[:2])
    words = "--parameters 4096 --ranks 4 --gpus-per-node 2 --bandwidth 1mbit --compression int4"
    found = planned(*CLUSTER, *words.split(), "--step-time", "100ms")
    assert found["period"] == 2
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(counted, rel=0.02)


def test_the_counters_of_a_compressed_run_are_not_taken_for_the_model(complaint, tmp_path):
    (tmp_path / "metrics.csv").write_text("step,comm/peak_bytes\n9,1000")
    (tmp_path / "findings.json").write_text('{"run": {"ranks": 4}}')
    (tmp_path / "config.yaml").write_text("trainer: {strategy: {init_args: {compression: int4}}}")
    assert "missing options: --parameters," in complaint("plan", tmp_path, "--samples", "1M")
    (tmp_path / "metrics.csv").write_text("step,comm/peak_bytes,comm/lr_factor\n9,1000,1")
    (tmp_path / "config.yaml").write_text("trainer: {strategy: local_sgd_int2}")
    assert "missing options: --parameters," in complaint("plan", tmp_path, "--samples", "1M")


def test_the_table_of_clusters_is_up_to_date(root):
    page = runpy.run_path(str(root / "benchmarks/plan_clusters.py"))["page"]()
    assert page == (root / "docs/results/plan_clusters.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", METHODS)
def test_the_settings_are_those_of_the_class(name):
    if name != "ddp":
        settings = yaml.safe_load(f"{{{METHODS[name].settings.format(7)}}}")
        assert getattr(lightning_sgd, METHODS[name].name)(**settings).period == 7


def test_the_page_shows_what_the_command_prints(command, capsys, monkeypatch, root):
    monkeypatch.setenv("COLUMNS", "80")
    page = (root / "docs/plan.md").read_text()
    words, shown = re.search(
        r"\$ lightning-sgd plan (--samples[^$]*?)\n(Setting[^`]*)```", page
    ).groups()
    command("plan", *words.replace("\\", "").split())
    printed = capsys.readouterr().out
    assert [line.rstrip() for line in printed.splitlines()] == shown.splitlines()


def test_the_table_fits_into_a_narrow_terminal(command, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "40")
    command("plan", *SLOW, "--samples", "4M")
    table, lines = capsys.readouterr().out.split("\n\n")
    assert max(map(len, table.splitlines())) <= 40
    assert "…" not in table
    assert yaml.safe_load(lines)["trainer"]["strategy"]["init_args"] == {"period": 136}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (
            "--ranks 4 --samples 1k",
            "missing options: --parameters, --bandwidth, --step-time, --batch-size",
        ),
        ("--ranks 1", "--ranks: expected an integer of at least 2, alone or with k, m, b, t"),
        (
            "--bandwidth 10ms",
            "expected a positive number, alone or with kbit, mbit, gbit, got '10ms'",
        ),
        ("--step-time 0", "expected a positive number, alone or with s, ms, us, got '0'"),
        (" ".join(CLUSTER) + " --ranks 12", "--gpus-per-node to divide the 12 ranks, got 8"),
        ("nowhere", "run folder 'nowhere' does not exist"),
    ],
)
def test_what_is_missing_or_wrong_is_named(complaint, words, said):
    assert said in complaint("plan", *words.split())

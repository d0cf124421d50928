"""``lightning-sgd plan``: decisions that were computed by hand, and what a run tells."""

from __future__ import annotations

import json
import re
import runpy
from collections import Counter
from functools import partial

import pytest
import torch
import yaml
from jsonargparse import ArgumentParser
from lightning.pytorch.strategies import Strategy
from support.strategy_training import FORK, Run
from support.training import Regression

import lightning_sgd
from lightning_sgd._planning import round_costs
from lightning_sgd._planning.plans import Training, choose_plan, measured_inputs, with_rounds
from lightning_sgd._run.finding import full_text
from lightning_sgd._run.message import closing_lines
from lightning_sgd.callbacks.communication_monitor.advice import _after_ddp
from lightning_sgd.cli.plan_text import to_yaml
from lightning_sgd.strategies._core.payload import Payload
from lightning_sgd.strategies._core.step_clock import StepTimes

# A megabyte on links of a megabyte per second: an average of 4 ranks takes 6 messages of 1 ms and 1.5 s, and every step
# 0.1 s of computation for 10 samples on each rank.
SLOW = (
    *("--parameters", "250k", "--ranks", "4", "--bandwidth", "8mbit", "--latency", "1ms"),
    *("--step-time", "100ms", "--batch-size", "10"),
)
# 4 GB on 4 nodes of 8 GPUs, 1 GB/s between nodes and 100 GB/s inside. A float32 round sends 6 GB per node in 6 s, an
# all-gather inside a node takes 35 ms, and there are 40,000 steps.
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


def arguments_of(found):
    return yaml.safe_load(found["yaml"])["trainer"]["strategy"]["init_args"]


@pytest.mark.parametrize(("backend", "hops"), [("gloo", 2), ("nccl", 5)])
@pytest.mark.parametrize(
    ("device", "encoding"), [("cpu", 46.4e6 / 11e9), ("gpu", 1308 / 4000 * 8e-6 + 46.4e6 / 1.5e12)]
)
def test_a_slow_link_by_hand(planned, root, backend, hops, device, encoding):
    words = "--samples", "4M", "--bandwidth", "80mbit", "--backend", backend, "--device", device
    found = planned(*SLOW, *words)
    # 66 bytes per block of 256, of which a rank sends 1.5 times as many, at 10 MB/s.
    wire = hops * 1e-3 + 1.5 * 64_453 / 1e7
    assert found["seconds"] == pytest.approx(1e5 * (0.1 + (wire + 0.005 + encoding) / 4))
    assert found["seconds_today"] == pytest.approx(1e5 * (0.256 if backend == "gloo" else 0.254))
    assert (found["loss_gap"], found["warnings"]) == (0.015, [])
    assert arguments_of(found) == {"period": 4, "compression": "int2"}
    # The first two pages leave out the period, so it must be the default on these four ranks.
    assert round_costs.advised_periods(4)[0] == 4
    for page, expected in (
        ("README.md", {"compression": "int2"}),
        ("docs/methods/local_sgd.md", {"compression": "int2"}),
        ("docs/slow_network.md", arguments_of(found)),
    ):
        shown = re.findall(r"init_args: (\{.*?\})", (root / page).read_text(encoding="utf-8"))
        assert expected in map(yaml.safe_load, shown), page


@pytest.mark.parametrize(
    ("bandwidth", "choice", "loss_gap", "still_waits"),
    [
        # DDP waits 18 ms, which does not make up for 15% more steps and the margin of a tenth.
        ("1gbit", ("ddp", None, 1), 0.0, False),
        ("80mbit", ("local_sgd", "int2", 4), 0.015, False),
        # At period 4, int2 takes 24 ms, 193 ms and 1.9 s per step on these links. Overlap hides 100 ms.
        ("8mbit", ("overlap_local_sgd", "int2", 4), 0.015, False),
        ("1mbit", ("overlap_local_sgd", "int1", 4), 0.015, False),
        # Overlap would save a sixth of the step, and need a third more steps.
        ("100kbit", ("local_sgd", "int1", 8), 0.040, True),
    ],
)
def test_fewer_bits_come_before_a_longer_period(planned, bandwidth, choice, loss_gap, still_waits):
    found = planned(*SLOW, "--samples", "4M", "--bandwidth", bandwidth)
    assert (found["strategy"], found["compression"], found["period"]) == choice
    assert found["loss_gap"] == loss_gap
    assert ("was not measured beyond" in "".join(found["warnings"])) == still_waits
    if choice[0] == "overlap_local_sgd":
        assert arguments_of(found) == {"period": 4, "compression": choice[1], "fragments": 4}


@pytest.mark.parametrize("replicas", [2, 3, 5, 6, 8, 10, 16, 17, 64])
@pytest.mark.parametrize("compression", ["auto", "none"])
def test_no_link_is_slow_enough_to_break_the_rule_of_the_card(planned, replicas, compression):
    words = "--bandwidth", "10kbit", "--ranks", replicas, "--compression", compression
    found = planned(*SLOW, "--samples", "4M", *words)
    assert found["period"] == 1 or found["period"] * max(replicas, 4) <= 32
    is_beyond = replicas > 16 and found["strategy"] != "ddp"
    assert ("up to 16 replicas" in "".join(found["warnings"])) == is_beyond


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_a_wait_that_is_shorter_than_any_round_is_not_overlapped(planned, device):
    words = "--parameters 27 --ranks 2 --bandwidth 1gbit --latency 700us --step-time 3.3ms"
    assert (
        planned(*SLOW, "--samples", "1k", *words.split(), "--device", device)["strategy"] == "ddp"
    )


def mean_gaps(root, study):
    runs = json.loads((root / f"docs/results/study_{study}.json").read_text())["runs"]
    total = Counter()
    for run in runs:
        total[run["method"]] += run["test"]
    pairs = {(run["method"], run["control"]) for run in runs if run["control"]}
    return {name: round(total[name] / total[control] - 1, 3) for name, control in pairs}


@pytest.mark.parametrize(
    ("compression", "setting", "num_models"),
    [(None, "local_sgd", 5), ("int2", "local_sgd_int2", 6), ("int1", "int1", 5)],
)
def test_the_quoted_range_is_that_of_all_models(root, compression, setting, num_models):
    gaps = [
        gap
        for study in ("text_strategies", "other_models")
        for name, gap in mean_gaps(root, study).items()
        if name.split("; ")[-1] == setting and "8 ranks" not in name
    ]
    assert len(gaps) == num_models
    assert round_costs.LOSS_RANGES[compression] == (min(gaps), max(gaps))


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ((16, 2, "int1", False), (4, 8, "int2", False)),
        ((4, 4, "int2", True), (4, 4, "int2", False)),
        ((16, 2, "int1", True), (4, 8, "int1", True)),
    ],
)
def test_a_lucky_seed_makes_neither_one_bit_nor_overlap_free(setting, expected):
    assert round_costs.nearest_measured(round_costs.Setting(*setting)) == expected


def test_an_unmeasured_format_is_told_whose_range_it_gets(command, capsys):
    command("plan", *SLOW, "--samples", "4M", "--compression", "int4")
    printed = " ".join(capsys.readouterr().out.split())
    assert "-3.4% to +2.1% (4 replicas, period 4, uncompressed, no overlap)" in printed


def test_the_tables_of_the_planner_are_the_measured_ones(root):
    results = root / "docs/results"
    ddp, *runs = json.loads((results / "study_replicas.json").read_text())["runs"]
    gaps = {(4, 4, "int2", False): mean_gaps(root, "text_strategies")["local_sgd_int2"]}
    for run in runs:
        name = run["method"]
        replicas, period = map(int, re.findall(r"\b\d+", name))
        setting = replicas, period, "int1" if "int1" in name else "int2", "overlap" in name
        gaps[setting] = round(run["test"] / ddp["test"] - 1, 3)
    assert gaps == round_costs.LOSS_GAPS
    longer = re.search(r"DDP \| (\S+)", (results / "study_text_strategies.md").read_text("utf-8"))
    assert (ddp["test"] / float(longer[1])) ** round_costs.STEPS_EXPONENT == pytest.approx(2, 0.01)
    row = r"\| (?:`local_sgd_?|Local SGD, `)(int\d)?` \| (\d+) \| (\S+)"
    rows = re.findall(row, (results / "strategy_kernels.md").read_text("utf-8"))
    period = 4  # the default on the benchmark's two ranks
    counted = {name or None: (period * int(x), period * float(y)) for name, x, y in rows}
    assert counted == round_costs.KERNELS


def write_run(folder, source="monitor", **changes):
    """The link and model of SLOW on two nodes of two ranks."""
    run = {"parameters": 250_000, "ranks": 4, "nodes": 2, "step_time": 0.1, "batch_size": 10}
    run |= {"batches": 200, "bandwidth" if source == "monitor" else "min_bandwidth": 8e6} | changes
    facts = {"device": "cuda:0"} | {f"{source}/{key}": value for key, value in run.items()}
    (folder / "findings.json").write_text(json.dumps({"run": facts}))
    return folder


def test_a_hook_that_makes_ddp_fast_counts_only_for_the_measured_cluster(planned, tmp_path):
    assert arguments_of(planned(write_run(tmp_path)))["ranks_per_replica"] == "node"
    found = planned(write_run(tmp_path, ddp_waiting=0.01))
    assert (found["strategy"], found["seconds"]) == ("ddp", pytest.approx(50 * 0.11))
    assert planned(tmp_path, "--samples", "1M", "--ranks", "4")["strategy"] == "ddp"
    assert planned(tmp_path, "--ranks", "8")["strategy"] != "ddp"


def test_a_plan_keeps_the_precision_and_the_sharding_of_a_run(planned, tmp_path):
    found = planned(write_run(tmp_path, element_size=2))
    assert found["step_seconds_today"] == pytest.approx(0.1 + 0.75, abs=1e-3)
    assert planned(write_run(tmp_path, needs_sharding=1))["fsdp2"]


def test_a_doubtful_bandwidth_warns(planned, tmp_path):
    assert "lower bound" in planned(write_run(tmp_path, "strategy"))["warnings"][0]
    assert not planned(tmp_path, "--bandwidth", "8mbit")["warnings"]
    assert not planned(write_run(tmp_path, nodes=1))["warnings"]
    assert "inside one node" in planned(tmp_path, "--ranks", "8")["warnings"][0]


@pytest.mark.parametrize("value", ["x", -1, 0, "nan", 1e300, 1e-300, None, [1]])
@pytest.mark.parametrize("name", ["parameters", "ranks", "step_time", "bandwidth"])
def test_a_malformed_measurement_is_asked_for(complaint, tmp_path, name, value):
    said = complaint("plan", write_run(tmp_path, **{name: value}))
    assert f"missing options: --{name.replace('_', '-')};" in said


def test_frozen_parameters_take_memory_but_no_time(planned):
    plain = planned(*SLOW, "--samples", "4M")
    adapted = planned(*SLOW, "--samples", "4M", "--frozen-parameters", "1B")
    # A megabyte each: weights, gradients, two moments, three copies for overlap, and 1¼ of error feedback.
    assert plain["memory_bytes_per_rank"] == 8.25e6
    assert adapted["memory_bytes_per_rank"] == 8.25e6 + 4e9
    assert adapted["seconds"] == plain["seconds"]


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
    words = (*SLOW, "--samples", "4M", "--ranks", num_ranks, "--compression", "none")
    assert not planned(*words)["is_measured"], "the lab has no GPU"
    words += ("--device", "cpu")
    assert planned(*words)["is_measured"] == is_measured
    command("plan", *words)
    assert ("cost model, not measured" in " ".join(capsys.readouterr().out.split())) != is_measured


def test_a_run_of_an_earlier_release_tells_all_but_the_samples(planned, tmp_path):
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
    known |= {"compression": "auto", "device": "cpu", "element_size": 4}
    known |= {"needs_sharding": False, "ddp_waiting": None}
    known |= dict.fromkeys(Payload(torch.nn.Module()).describe(1), 0)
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
    found = planned(*CLUSTER, "--bandwidth", "16gbit")
    sent, encoding = 1.5e9 * 66 / 256, 0.005 + 1308 * 8e-6 + 46.4 * 4e9 / 1.5e12
    step = 0.9 + 0.07 + (sent / 2e9 + 0.035 + encoding) / 4
    assert found["seconds"] == pytest.approx(40_000 * step)
    # A round joins slices, and keeps error feedback for them.
    assert found["memory_bytes_per_rank"] == 4e9 * (7 + 2 / 8 + 1 / 32)
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(sent / 4)
    trainer = yaml.safe_load(found["yaml"])["trainer"]
    assert (trainer["num_nodes"], trainer["devices"]) == (4, 8)
    settings = {"period": 4, "compression": "int2"}
    settings |= {"ranks_per_replica": "node", "save_distributed_checkpoint": True}
    assert arguments_of(found) == settings
    small = planned(*CLUSTER, "--parameters", "25M", "--bandwidth", "1gbit")
    assert (small["strategy"], small["save_distributed_checkpoint"]) == ("local_sgd", False), (
        "9.7 GB"
    )


def test_compression_can_be_forced_or_forbidden(planned):
    found = planned(*CLUSTER, "--compression", "int4")
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(1.5 * 515_625_000 / 4)
    found = planned(*CLUSTER, "--compression", "none")
    assert (found["strategy"], found["compression"]) == ("overlap_local_sgd", None)


@pytest.mark.parametrize(
    ("words", "strategy", "is_sharded", "memory"),
    [
        ("--gpu-memory 39GB", "local_sgd", False, 28.5e9 + 0.5e9 + 0.125e9),
        ("--gpu-memory 38GB", "local_sgd", True, 3e9 + 0.5e9 + 0.125e9),
        ("--gpu-memory 4GB --bandwidth 8gbit", "local_sgd", True, 2.5e9),  # uncompressed
        ("--gpu-memory 31GB --compression int4", "local_sgd", True, 3e9 + 0.5e9 + 0.125e9),
        ("--gpu-memory 3GB", "fsdp2", True, 0.5e9),
        ("--gpu-memory 31GB --ranks 8", "ddp", False, 20e9),
        ("--gpu-memory 24GB --ranks 8", "fsdp2", True, 2e9),
    ],
)
def test_what_does_not_fit_is_sharded(planned, words, strategy, is_sharded, memory):
    found = planned(*CLUSTER, "--bandwidth", "40gbit", *words.split())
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
    "words", ["--compression int4", "--ranks 512", "--gpu-memory 3GB", "--parameters 1M"]
)
def test_the_yaml_builds_its_strategy(planned, words):
    strategy = yaml.safe_load(planned(*CLUSTER, *words.split())["yaml"])["trainer"]["strategy"]
    parser = ArgumentParser(exit_on_error=False)
    parser.add_argument("--strategy", type=Strategy | str)
    made = parser.instantiate(parser.parse_object({"strategy": strategy})).strategy
    assert made == "ddp" or isinstance(made, Strategy)


@pytest.mark.ranks
def test_the_traffic_is_what_the_strategy_counts(planned, tmp_path):
    module = Regression(partial(torch.optim.SGD, lr=1e-3))
    # 5,120 parameters fill whole blocks on every rank, so that nothing is padded.
    module.net = torch.nn.Sequential(
        torch.nn.Linear(4, 1024, bias=False), torch.nn.Linear(1024, 1, bias=False)
    )
    strategy = lightning_sgd.LocalSGDStrategy(4, ranks_per_replica=2, compression="int4", **FORK)
    run = Run(tmp_path, strategy, module, ranks=4, max_steps=8, log_every_n_steps=4)
    counted = sum(record["metrics"][-1]["comm/bytes_per_step"] for record in run.ranks[:2])
    words = "--parameters 5120 --ranks 4 --gpus-per-node 2 --bandwidth 1mbit --compression int4"
    found = planned(*CLUSTER, *words.split(), "--step-time", "100ms")
    assert found["period"] == 4
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(counted, rel=0.02)


def test_the_counters_of_a_compressed_run_are_not_taken_for_the_model(complaint, tmp_path):
    (tmp_path / "metrics.csv").write_text("step,comm/peak_bytes\n9,1000")
    (tmp_path / "findings.json").write_text('{"run": {"ranks": 4}}')
    (tmp_path / "config.yaml").write_text("trainer: {strategy: {init_args: {compression: int4}}}")
    assert "missing options: --parameters," in complaint("plan", tmp_path, "--samples", "1M")
    (tmp_path / "metrics.csv").write_text("step,comm/peak_bytes,comm/lr_factor\n9,1000,1")
    (tmp_path / "config.yaml").write_text("trainer: {strategy: local_sgd_int2}")
    assert "missing options: --parameters," in complaint("plan", tmp_path, "--samples", "1M")


def test_the_table_of_clusters_is_up_to_date(root, monkeypatch):
    monkeypatch.syspath_prepend(root)
    page = runpy.run_path(str(root / "benchmarks/plan_clusters.py"))["page"]()
    assert page == (root / "docs/results/plan_clusters.md").read_text(encoding="utf-8")


def test_the_page_shows_what_the_command_prints(command, capsys, monkeypatch, root):
    monkeypatch.setenv("COLUMNS", "80")
    page = (root / "docs/slow_network.md").read_text()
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
    assert yaml.safe_load(lines)["trainer"]["strategy"]["init_args"]["period"] == 4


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


def plans_of(**measured):
    """Of 1,024,000 bytes, or 66,000 in int2, on two nodes with 1 MB/s."""
    run = {"parameters": 256_000, "ranks": 2, "nodes": 2, "bandwidth": 8e6, "step_time": 0.1}
    inputs = measured_inputs(run | {"latency": 1e-11} | measured)
    return choose_plan(Training(samples=1, batch_size=1, **inputs), 2)


def test_buffers_and_sparse_gradients_by_hand():
    ddp = plans_of(buffer_bytes=700_000, changing_bytes=640_000, statistics_bytes=500)[1]
    assert (ddp.step, ddp.traffic) == pytest.approx((0.1 + 1.024 + 0.7, 1_024_000 + 350_000))
    for compression, weights, buffers in ("int2", 66_000, 65_000), (None, 1_024_000, 641_000):
        plan = with_rounds(ddp, "local_sgd", 4, compression)
        assert plan.choice.waiting == pytest.approx((weights + buffers) / 4e6)
        assert plan.traffic == (weights + buffers / 2) / 4
    assert with_rounds(ddp, "overlap_local_sgd", 4, "int2").traffic == 66_000 / 4
    plan, ddp = plans_of(ranks=4, nodes=4, sparse_parameters=255_000, sparse_bytes=2000)
    assert plan is ddp
    assert ddp.step == pytest.approx(0.1 + (1.5 * 4000 + 3 * 2000) / 1e6)


@pytest.mark.parametrize(
    ("measured", "said"),
    [
        ({"changing_bytes": 9}, "buffers: local"),
        ({"buffer_bytes": 9, "statistics_bytes": 9}, "^(?!.*buffers).*strategy:"),
        ({"buffer_bytes": 2e6}, "broadcast_buffers=False"),
        ({"sparse_parameters": 9, "ranks": 4}, "Keep DDP: .* sparse gradients"),
    ],
)
def test_the_advice_follows_the_buffers_and_gradients(measured, said):
    plan, ddp = plans_of(**measured)
    finding = _after_ddp(plan, StepTimes(ddp.step, ddp.choice.waiting, 0.1, 0))
    assert re.search(said, full_text([finding]))


@pytest.mark.parametrize(
    ("measured", "other_wait", "severity", "code"),
    [
        ({}, 0.0, "info", "faster_strategy"),
        ({"buffer_bytes": 2e6}, 0.0, "info", "buffer_broadcast"),
        ({"sparse_parameters": 9, "ranks": 4}, 0.0, "info", "sparse_gradients"),
        ({"bandwidth": 1e11}, 0.2, "info", "unexplained_wait"),
        ({"bandwidth": 1e11}, 0.0, "ok", "ddp_is_fine"),
    ],
)
def test_each_advice_has_its_code(measured, other_wait, severity, code):
    plan, ddp = plans_of(**measured)
    times = StepTimes(ddp.step + other_wait, ddp.choice.waiting + other_wait, 0.1, 0)
    finding = _after_ddp(plan, times)
    assert (finding.severity, finding.code) == (severity, code)
    assert finding.values["waiting_seconds"] == times.waiting


@pytest.mark.parametrize(
    ("nodes", "rounds", "said"),
    [
        (4, ("local_sgd", 4, "int2"), "-3.1% to +1.8% in our runs"),
        (2, ("local_sgd", 4, None), "-3.4% to +2.1% in our runs"),
        (2, ("local_sgd", 8, "int1"), "+2.9% or higher"),
        (8, ("local_sgd", 2, "int2"), "+1.8% or higher"),
        (2, ("overlap_local_sgd", 4, "int2"), "+1.8% or higher"),
        (17, ("local_sgd", 1, "int2"), "(loss unknown at this scale"),
    ],
)
def test_the_advice_says_for_what_its_range_of_losses_holds(nodes, rounds, said):
    plan = with_rounds(plans_of(ranks=nodes, nodes=nodes)[1], *rounds)
    times = StepTimes(9.876, 9, 0.1, 0)
    _, finding, _ = closing_lines("CommunicationMonitor", [_after_ddp(plan, times)])
    assert finding.endswith(f"{said}), try:")


@pytest.mark.parametrize("layer", [torch.nn.SyncBatchNorm, torch.nn.BatchNorm1d])
def test_the_advice_removes_sync_batchnorm(layer):
    plan, ddp = plans_of(**Payload(layer(3)).describe(1))
    is_synced = layer is torch.nn.SyncBatchNorm
    assert (
        "remove `sync_batchnorm`" in _after_ddp(plan, StepTimes(1, 0.9, 0.1, 0)).action
    ) == is_synced
    assert ("sync_batchnorm: false" in to_yaml(plan, ddp)) == is_synced

"""A job with loader workers is preempted under a real launcher, saves the state of all ranks, and resumes bitwise."""

from __future__ import annotations

import json
import os
import signal
import sys
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from datetime import timedelta
from itertools import combinations, product
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.plugins.environments import SLURMEnvironment
from support import preempted_job
from support.markers import in_full_matrix
from support.once import once
from support.preempted_job import BATCHES, EPOCHS, Job, signal_group, train
from support.rank_processes import reserved_port, run_as_torchrun
from support.settings import SETTINGS
from support.waiting import HANG_SECONDS, PROCESS_SECONDS, is_running, short_timeout, wait_until
from support.warm_python import start

from lightning_sgd.catalogue import plugins
from lightning_sgd.strategies._checkpoints.contents import KEY

pytestmark = [
    pytest.mark.drill,
    pytest.mark.ranks,
    pytest.mark.skipif(sys.platform != "linux", reason="workers are shielded only on Linux"),
]

INT4 = {"period": 4, "compression": "int4"}
ARGUMENTS = {plugin.name: SETTINGS[plugin.name] for plugin in plugins("strategy")} | {
    "LocalSGDStrategy": INT4,
    "OverlapLocalSGDStrategy": {**INT4, "outer_optimizer": "delayed_average"},
    "GossipPGAStrategy": {"period": 4},
    "ElasticLocalSGDStrategy": {"period": 4, "num_replicas": 1},
}
FACTORS = {
    "strategy": list(ARGUMENTS),
    "workers": ["two", "persistent", "none"],
    "moment": ["validation", "round", "step"],
    "launcher": ["torchrun", "popen"],
    "saving": ["async", "sync"],
    "target": ["group", "rank"],
}
COVERING = [
    ("LocalSGDStrategy", "two", "round", "torchrun", "async", "group"),
    ("OverlapLocalSGDStrategy", "persistent", "validation", "popen", "async", "group"),
    ("ShardedStepStrategy", "none", "step", "popen", "sync", "rank"),
]
"""Every value of every factor but the strategy; ``--full-matrix`` adds cases until every pair of values has one."""


def all_pairs():
    def pairs(case):
        return set(combinations(enumerate(case), 2))

    candidates = {case: pairs(case) for case in product(*FACTORS.values())}
    missing = set().union(*candidates.values()).difference(*map(pairs, COVERING))
    yield from COVERING
    while missing:
        best = max(candidates, key=lambda case: len(candidates[case] & missing))
        missing -= candidates[best]
        yield in_full_matrix(*best)


def job_in(folder, strategy="LocalSGDStrategy", **settings):
    return Job(str(folder), strategy, **{"arguments": ARGUMENTS[strategy]} | settings)


@contextmanager
def launched(job, *torchrun):
    """Start the job as a script in a process group of its own, or under ``torchrun`` with these options."""
    launcher = ["-m", "torch.distributed.run", *torchrun] if torchrun else []
    with job.path("output.txt").open("a") as output:
        process = start(
            *launcher, "-m", preempted_job.__name__, json.dumps(asdict(job)), stdout=output
        )
    try:
        yield process
    finally:
        if process.poll() is None:
            ranks = [int(file.read_text()) for file in Path(job.folder).glob("pid.*")]
            for pid in (process.pid, *ranks):
                with suppress(ProcessLookupError):
                    os.killpg(pid, signal.SIGKILL)
        process.wait()
        print(job.path("output.txt").read_text()[-6000:])  # noqa: T201  # shown after a failure


def when_held(job, is_alive, send):
    wait_until(lambda: job.path("held").exists() or not is_alive())
    assert job.path("held").exists()
    send()
    job.mark("sent")


def forked(job, send=None, **settings):
    """Run the job in forked ranks, each in its own process group as under ``torchrun``; ``send`` signals them."""

    def work(rank):
        os.setpgid(0, 0)
        if settings.get("plugins"):
            preempted_job.enter_slurm(rank)
        return train(job, **settings)

    def meanwhile(processes):
        if send is not None:
            when_held(job, processes[1].is_alive, send)

    return run_as_torchrun(work, 2, Path(job.folder), meanwhile=meanwhile)


def to_groups(job, number):
    return lambda: [signal_group(job.pid(rank), number) for rank in range(2)]


@pytest.fixture
def assert_exact(tmp_path_factory):
    """A function that compares the results of a job with those of a run that no signal has reached."""

    def compare(job):
        def run():
            folder = str(tmp_path_factory.mktemp("through"))
            plain = replace(job, folder=folder, moment=None, saving="sync", arguments=arguments)
            outcomes = forked(replace(plain, trainer=settings))
            assert [outcome.error for outcome in outcomes] == ["", ""]
            return [outcome.result for outcome in outcomes]

        arguments = {k: x for k, x in job.arguments.items() if k != "start_method"}
        settings = {k: x for k, x in job.trainer.items() if k not in ("devices", "num_nodes")}
        parts = job.strategy, job.workers, *arguments.values(), *settings, *settings.values()
        through = once(tmp_path_factory, "-".join(map(str, ("through", *parts))), run)
        for rank, expected in enumerate(through):
            ours = torch.load(job.path(f"result.{rank}"))
            for key in ("weights", "ema", "error"):
                assert torch.equal(ours[key], expected[key]), key
            assert ours["validated"] == expected["validated"]

    return compare


def assert_stopped(job, code=143, file="on_exception.ckpt"):
    """All ranks have saved the same step soon after the signal, and nothing is left running."""
    saved = torch.load(job.path(file), weights_only=True)
    assert len(saved[KEY]["ranks"]) == 2
    assert saved["global_step"] >= BATCHES // job.trainer.get("accumulate_grad_batches", 1)
    for rank in range(2):
        assert int(job.path(f"batches.{rank}").read_text()) <= 16
        assert code is None or job.path(f"exit.{rank}").read_text() == str(code)
    wait_until(lambda: not job.running_workers())
    return saved


def resume(job):
    arguments = {k: x for k, x in job.arguments.items() if k != "start_method"}
    outcomes = forked(replace(job, saving="sync", arguments=arguments))
    assert [outcome.error for outcome in outcomes] == ["", ""]
    assert int(job.path("start.0").read_text()) > 0


@pytest.mark.parametrize(list(FACTORS), list(all_pairs()))
def test_a_preempted_job_resumes_bitwise(
    strategy, workers, moment, launcher, saving, target, tmp_path, assert_exact
):
    job = job_in(tmp_path, strategy, workers=workers, moment=moment, saving=saving)
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    with launched(job, *options * (launcher == "torchrun")) as process:

        def send():
            if target == "rank":  # in a round, the one that waits there
                os.kill(job.pid(int(moment != "round")), signal.SIGTERM)
                return
            signal_group(process.pid, signal.SIGTERM)
            if launcher == "torchrun":  # which passes it on to the group of each rank
                wait_until(lambda: job.path("output.txt").read_text().count("closing signal") == 2)

        when_held(job, lambda: process.poll() is None, send)
        assert process.wait(PROCESS_SECONDS) == (143 if launcher == "popen" else 1)
    # Once a rank has exited, torchrun ends the others, possibly before they leave their mark.
    assert_stopped(job, None if (launcher, target) == ("torchrun", "rank") else 143)
    assert saving == "sync" or job.path("outlived").read_text() == "True"
    resume(job)
    assert_exact(job)


# The other rows of the table of events, and other kinds of jobs.


@pytest.mark.parametrize(
    ("moment", "workers", "settings"),
    [
        in_full_matrix("epoch", "two", {}),
        ("epoch", "persistent", {}),
        ("validation", "two", {"val_check_interval": 5}),
        ("step", "persistent", {"accumulate_grad_batches": 3, "max_epochs": 6}),
        # This round ends an epoch, so the stop falls into a validation that had not begun at the signal.
        ("round", "persistent", {"accumulate_grad_batches": 3, "max_epochs": 6}),
    ],
    ids=["epoch", "epoch-persistent", "validation in mid-epoch", "accumulation", "last round"],
)
def test_sigterm_at_other_moments(moment, workers, settings, tmp_path, assert_exact):
    job = job_in(tmp_path, moment=moment, workers=workers, trainer=settings)
    forked(job, to_groups(job, signal.SIGTERM))
    assert_stopped(job)
    resume(job)
    assert_exact(job)


@pytest.mark.full_matrix
@pytest.mark.parametrize(
    ("strategy", "workers"), [*product(ARGUMENTS, ["decoders"]), ("LocalSGDStrategy", "forkserver")]
)
def test_a_job_whose_loaders_die_of_the_signal_saves(strategy, workers, tmp_path):
    # The signal comes with five batches of a step left, of which at most four are prefetched.
    job = job_in(
        tmp_path, strategy, workers=workers, moment="batch", trainer={"accumulate_grad_batches": 7}
    )
    with launched(job) as process:
        when_held(
            job, lambda: process.poll() is None, lambda: signal_group(process.pid, signal.SIGTERM)
        )
        assert process.wait(PROCESS_SECONDS) == 143
    assert_stopped(job)
    assert "failed after the signal" in " ".join(job.path("output.txt").read_text().split())
    resume(replace(job, workers="none"))
    assert torch.load(job.path("result.0"))["validated"] == [2, 4, 6]


def test_ctrl_c_in_a_terminal(tmp_path, assert_exact):
    job = job_in(tmp_path, moment="step", workers="persistent")
    forked(job, to_groups(job, signal.SIGINT))
    assert_stopped(job, code=1)
    # Prefetched batches would hide that the workers of the two loaders have ended.
    assert [job.path(f"children.{rank}").read_text() for rank in range(2)] == ["4", "4"]
    resume(job)
    assert_exact(job)


def test_sigterm_after_the_last_batch_lets_training_finish(tmp_path, assert_exact):
    job = job_in(tmp_path, moment="end", workers="persistent")
    outcomes = forked(job, lambda: signal_group(job.pid(1), signal.SIGTERM))
    assert [outcome.result["received_sigterm"] for outcome in outcomes] == [True, True]
    assert_exact(job)


@pytest.mark.parametrize("moment", [in_full_matrix("step"), "validation"])
def test_the_signal_of_slurm(moment, tmp_path, assert_exact, monkeypatch):
    requests = preempted_job.fake_scontrol(tmp_path, monkeypatch)
    job, slurm = job_in(tmp_path, moment=moment), {"plugins": [SLURMEnvironment()]}
    outcomes = forked(job, to_groups(job, signal.SIGUSR1), **slurm)
    assert [outcome.error for outcome in outcomes] == ["", ""]
    assert requests.read_text() == "requeue 7\n"
    assert_exact(job)  # the checkpoint has not changed the run
    loops = torch.load(job.path("hpc_ckpt_1.ckpt"), weights_only=True)["loops"]["fit_loop"]
    assert loops["epoch_progress"]["total"]["completed"] == 1
    assert [outcome.error for outcome in forked(job, **slurm)] == ["", ""]
    assert int(job.path("start.0").read_text()) > BATCHES
    assert_exact(job)


class Raises(Callback):
    def on_train_batch_start(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (1, BATCHES + 5):
            raise ValueError("a passing fault")


@pytest.mark.parametrize("fault", ["raises", "SIGSTOP", "SIGKILL"])
def test_the_others_fail_after_a_rank_has_failed(fault, tmp_path):
    job = job_in(tmp_path, moment=None if fault == "raises" else "step")
    if fault == "SIGSTOP":
        job.arguments = {**INT4, "timeout": timedelta(seconds=short_timeout(6))}

    def send():
        os.kill(job.pid(1), getattr(signal, fault))
        wait_until((tmp_path / "outcome.0").exists)
        os.kill(job.pid(1), signal.SIGKILL)

    is_raised = fault == "raises"
    first, _ = forked(job, None if is_raised else send, callbacks=[Raises()] * is_raised)
    assert f"Rank 1 {'raised ValueError' if is_raised else 'does not answer'}" in first.error
    assert first.seconds < HANG_SECONDS
    wait_until(lambda: not job.running_workers())


# Spawned ranks spawn their workers, too.
@pytest.mark.parametrize("method", ["fork", in_full_matrix("spawn")])
def test_ranks_of_a_main_process_save_their_progress(method, tmp_path, assert_exact):
    arguments = {**INT4, "start_method": method}
    job = job_in(tmp_path, moment="step", workers="persistent", arguments=arguments)
    with launched(job) as process:
        # As in a container, only the first process gets the signal. Rank 1 waits until it has been passed on.
        def send():
            process.terminate()
            wait_until(lambda: not pending_signals(process.pid))

        when_held(job, lambda: process.poll() is None, send)
        assert process.wait(PROCESS_SECONDS) == 143
    assert_stopped(job, code=None)
    assert ".ckpt was not" not in job.path("output.txt").read_text()
    resume(job)
    assert_exact(job)


def pending_signals(pid):
    status = Path(f"/proc/{pid}/status").read_text()
    return is_running(pid) and int(status.partition("ShdPnd:")[2].split()[0], 16)


def test_rank_0_may_clean_up_after_the_others_have_exited(tmp_path):
    job = job_in(tmp_path, moment="step", workers="none", lingers=True)
    with launched(job) as process:
        when_held(job, lambda: process.poll() is None, process.terminate)
        assert process.wait(PROCESS_SECONDS) == 143


LAUNCH_COMMANDS = {
    "master-addr on two nodes": [
        ["--nnodes=2", "--nproc-per-node=1", f"--node-rank={node}", "--master-addr=127.0.0.1"]
        for node in range(2)
    ],
    "no other option": [["--nproc-per-node=2"]],
}


@pytest.mark.parametrize("command", ["master-addr on two nodes", in_full_matrix("no other option")])
def test_torchrun_restarts_a_preempted_job(command, tmp_path, assert_exact):
    nodes = LAUNCH_COMMANDS[command]
    layout = {"devices": 2 // len(nodes), "num_nodes": len(nodes)}
    job = job_in(tmp_path, moment="step", trainer=layout)
    with ExitStack() as stack:
        options = ["--max-restarts=1", f"--master-port={stack.enter_context(reserved_port())}"]
        agents = [stack.enter_context(launched(job, *node, *options)) for node in nodes]
        when_held(job, lambda: agents[0].poll() is None, to_groups(job, signal.SIGTERM))
        assert [agent.wait(PROCESS_SECONDS) for agent in agents] == [0] * len(nodes)
    assert BATCHES < int(job.path("start.0").read_text()) < EPOCHS * BATCHES
    assert_exact(job)

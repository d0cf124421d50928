"""What separate jobs hold, save and log at the end, and after a restart or a NaN."""

import sys
from contextlib import contextmanager
from threading import current_thread, main_thread
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, ModelPruning
from lightning.pytorch.loggers import CSVLogger
from support.elastic import MARKS, At, Net, assert_identical, die

from lightning_sgd import TailAveraging
from lightning_sgd.strategies.elastic_local_sgd import prefetch

pytestmark = MARKS


class Counting(Net):
    def __init__(self):
        super().__init__(batch_norm=True)
        self.register_buffer("count", torch.tensor(0))
        self.register_buffer("phase", torch.zeros(1, dtype=torch.complex64))

    def on_train_batch_start(self, *_):
        torch.manual_seed(self.trainer.strategy.replica_id)  # for other masks
        self.count.fill_(2**62 + 1 + self.trainer.strategy.replica_id)
        self.phase.fill_(1j + self.trainer.strategy.replica_id)


def test_replicas_end_with_one_pruned_average(job):
    job.lighthouse()
    pruning = ModelPruning(
        "random_unstructured",
        parameter_names=["weight"],
        amount=0.25,
        use_lottery_ticket_hypothesis=False,
    )
    settings = {"callbacks": [pruning, TailAveraging(keep_average=True)], "model": Counting}
    results = [x.result() for x in [job.replica(i, **settings) for i in range(3)]]
    assert_identical(*results)
    weights = results[0]["weights"]
    zeros = sum(int((weights[f"layers.{i}.weight"] == 0).sum()) for i in (0, 1, 3))
    assert zeros == 16 + 12 + 9  # a quarter of 64, 48 and 36
    assert (weights["count"].item(), weights["phase"].item()) == (2**62 + 1, 1j)


def test_a_finished_replica_restarts_alone_with_the_final_model(job):
    job.lighthouse()
    settings = {"callbacks": [ModelCheckpoint(job.folder, "last")], "enable_checkpointing": True}
    results = [x.result() for x in [job.replica(i, **settings) for i in range(3)]]
    (file,) = job.folder.rglob("last*1.ckpt")
    assert_identical(results[0], job.replica(1, ckpt_path=file, **settings).result())


@pytest.mark.filterwarnings("default:The weights of replica . are not finite")
def test_a_direct_save_keeps_the_earlier_file_after_a_nan(job):
    def save(trainer):
        if trainer.global_step == 6:
            trainer.lightning_module.layers[0].bias.data[0] = torch.nan
        trainer.save_checkpoint(job.folder / "own.ckpt")

    job.lighthouse()
    replicas = [job.replica(i, callbacks=[At(5, save), At(6, save)] * (i == 0)) for i in range(3)]
    assert_identical(*(each.result() for each in replicas))
    assert torch.load(job.folder / "own.ckpt")["global_step"] == 5
    assert "Earlier checkpoints are kept" in replicas[0].output


def test_a_restarted_replica_logs_on_the_steps_of_its_peers(job):
    class Steps(CSVLogger):
        def log_metrics(self, metrics, step=None):
            if "comm/bytes_per_step" in metrics:
                sys.stdout.write(f"logged {step}\n")

    def start(index, *callbacks):
        logger = Steps(job.folder / "logs")
        return job.replica(index, callbacks=list(callbacks), logger=logger, log_every_n_steps=5)

    job.lighthouse()
    peers = [start(index, job.reports(9), job.held_for(2, 9)) for index in range(2)]
    assert start(2, At(5, die)).outcome() is None
    job.reached(9, *peers)
    job.mark_late(2)
    restarted = start(2)
    assert_identical(*(each.result() for each in (*peers, restarted)))
    theirs, ours = (
        [int(x.split()[1]) for x in each.output.splitlines() if x.startswith("logged")]
        for each in (peers[0], restarted)
    )
    assert (theirs, ours) == ([4, 9, 14, 19, 24, 29], [14, 19, 24, 29])


def test_a_background_transfer_copies_on_a_stream_of_its_own(monkeypatch):
    """With a mock of CUDA: the stream waits for the snapshot, and is current while the thread reads the weights."""
    events, cuda = [], mock.Mock()

    @contextmanager
    def stream(chosen):
        assert chosen is cuda.Stream.return_value
        assert current_thread() is not main_thread()
        events.append("enter")
        yield
        events.append("exit")

    cuda.stream = stream
    monkeypatch.setattr(torch, "cuda", cuda)
    monkeypatch.setattr(prefetch.transfer, "send", lambda *_, **__: map(events.append, ["copy"]))
    monkeypatch.setattr(prefetch.Sender, "_send_frozen", lambda *_: iter(()))
    sender = prefetch.Sender("name", mock.Mock(error=""), None, 1)
    sender.start(lambda _: None, lambda: None)
    sender.send({}, {}, {"weight": mock.Mock(device=torch.device("cuda", 1))})
    assert sender._pass.result()
    cuda.current_stream.assert_called_once_with(torch.device("cuda", 1))
    cuda.Stream.return_value.wait_stream.assert_called_once_with(cuda.current_stream.return_value)
    assert events == ["enter", "copy", "copy", "exit"]

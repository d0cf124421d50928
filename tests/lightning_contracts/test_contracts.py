"""What we rely on in Lightning's private API and in each patched attribute, checked without our plug-ins."""

import os
import queue
import signal
import sys
import threading
from contextlib import contextmanager
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from lightning.fabric.plugins.environments import LightningEnvironment, SLURMEnvironment
from lightning.fabric.strategies.launchers.subprocess_script import _ChildProcessObserver
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, StochasticWeightAveraging
from lightning.pytorch.demos.boring_classes import (
    BoringDataModule,
    BoringModel,
    ManualOptimBoringModel,
)
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO, TorchSyncBatchNorm
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.compile import from_compiled
from torch.utils.data import DataLoader

from lightning_sgd._lightning import (
    checkpoints,
    cli,
    fetching,
    launchers,
    loops,
    modules,
    plugins,
    position,
    signals,
)
from lightning_sgd._lightning.patches import Patches

pytestmark = pytest.mark.filterwarnings("ignore:.*but have no `val_dataloader`")

QUIET = {
    "accelerator": "cpu",
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "max_epochs": 1,
    "limit_train_batches": 2,
    "limit_val_batches": 0,
}


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def patches():
    with Patches() as patches:
        yield patches


def make_trainer(**settings):
    """Return a trainer; settings that begin with ``on_`` are hooks."""
    hooks = {name: settings.pop(name) for name in list(settings) if name.startswith("on_")}
    return Trainer(**{**QUIET, "callbacks": [LambdaCallback(**hooks)], **settings})


def record(patches, owner, name, events):
    """Append the name of a method to ``events`` before each call."""

    def call(original, *args, **kwargs):
        events.append(name)
        return original(*args, **kwargs)

    patches.wrap(owner, name, call)


def loader(value=0.0):
    return DataLoader(torch.full((4, 32), value))


# Loops.


@pytest.mark.parametrize(
    ("entry_point", "hook"),
    [("fit", "train"), ("validate", "val"), ("test", "test"), ("predict", "predict")],
)
def test_each_entry_point_has_the_data_source_of_its_hook(entry_point, hook):
    trainer, data = make_trainer(fast_dev_run=True), BoringDataModule()
    getattr(trainer, entry_point)(BoringModel(), datamodule=data)
    source = loops.data_source(trainer, TrainerFn(entry_point))
    assert (source.instance, source.name) == (data, f"{hook}_dataloader")
    assert source.is_module()
    assert source.is_defined()
    source.instance = LightningModule()
    assert not source.is_defined()


def test_the_fit_loop_trains_on_what_its_data_source_returns(patches):
    seen, given = [], loader(0.0)

    def replace(trainer, _):
        source = loops.data_source(trainer)
        assert not source.is_module()
        assert source.dataloader() is given
        patches.wrap(source, "dataloader", lambda _: loader(1.0))

    trainer = make_trainer(
        on_fit_start=replace, on_train_batch_start=lambda t, m, batch, i: seen.append(batch.mean())
    )
    trainer.fit(BoringModel(), given)
    assert seen == [1.0, 1.0]


def test_a_discarded_loader_is_loaded_again(patches):
    events, model = [], BoringModel()

    def load_early(trainer, _):
        trainer.fit_loop.setup_data()
        loops.discard_train_dataloader(trainer)

    record(patches, model, "train_dataloader", events)
    make_trainer(on_fit_start=load_early).fit(model)
    assert len(events) == 2


def test_the_reload_interval_is_read_in_every_epoch_and_data_loads_in_setup_data(patches):
    events, model = [], BoringModel()

    def reload(trainer, _):
        patches.replace(trainer, "reload_dataloaders_every_n_epochs", 1)
        record(patches, trainer.fit_loop, "setup_data", events)
        record(patches, model, "train_dataloader", events)

    make_trainer(on_train_start=reload, max_epochs=3).fit(model)
    assert events == ["setup_data"] + 2 * ["setup_data", "train_dataloader"]


def test_counters_follow_accumulation_and_the_logging_interval():
    seen = []

    def read(trainer, *_):
        readers = loops.num_stepped_batches, loops.is_accumulating, loops.should_update_logs
        seen.append([reader(trainer) for reader in readers])

    make_trainer(
        on_train_batch_end=read,
        limit_train_batches=4,
        accumulate_grad_batches=2,
        log_every_n_steps=2,
    ).fit(BoringModel())
    assert seen == [[0, True, False], [0, False, False], [1, True, True], [1, False, True]]


def test_logged_values_pass_through_the_results_with_sync_dist_as_a_keyword(patches, monkeypatch):
    def log(_, module, *__):
        # On one device Lightning turns `sync_dist` off.
        monkeypatch.setattr(type(trainer._accelerator_connector), "is_distributed", True)
        module.log("a", 1.0, sync_dist=True)
        module.log_dict({"b": 1.0})

    trainer, spy = make_trainer(on_train_batch_end=log, limit_train_batches=1), mock.Mock()
    patches.replace(loops.training_results(trainer), "log", spy)
    trainer.fit(BoringModel())
    assert [call.kwargs["sync_dist"] for call in spy.call_args_list] == [True, False]
    assert not trainer.callback_metrics


def test_a_data_loader_finds_the_trainer_on_the_stack():
    found = []

    def collate(rows):
        found.append(loops.calling_trainer())
        return torch.stack(rows)

    trainer = make_trainer()
    trainer.fit(BoringModel(), DataLoader(torch.zeros(2, 32), collate_fn=collate))
    assert found == [trainer, trainer]
    assert loops.calling_trainer() is None


def test_an_epoch_is_counted_as_started_once():
    trainer = make_trainer(on_train_batch_start=lambda t, *_: loops.count_epoch_as_started(t))
    trainer.fit(BoringModel())
    current = trainer.fit_loop.epoch_progress.current
    assert (current.ready, current.started, current.processed) == (1, 1, 1)
    loops.count_epoch_as_started(trainer)
    loops.count_epoch_as_started(trainer)
    assert (current.ready, current.started, current.processed) == (2, 2, 1)


@pytest.mark.parametrize("kind", ["automatic", "manual"])
def test_patched_methods_are_called_in_this_order(kind, patches):
    events, trainer = [], make_trainer(limit_train_batches=1)
    model = BoringModel() if kind == "automatic" else ManualOptimBoringModel()
    epoch_loop = trainer.fit_loop.epoch_loop
    order = [
        (trainer.strategy, "process_dataloader"),
        (epoch_loop, "on_run_start"),
        (trainer.precision_plugin, "convert_input"),
        (model, "on_before_batch_transfer"),
        (trainer.strategy, "batch_to_device"),
        (model, "on_after_batch_transfer"),
        (getattr(epoch_loop, f"{kind}_optimization"), "run"),
        (trainer.strategy, "training_step"),
        (model, "training_step"),
        (model, "on_after_backward"),
        (trainer.precision_plugin, plugins.AFTER_CLOSURE_HOOK),
        (model, "on_before_optimizer_step"),
        (trainer.fit_loop, "on_run_end"),
        (model, "on_train_end"),
    ]
    for owner, name in order:
        record(patches, owner, name, events)
    trainer.fit(model)
    assert events == [name for _, name in order]


def test_iterators_are_created_after_process_dataloader_and_then_in_on_run_start(patches):
    events, trainer = [], make_trainer(max_epochs=2)

    class Watched(DataLoader):
        def __iter__(self):
            events.append("iter")
            return super().__iter__()

    record(patches, trainer.strategy, "process_dataloader", events)
    record(patches, trainer.fit_loop.epoch_loop, "on_run_start", events)
    trainer.fit(BoringModel(), Watched(torch.zeros(2, 32)))
    assert events == ["process_dataloader", "iter", "on_run_start", "on_run_start", "iter"]


@pytest.mark.parametrize("kind", ["automatic", "manual"])
def test_the_optimization_loop_takes_the_batch_from_its_last_argument(kind, patches):
    seen, trainer = [], make_trainer(limit_train_batches=1)
    model = BoringModel() if kind == "automatic" else ManualOptimBoringModel()

    def run(original, *args):
        return original(*args[:-1], type(args[-1])(args[-1], batch=torch.ones(1, 32)))

    patches.wrap(getattr(trainer.fit_loop.epoch_loop, f"{kind}_optimization"), "run", run)
    model.layer.register_forward_pre_hook(lambda _, inputs: seen.append(inputs[0].mean()))
    trainer.fit(model, loader(0.0))
    assert seen == [1.0]


# Signals.


def test_the_sigterm_hook_runs_before_every_batch_on_several_ranks(patches, monkeypatch):
    events = []

    def pretend_two_ranks(*_):
        monkeypatch.setattr(torch.distributed, "is_initialized", lambda: True)
        monkeypatch.setattr(Trainer, "world_size", 2)

    trainer = make_trainer(
        on_train_epoch_start=pretend_two_ranks,
        on_train_batch_start=lambda *_: events.append("batch"),
        on_train_epoch_end=lambda *_: monkeypatch.undo(),
    )
    patches.replace(
        trainer.fit_loop.epoch_loop, signals.SIGTERM_HOOK, lambda: events.append("hook")
    )
    trainer.fit(BoringModel())
    assert events == ["hook", "batch", "hook", "batch"]


def test_a_marked_sigterm_stops_the_run():
    trainer = make_trainer(on_train_batch_start=lambda t, *_: signals.mark_sigterm_received(t))
    with pytest.raises(SystemExit):
        trainer.fit(BoringModel())
    assert trainer.received_sigterm
    assert trainer.global_step == 1


@pytest.mark.skipif(sys.platform == "win32", reason="Lightning installs no handlers")
def test_the_users_handler_is_told_apart_from_lightnings():
    found, own = [], mock.Mock(spec=lambda: None)

    def read(trainer, _):
        found.extend(signals.user_signal_handlers(trainer, signal.getsignal(signal.SIGTERM)))

    before = signal.signal(signal.SIGTERM, own)
    try:
        make_trainer(on_train_start=read).fit(BoringModel())
    finally:
        signal.signal(signal.SIGTERM, before)
    assert found == [own]


@pytest.mark.skipif(sys.platform == "win32", reason="Lightning installs no handlers")
def test_handlers_are_registered_between_setup_and_the_sanity_check(patches):
    found = []

    def read(*_):
        found.append(signal.getsignal(signal.SIGTERM))

    trainer = make_trainer(on_fit_start=read, on_sanity_check_start=read)
    trainer.num_sanity_val_steps = trainer.limit_val_batches = 1
    signals.after_signal_registration(trainer, patches, read)
    trainer.fit(BoringModel())
    before, registered, in_sanity_check = found
    assert registered is in_sanity_check is not before


def test_only_slurm_with_auto_requeue_has_a_requeue_signal():
    assert signals.requeue_signal(make_trainer()) is None
    for auto_requeue, expected in ((True, signal.SIGTERM), (False, None)):
        environment = SLURMEnvironment(auto_requeue, signal.SIGTERM)
        assert signals.requeue_signal(make_trainer(plugins=[environment])) == expected


def test_a_validation_that_is_pending_is_repeated_from_its_first_batch(patches):
    events = []

    def save():
        events.append("before")
        if len(events) == 3:
            progress = trainer.fit_loop.epoch_loop.val_loop.batch_progress
            state = progress.state_dict()
            with loops.validation_pending(trainer):
                trainer.save_checkpoint("pending.ckpt")
            assert progress.state_dict() == state

    def validated(trainer, module, batch, index):
        events.append((trainer.global_step, index))
        assert loops.validation_loaders(trainer) == [trainer.val_dataloaders]

    settings = {"limit_val_batches": 2, "num_sanity_val_steps": 0}
    trainer = make_trainer(on_validation_batch_start=validated, **settings)
    loops.before_validation_batches(trainer, patches, save)
    trainer.fit(BoringModel())
    assert events == ["before", (2, 0), "before", (2, 1)]
    events.clear()
    resumed = make_trainer(on_validation_batch_start=validated, **settings)
    resumed.fit(BoringModel(), ckpt_path="pending.ckpt")
    assert events == [(2, 0), (2, 1)]
    total = resumed.fit_loop.epoch_loop.val_loop.batch_progress.total
    assert total.started == total.processed + 1
    loops.forget_interrupted_validation(resumed)
    assert total.ready == total.started == total.processed == 2


def test_a_hook_that_is_called_by_hand_may_log():
    class Logs(Callback):
        def on_validation_epoch_start(self, trainer, module):
            module.log("calls", 1.0, reduce_fx="sum")

        def on_validation_batch_end(self, trainer, *_):
            loops.call_hook(trainer, self, "on_validation_epoch_start")

    trainer = make_trainer(callbacks=[Logs()], limit_val_batches=2)
    trainer.fit(BoringModel())
    assert trainer.callback_metrics["calls"] == 3


def test_the_observer_of_child_processes_can_be_ended():
    child = SimpleNamespace(poll=lambda: None, returncode=None)
    (strategy := DDPStrategy(cluster_environment=LightningEnvironment()))._configure_launcher()
    strategy.launcher.procs.append(child)
    observer = _ChildProcessObserver(os.getpid(), strategy.launcher.procs, sleep_period=0.01)
    observer.start()
    launchers.outlive_children(strategy)
    observer.join()
    assert strategy.launcher.procs == [child]


# Checkpoints.


def test_a_function_follows_the_asynchronous_writes():
    events, is_free = [], threading.Event()
    disk = mock.Mock(spec=TorchCheckpointIO)
    disk.save_checkpoint.side_effect = lambda *_: is_free.wait() and events.append("written")
    (io := AsyncCheckpointIO(disk)).save_checkpoint({}, "file")
    checkpoints.after_writes(io, lambda: events.append("after"))
    is_free.set()
    io.teardown()
    assert events == ["written", "after"]


def test_checkpoints_are_what_dump_checkpoint_returns(patches):
    trainer = make_trainer()
    trainer.fit(BoringModel())
    checkpoints.wrap_dump_checkpoint(
        patches,
        trainer,
        lambda original, weights_only: {**original(weights_only), "only": weights_only},
    )
    for weights_only in (False, True):
        trainer.save_checkpoint("a.ckpt", weights_only=weights_only)
        assert torch.load("a.ckpt")["only"] is weights_only
        assert ("optimizer_states" in torch.load("a.ckpt")) is not weights_only


def test_names_of_checkpoints_are_resolved(tmp_path):
    saver = ModelCheckpoint(tmp_path, save_last=True)
    trainer = make_trainer(callbacks=[saver], enable_checkpointing=True)
    trainer.fit(BoringModel())
    paths = {"last": str(tmp_path / "last.ckpt"), "best": saver.best_model_path, "a.ckpt": "a.ckpt"}
    for name, path in paths.items():
        assert checkpoints.resolve_checkpoint_path(trainer, TrainerFn.TESTING, name) == path
        assert isinstance(path, checkpoints.CheckpointPath)


def test_state_keys_keep_the_format_of_stored_checkpoints():
    assert checkpoints.make_state_key(Callback(), b=1, a="x") == "Callback{'b': 1, 'a': 'x'}"


# Modules and loggers.


def test_the_trainer_of_a_module_is_none_until_it_is_attached():
    model, trainer = BoringModel(), make_trainer()
    assert modules.attached_trainer(model) is modules.attached_trainer(None) is None
    model.trainer = trainer
    assert modules.attached_trainer(model) is trainer


def test_a_compiled_module_is_recognized():
    model = BoringModel()
    assert not modules.is_compiled(model)
    assert not modules.is_compiled(model.layer)
    assert from_compiled(torch.compile(model, backend="eager")) is model
    assert modules.is_compiled(model)


def test_the_transfer_hook_of_a_data_module_is_found():
    class Doubling(BoringDataModule):
        def on_before_batch_transfer(self, batch, dataloader_idx):
            return 2 * batch

    seen = []
    trainer = make_trainer(
        on_train_start=lambda _, m: seen.append(modules.before_batch_transfer(m, 3))
    )
    trainer.fit(BoringModel(), Doubling())
    assert seen == [6]


@pytest.mark.parametrize("logs", [False, True])
def test_which_hyperparameters_are_logged(logs):
    model, logger = BoringModel(), CSVLogger(".")
    model.save_hyperparameters(
        {"a": 1, **dict.fromkeys(modules.UNLOGGED_HYPERPARAMETERS, "x")}, logger=logs
    )
    make_trainer(logger=logger, log_every_n_steps=1).fit(model)
    assert modules.logs_hyperparameters(model) is logs
    assert logger.experiment.hparams == ({"a": 1} if logs else {})


def test_the_prefix_of_a_logger():
    assert modules.logger_prefix(CSVLogger(".", prefix="a")) == "a"


# Strategies and precision plugins.


@pytest.mark.parametrize("algorithm", ["norm", "value"])
def test_hooks_and_clipping_run_only_within_after_closure(algorithm, patches):
    events, model = [], BoringModel()
    trainer = make_trainer(
        limit_train_batches=1, gradient_clip_val=0.5, gradient_clip_algorithm=algorithm
    )
    plugin = trainer.precision_plugin

    def after_closure(original, module, optimizer):
        events.append("enter")
        original(module, optimizer)
        events.append("exit")

    def clip(optimizer, clip_val):
        events.append((optimizer, clip_val))

    record(patches, model, "on_before_optimizer_step", events)
    patches.wrap(plugin, plugins.AFTER_CLOSURE_HOOK, after_closure)
    patches.replace(plugin, f"clip_grad_by_{algorithm}", clip)
    trainer.fit(model)
    assert events == ["enter", "on_before_optimizer_step", (trainer.optimizers[0], 0.5), "exit"]


def test_a_step_is_completed_after_an_overridden_optimizer_step(patches):
    events, model, trainer = [], BoringModel(), make_trainer(limit_train_batches=1)
    progress = trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress.optimizer.step
    record(patches, model, "optimizer_step", events)
    patches.wrap(
        progress, "increment_completed", lambda f: events.append(trainer.global_step) or f()
    )
    trainer.fit(model)
    assert (events, trainer.global_step) == (["optimizer_step", 0], 1)


def test_the_cluster_environment_is_known_for_any_strategy():
    environment = LightningEnvironment()
    assert plugins.cluster_environment(make_trainer(plugins=[environment])) is environment


@pytest.mark.parametrize(("devices", "expected"), [(2, 2), ("auto", 1)])
def test_requested_devices_ignore_those_of_the_strategy(devices, expected):
    strategy = DDPStrategy(parallel_devices=3 * [torch.device("cpu")])
    trainer = make_trainer(strategy=strategy, devices=devices)
    assert (plugins.requested_devices(trainer), trainer.num_devices) == (expected, 3)


def test_synchronized_batch_normalization_is_recognized():
    assert not plugins.syncs_batchnorm(make_trainer().strategy)
    assert not plugins.syncs_batchnorm(make_trainer(strategy="ddp").strategy)
    for settings in ({"sync_batchnorm": True}, {"plugins": [TorchSyncBatchNorm()]}):
        assert plugins.syncs_batchnorm(make_trainer(strategy="ddp", **settings).strategy)


@pytest.mark.parametrize(
    ("is_kept", "expected"), [(False, torch.nn.SyncBatchNorm), (True, torch.nn.BatchNorm1d)]
)
def test_the_conversion_of_batch_normalization_can_be_turned_off(is_kept, expected):
    trainer, model = make_trainer(strategy="ddp", sync_batchnorm=True), BoringModel()
    strategy, model.norm = trainer.strategy, torch.nn.BatchNorm1d(2)
    trainer.state.fn, model.trainer = TrainerFn.FITTING, trainer
    strategy.connect(model)
    if is_kept:
        plugins.keep_batchnorm(strategy)
    with mock.patch.object(strategy, "configure_ddp"):  # which needs a process group
        strategy.setup(trainer)
    assert type(model.norm) is expected


def test_a_subclass_of_ddp_has_the_timeout_and_chooses_its_launcher():
    class Own(DDPStrategy):
        def _configure_launcher(self):
            self._launcher = (self._start_method, self._timeout)

    strategy = Own(start_method="spawn", timeout=timedelta(seconds=7))
    assert make_trainer(strategy=strategy).strategy.launcher == ("spawn", timedelta(seconds=7))


def test_a_subclass_of_ddp_chooses_the_wrapper_of_the_model():
    class Own(DDPStrategy):
        def _setup_model(self, model):
            return torch.nn.Sequential(model)

    strategy, model = make_trainer(strategy=Own()).strategy, BoringModel()
    strategy.connect(model)
    strategy.configure_ddp()
    assert list(strategy.model) == [model]


# Launchers.


def test_ranks_can_be_started_as_scripts_and_are_then_listed():
    trainer = make_trainer(strategy=DDPStrategy(start_method="spawn"), devices=3)
    assert launchers.launched_processes(trainer.strategy) == []
    launchers.launch_as_scripts(trainer.strategy)
    with (
        mock.patch("subprocess.Popen") as popen,
        mock.patch(f"{type(trainer.strategy.launcher).__module__}._launch_process_observer"),
    ):
        trainer.strategy.launcher.launch(lambda: None)
    assert launchers.launched_processes(trainer.strategy) == 2 * [popen.return_value]


@pytest.mark.parametrize("model", [BoringModel, ManualOptimBoringModel])
def test_the_launcher_unshares_weights_and_brings_back_the_progress(model, monkeypatch):
    worker, main, model = make_trainer(max_epochs=2), make_trainer(strategy="ddp"), model()
    main.strategy.connect(model.share_memory())
    launcher = launchers.ProgressLauncher(main.strategy, start_method="spawn")
    launcher._start_method = "forkserver"  # which not every platform has

    def in_this_process(function, args, **_):
        function(0, worker, *args[1:])
        return SimpleNamespace(processes=[], join=lambda: True)

    def fit():
        assert not model.layer.weight.is_shared()
        worker.fit(model)

    monkeypatch.setattr(torch.multiprocessing, "start_processes", in_this_process)
    monkeypatch.setattr(torch.multiprocessing, "get_context", lambda _: queue)
    monkeypatch.setattr("tempfile.mkdtemp", os.getcwd)
    launcher.launch(fit, trainer=main)
    assert (main.global_step, main.current_epoch) == (4, 2)
    assert main.fit_loop.epoch_loop.total_batch_idx == 3


# LightningCLI.


def test_the_hooks_of_the_command_line_run_in_order(patches, monkeypatch):
    class Own(cli.OptimizerHookMixin, cli.HookedCLI):
        @staticmethod
        def subcommands():
            return {"fit": cli.HookedCLI.subcommands()["fit"]}

        def _attach_optimizer(self, subcommand):
            with Patches() as meanwhile:
                meanwhile.replace(self.model, "parameters", lambda: [self.model.layer.bias])
                super()._attach_optimizer(subcommand)

    events = []
    order = [
        "_build_parser",
        "_read_checkpoint",
        "_apply_seed",
        "_attach_optimizer",
        "_build_trainer",
        "_execute",
    ]
    for name in order:
        record(patches, Own, name, events)
    monkeypatch.setattr(sys, "argv", ["any"])
    with pytest.warns(UserWarning, match="will be overridden"):
        built = Own(
            BoringModel,
            trainer_defaults=QUIET,
            save_config_callback=None,
            args=["fit", "--seed_everything=3", "--optimizer=SGD"],
        )
    assert events == order
    assert cli.config_value(built, "seed_everything") == torch.initial_seed() == 3
    assert cli.config_value(built, "trainer").max_epochs == built.trainer.max_epochs == 1
    assert cli.config_value(built, "model", instantiated=True) is built.model
    assert "--ckpt_path" in cli.subcommand_parser(built, "fit").format_usage()
    [optimizer] = built.trainer.optimizers
    assert optimizer.param_groups[0]["params"] == [built.model.layer.bias]
    made = built.model.configure_optimizers.__func__.keywords
    assert made == {"optimizer": optimizer, "lr_scheduler": None}
    assert built.trainer.global_step == 2


class Counting(BoringModel):
    """Records epoch, batch index, step and data of each batch, and calls ``act`` inside the optimizer step."""

    def __init__(self, act):
        super().__init__()
        self.act, self.seen = act, []

    def train_dataloader(self):
        return DataLoader(range(4))

    def training_step(self, batch, batch_idx):
        self.seen.append((self.current_epoch, batch_idx, self.global_step, int(batch)))
        return self.layer.bias.sum()

    def on_train_epoch_start(self):
        self.seen.append(self.current_epoch)

    def optimizer_step(self, *args, **kwargs):
        super().optimizer_step(*args, **kwargs)
        self.act(self.trainer)


@pytest.mark.parametrize("reloads", [0, 1])
def test_a_running_loop_can_be_moved(reloads):
    settings = {
        "max_epochs": 3,
        "limit_train_batches": 4,
        "reload_dataloaders_every_n_epochs": reloads,
    }
    positions = []
    straight = Counting(lambda trainer: positions.append(position.loop_position(trainer)))
    make_trainer(**settings).fit(straight)

    def move(trainer):
        if trainer.global_step == 0:
            position.move_to(trainer, positions[5])
            assert trainer.current_epoch == 1
            position.restart_batches(trainer)
            position.discard_batches(trainer, position.num_batches_read(trainer))

    moved, trainer = Counting(move), make_trainer(**settings)
    trainer.fit(moved)
    assert moved.seen == [0, (0, 0, 0, 0), 1, (1, 2, 6, 2), (1, 3, 7, 3), *straight.seen[10:]]
    assert loops.num_stepped_batches(trainer) == trainer.global_step == 12


def test_a_guarded_model_checkpoint_neither_writes_nor_removes(patches, tmp_path):
    saver = ModelCheckpoint(tmp_path / "saved", "{step}", save_last=True, every_n_train_steps=1)
    trainer = make_trainer(callbacks=[saver], enable_checkpointing=True)
    checkpoints.guard_model_checkpoints(patches, trainer, lambda: trainer.global_step == 1)
    trainer.fit(BoringModel())
    steps = {x.name: torch.load(x)["global_step"] for x in (tmp_path / "saved").iterdir()}
    assert steps == {"step=1.ckpt": 1, "last.ckpt": 1}


def test_requeue_checkpoints_skip_the_numbers_of_other_jobs(patches, tmp_path):
    trainer = make_trainer()
    (tmp_path / "hpc_ckpt_4.ckpt").touch()
    checkpoints.space_requeue_versions(patches, trainer, index=1, count=3)
    assert trainer._checkpoint_connector.hpc_save_path(tmp_path).endswith("hpc_ckpt_7.ckpt")


def test_a_checkpoint_in_memory_restores_the_optimizer():
    trainer = make_trainer()
    trainer.fit(BoringModel())
    checkpoint = checkpoints.dump_checkpoint(trainer)
    checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 7.0
    checkpoint["lr_schedulers"][0]["last_epoch"] = 9
    checkpoints.restore_plugins(trainer, checkpoint)
    assert trainer.optimizers[0].param_groups[0]["lr"] == 7.0
    assert trainer.lr_scheduler_configs[0].scheduler.last_epoch == 9


def test_validation_runs_inside_the_end_of_a_batch(patches):
    events = []
    trainer = make_trainer(
        limit_train_batches=1,
        limit_val_batches=1,
        num_sanity_val_steps=0,
        on_train_batch_end=lambda *_: events.append("batch"),
        on_validation_start=lambda *_: events.append("validation"),
    )
    record(patches, trainer.fit_loop.epoch_loop, "on_advance_end", events)
    record(patches, trainer.fit_loop.epoch_loop.val_loop, "run", events)
    trainer.fit(BoringModel())
    assert events == ["batch", "on_advance_end", "run", "validation"]


@pytest.mark.parametrize("kind", [CSVLogger, TensorBoardLogger])
def test_a_renamed_logger_takes_the_next_free_version(tmp_path, kind):
    (tmp_path / "new" / "version_0").mkdir(parents=True)
    logger = kind(tmp_path, "old", version="fixed")
    modules.rename_logger(logger, "new")
    assert logger.log_dir == str(tmp_path / "new" / "version_1")


def test_hooks_of_a_batch_are_seen_one_by_one_before_that_of_the_strategy(patches):
    events, module = [], BoringModel()
    trainer = make_trainer(limit_train_batches=1, limit_val_batches=1, num_sanity_val_steps=0)
    (callback,) = trainer.callbacks
    callback.on_train_batch_start = lambda _, __, batch, index: events.append(id(batch))
    names = [
        loops.hook_name(owner, f"on_{stage}_batch_start")
        for stage in ("train", "validation")
        for owner in (callback, module)
    ]

    def after_hook(name):
        events.extend([name] * (name in names))

    loops.watch_hooks(trainer, patches, lambda batch: events.append(id(batch)), after_hook)
    record(patches, trainer.strategy, "on_train_batch_start", events)
    record(patches, trainer.strategy, "teardown", events)
    trainer.fit(module)
    batch, validation = events[0], events[5]
    training = [batch, batch, *names[:2], "on_train_batch_start"]
    assert events == [*training, validation, *names[2:], "teardown"]


@pytest.mark.parametrize("entry", ["fit", "validate", "test", "predict"])
def test_a_function_runs_between_the_two_kinds_of_end_hooks(patches, entry):
    stage, events = {"fit": "validation", "validate": "validation"}.get(entry, entry), []
    hooks = Callback()

    def start(trainer, _):
        loops.before_end_hooks(trainer, patches, lambda: events.append("function"))

    setattr(hooks, f"on_{stage}_epoch_start", start)
    setattr(hooks, f"on_{stage}_end", lambda *_: events.append("first end hook"))
    module = BoringModel()
    setattr(module, f"on_{stage}_epoch_end", lambda: events.append("last epoch end hook"))
    limits = {f"limit_{name}_batches": 1 for name in ("train", "val", "test", "predict")}
    run = make_trainer(callbacks=[hooks], max_epochs=1, num_sanity_val_steps=0, **limits)
    getattr(run, entry)(module)
    assert events == ["last epoch end hook", "function", "first end hook"]


@pytest.mark.parametrize("reload", [0, 1])
@pytest.mark.parametrize("is_lazy", [False, True])
def test_the_fit_loop_makes_each_iterator_inside_the_context(patches, reload, is_lazy):
    inside, made, in_hooks = [], [], []

    class Loader(DataLoader):
        def __iter__(self):
            return self.lazily() if is_lazy else super().__iter__()

        def lazily(self):
            yield from super().__iter__()

        def _get_iterator(self):
            made.append(inside == [self])
            return super()._get_iterator()

    @contextmanager
    def context():
        inside.append(trainer.train_dataloader)
        yield
        inside.pop()

    hooks = "on_train_start", "on_train_epoch_start", "on_train_batch_start"
    watcher = LambdaCallback(**dict.fromkeys(hooks, lambda *_: in_hooks.extend(inside)))
    settings = {"max_epochs": 3, "reload_dataloaders_every_n_epochs": reload}
    trainer = Trainer(**QUIET | settings, callbacks=[watcher])
    loops.around_iterator_creation(trainer, patches, context)
    trainer.fit(BoringModel(), Loader(torch.zeros(4, 32)))
    assert len(made) >= 3
    assert all(made)
    assert not in_hooks


def test_the_fit_loop_runs_without_its_end_if_no_step_is_left(patches):
    events, trainer = [], make_trainer()
    for name in "run", "on_run_end":
        record(patches, trainer.fit_loop, name, events)
    for _ in range(2):
        trainer.fit(BoringModel())
    assert events == ["run", "on_run_end", "run"]


def test_backward_and_clipping_pass_through_the_precision_plugin(patches):
    class Clipping(ManualOptimBoringModel):
        def on_after_backward(self):
            self.clip_gradients(self.optimizers(), 1.0, "norm")

    events, trainer, model = [], make_trainer(limit_train_batches=1), Clipping()
    for name in "pre_backward", "post_backward", "clip_gradients":
        record(patches, trainer.precision_plugin, name, events)
    trainer.fit(model)
    assert events == ["pre_backward", "post_backward", "clip_gradients"]


def test_only_the_statistics_epoch_of_swa_skips_the_backward_pass():
    seen, model = [], BoringModel()
    model.layer = torch.nn.Sequential(torch.nn.BatchNorm1d(32), model.layer)
    model.train_dataloader = lambda: DataLoader(torch.randn(4, 32), 2)
    reader = LambdaCallback(on_train_batch_end=lambda x, *_: seen.append(loops.skips_backward(x)))
    callbacks = [StochasticWeightAveraging(0.1, 1, device=None), reader]
    Trainer(**QUIET, callbacks=callbacks).fit(model)
    assert seen == [False, False, True, True]


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("reload", [0, 1])
def test_every_batch_passes_the_reader_and_hooks_see_the_loaders(patches, reload, is_early):
    events = []
    data = DataLoader(torch.zeros(2, 32))

    def reader(source, start):
        assert source.loader is data
        for batch in start():
            assert fetching.fetches_for_validation(trainer) != source.is_training
            events.append("train" if source.is_training else "validate")
            yield batch

    class Module(BoringModel):
        def on_fit_start(self):
            assert not is_early or trainer.estimated_stepping_batches == 4
            fetching.read_through(trainer, patches, reader)
            fetching.after_fetches(trainer, patches, lambda: events.append("fetched"))

        def on_train_batch_end(self, output, batch, index):
            assert trainer.fit_loop._combined_loader.flattened == [data]
            assert fetching.fetches_next(trainer) == (index == 0)
            assert not fetching.has_stream_ended(trainer)

    settings = {"max_epochs": 2, "num_sanity_val_steps": 0, "limit_val_batches": 2}
    trainer = Trainer(**QUIET | settings, reload_dataloaders_every_n_epochs=reload)
    trainer.fit(Module(), data, data)
    assert events == (["train", "fetched"] * 2 + ["validate"] * 2) * 2

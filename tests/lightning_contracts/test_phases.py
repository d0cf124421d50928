"""Which hooks run inside the methods that the strategies wrap to show them the averaged model."""

from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.demos.boring_classes import BoringModel

from lightning_sgd._lightning.checkpoints import wrap_dump_checkpoint
from lightning_sgd._lightning.patches import Patches

HOOKS = {
    "on_validation_start": ["run", "on_run_start"],
    "on_validation_epoch_start": ["run", "on_run_start"],
    "on_validation_batch_start": ["run"],
    "on_validation_epoch_end": ["run", "on_run_end"],
    "on_validation_end": ["run", "on_run_end"],
    "on_save_checkpoint": ["dump"],
    "on_train_end": ["end"],
}


def test_hooks_run_inside_the_wrapped_methods(tmp_path):
    stack, seen = [], {}

    def entering(name):
        def wrapper(original, *args):
            stack.append(name)
            result = original(*args)
            stack.pop()
            return result

        return wrapper

    notes = {hook: lambda *args, hook=hook: seen.update({hook: [*stack]}) for hook in HOOKS}
    trainer = Trainer(
        accelerator="cpu",
        callbacks=[LambdaCallback(**notes)],
        default_root_dir=tmp_path,
        logger=False,
        enable_progress_bar=False,
        max_epochs=1,
        limit_train_batches=1,
        limit_val_batches=1,
    )
    with Patches() as patches:
        for name in "run", "on_run_start", "on_run_end":
            patches.wrap(trainer.fit_loop.epoch_loop.val_loop, name, entering(name))
        patches.wrap(trainer.fit_loop, "on_run_end", entering("end"))
        wrap_dump_checkpoint(patches, trainer, entering("dump"))
        trainer.fit(BoringModel())
    assert seen == HOOKS

"""A recurrent classifier for the study of skewed data, and a probe of the drift correction."""

from lightning.pytorch import Callback, LightningModule, Trainer
from torch import Tensor, nn

from benchmarks.studies.other_models import SmallImages
from lightning_sgd._run.reporter import HasFindings
from lightning_sgd.study.models import NUM_CLASSES


class _RowReader(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gru = nn.GRU(28, 48, batch_first=True)
        self.head = nn.Linear(48, NUM_CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        _, last = self.gru(images.reshape(-1, 7, 28))
        logits: Tensor = self.head(last[0])
        return logits


class GRU(SmallImages):
    """One recurrent layer that reads an image two rows at a time."""

    def __init__(self) -> None:
        super().__init__(_RowReader())


class CorrectionStart(Callback):
    """Log ``correction_start``, the step at which the strategy began to correct the drift, if it did."""

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Read the findings so far, which only rank 0 has."""
        assert isinstance(trainer.strategy, HasFindings)
        for finding in trainer.strategy.findings:
            if finding.code == "skewed_data":
                step = float(finding.values["step"])
                pl_module.log("correction_start", step, rank_zero_only=True)

"""How each library trains one of its models on synthetic data, and where its user adds a plug-in."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from pkgutil import resolve_name
from typing import Any, TypeAlias

import lightning.pytorch as L  # noqa: N812 - Lightning's own convention
import numpy as np
import torch

import lightning_sgd

BATCH_SIZE, NUM_EPOCHS = 16, 8

Shipped: TypeAlias = Callable[[], Any]
"""Saves the trained model in its library's way, loads it without callbacks, and returns predictions."""


@dataclass(frozen=True)
class Additions:
    """What a user adds; callbacks are class paths with arguments, as in YAML."""

    callbacks: dict[str, dict[str, Any]] = field(default_factory=dict)
    strategy: str = "auto"
    optimizer: str | None = None

    def trainer_arguments(self) -> dict[str, Any]:
        """Return the arguments of a Trainer."""
        callbacks = [resolve_name(path)(**settings) for path, settings in self.callbacks.items()]
        hardware = {"accelerator": "cpu", "devices": 1 if self.strategy == "auto" else 2}
        return {**hardware, "strategy": self.strategy, "callbacks": callbacks}

    def optimizer_argument(self, name: str) -> dict[str, Any]:
        """Return the optimizer's class under the library's name for it, if there is one."""
        return {name: getattr(lightning_sgd, self.optimizer)} if self.optimizer else {}


@dataclass(frozen=True)
class Library:
    """A library, the modules to import before forking, and the two lines that its user needs."""

    train: Callable[[Additions], Shipped]
    modules: tuple[str, ...]
    model: str
    trainer_line: str
    optimizer_line: str


def forecasting(added: Additions) -> Shipped:
    """Train a Temporal Fusion Transformer."""
    from pytorch_forecasting import TemporalFusionTransformer, TimeSeriesDataSet
    from pytorch_forecasting.data.examples import generate_ar_data

    data = generate_ar_data(seasonality=3.0, timesteps=32, n_series=10).astype({"series": str})
    train = TimeSeriesDataSet(
        data[data.time_idx < 26],
        time_idx="time_idx",
        target="value",
        group_ids=["series"],
        max_encoder_length=8,
        max_prediction_length=3,
        time_varying_unknown_reals=["value"],
        add_relative_time_idx=True,
    )
    val = TimeSeriesDataSet.from_dataset(train, data, predict=True, stop_randomization=True)
    model = TemporalFusionTransformer.from_dataset(
        train, hidden_size=8, learning_rate=0.01, **added.optimizer_argument("optimizer")
    )
    trainer = L.Trainer(max_epochs=NUM_EPOCHS, gradient_clip_val=0.1, **added.trainer_arguments())
    trainer.fit(model, train.to_dataloader(True, BATCH_SIZE), val.to_dataloader(False, BATCH_SIZE))

    def shipped() -> Any:
        file = trainer.checkpoint_callback.best_model_path  # type: ignore[union-attr]  # the default one
        loaded = TemporalFusionTransformer.load_from_checkpoint(file, weights_only=False)
        return loaded.predict(val, trainer_kwargs={"accelerator": "cpu"})

    return shipped


def chemprop(added: Additions) -> Shipped:
    """Train a message-passing network on molecules."""
    from chemprop import data, models, nn

    draw, groups = random.Random(0), ["C", "CO", "N", "C(C)", "C(=O)"]
    smiles = ["C" + "".join(draw.choices(groups, k=draw.randint(1, 6))) for _ in range(192)]
    targets = [np.array([10 * each.count("O") / len(each) + draw.gauss(0, 0.3)]) for each in smiles]
    points = list(map(data.MoleculeDatapoint.from_smi, smiles, targets))
    train, val = data.MoleculeDataset(points[:160]), data.MoleculeDataset(points[160:])
    train.cache = val.cache = True
    head = nn.RegressionFFN(input_dim=32, hidden_dim=32)
    model = models.MPNN(nn.BondMessagePassing(d_h=32), nn.MeanAggregation(), head, batch_norm=True)
    if added.optimizer:  # chemprop has no argument for it
        optimizer = getattr(lightning_sgd, added.optimizer)
        model.configure_optimizers = lambda: optimizer(model.parameters())
    L.Trainer(max_epochs=NUM_EPOCHS, **added.trainer_arguments()).fit(
        model,
        data.build_dataloader(train, BATCH_SIZE),
        data.build_dataloader(val, BATCH_SIZE, shuffle=False),
    )

    def shipped() -> Any:
        models.save_model("model.pt", model)
        batch = next(iter(data.build_dataloader(val, BATCH_SIZE, shuffle=False)))
        return models.MPNN.load_from_file("model.pt").eval()(batch.bmg)

    return shipped


def torchgeo(added: Additions) -> Shipped:
    """Train a segmentation network through ``torchgeo fit``."""
    from torchgeo.main import main

    callbacks = [{"class_path": path, "init_args": args} for path, args in added.callbacks.items()]
    task = {"model": "fcn", "in_channels": 3, "num_classes": 2, "num_filters": 8, "lr": 0.01}
    config = {
        "seed_everything": 0,
        "model": {"class_path": "SemanticSegmentationTask", "init_args": task},
        "data": {"class_path": f"{__package__}.tiles.TileDataModule"},
        "trainer": {**added.trainer_arguments(), "callbacks": callbacks, "max_epochs": NUM_EPOCHS},
    }
    if added.optimizer:
        config["optimizer"] = {"class_path": f"lightning_sgd.{added.optimizer}"}
    Path("config.json").write_text(json.dumps(config), encoding="utf-8")
    main(["fit", "--config", "config.json"])

    def shipped() -> Any:
        from torchgeo.trainers import SemanticSegmentationTask

        (file,) = Path().rglob("*.ckpt")
        images = torch.rand(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))
        return SemanticSegmentationTask.load_from_checkpoint(file, weights_only=False).eval()(
            images
        )

    return shipped


def geometric(added: Additions) -> Shipped:
    """Train a graph isomorphism network; the library has networks and data modules, and its user writes the module."""
    from torch_geometric.data import Data
    from torch_geometric.data.lightning import LightningDataset
    from torch_geometric.nn import GIN, global_add_pool

    class Model(L.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.network = GIN(8, 16, 2, 2, dropout=0.1, norm="batch")

        def training_step(self, data: Any) -> torch.Tensor:
            logits = global_add_pool(self.network(data.x, data.edge_index), data.batch)
            return torch.nn.functional.cross_entropy(logits, data.y)

        def validation_step(self, data: Any) -> None:
            self.log("val_loss", self.training_step(data), batch_size=data.num_graphs)

        def configure_optimizers(self) -> Any:
            optimizer = added.optimizer_argument("cls").get("cls", torch.optim.Adam)
            return optimizer(self.parameters(), lr=0.01)

    graphs = [
        Data(x, torch.randint(len(x), (2, 6)), y=(x[:, 0].sum() + torch.randn(1) > 0).long())
        for x in (torch.randn(3 + index % 5, 8) for index in range(192))
    ]
    data = LightningDataset(graphs[:160], graphs[160:], batch_size=BATCH_SIZE)
    L.Trainer(max_epochs=NUM_EPOCHS, **added.trainer_arguments()).fit(model := Model(), data)

    def shipped() -> Any:
        torch.save(model.state_dict(), "model.pt")
        (loaded := Model()).load_state_dict(torch.load("model.pt"))
        return loaded.eval().network(graphs[0].x, graphs[0].edge_index)

    return shipped


def _waves(num_series: int, length: int) -> Any:
    noise = np.random.default_rng(0).normal(0, 0.2, (num_series, length))
    return (np.sin(np.arange(length) / 3 + np.arange(num_series)[:, None]) + noise).astype("f")


def darts(added: Additions) -> Shipped:
    """Train N-BEATS."""
    from darts import TimeSeries
    from darts.models.forecasting.nbeats import NBEATSModel

    series = TimeSeries.from_values(_waves(1, 220)[0])
    model = NBEATSModel(
        input_chunk_length=12,
        output_chunk_length=3,
        num_stacks=2,
        num_layers=2,
        layer_widths=16,
        batch_size=BATCH_SIZE,
        n_epochs=NUM_EPOCHS,
        random_state=0,
        pl_trainer_kwargs=added.trainer_arguments(),
        **added.optimizer_argument("optimizer_cls"),
    )
    model.fit(series[:174], val_series=series[174:])
    if added.strategy == "auto":  # forked ranks cannot return predictions
        assert np.isfinite(model.predict(3).values()).all()

    def shipped() -> Any:
        model.save("model.pt", clean=True)
        loaded = NBEATSModel.load("model.pt", pl_trainer_kwargs={"accelerator": "cpu"})
        return loaded.predict(3, series[:174]).values()

    return shipped


def neuralforecast(added: Additions) -> Shipped:
    """Train N-HiTS; a sample of its data loader is a series, of which the step draws windows."""
    import pandas as pd
    from neuralforecast import NeuralForecast
    from neuralforecast.models import NHITS

    ids, times = np.divmod(np.arange(160 * 30), 30)
    table = pd.DataFrame({"unique_id": ids, "ds": times, "y": _waves(160, 30).ravel()})
    model = NHITS(
        h=3,
        input_size=12,
        mlp_units=3 * [[16, 16]],
        batch_size=BATCH_SIZE,
        windows_batch_size=64,
        max_steps=10 * NUM_EPOCHS,
        val_check_steps=10,
        **added.optimizer_argument("optimizer"),
        **added.trainer_arguments(),
    )
    forecaster = NeuralForecast([model], freq=1)
    forecaster.fit(table, val_size=3)
    if added.strategy == "auto":
        assert np.isfinite(forecaster.predict()["NHITS"]).all()

    def shipped() -> Any:
        forecaster.models[0].hparams.pop("callbacks", None)  # or the loaded model would use them
        forecaster.save("saved")
        return NeuralForecast.load("saved").predict()["NHITS"].to_numpy()

    return shipped


TRAINER = "`Trainer(callbacks=[...], strategy=...)`"
LIBRARIES = {
    "pytorch-forecasting": Library(
        forecasting,
        ("pytorch_forecasting",),
        "Temporal Fusion Transformer",
        TRAINER,
        "`from_dataset(data, optimizer=NovoGrad)`",
    ),
    "chemprop": Library(
        chemprop,
        ("chemprop",),
        "MPNN",
        TRAINER,
        "`model.configure_optimizers = lambda: NovoGrad(model.parameters())`",
    ),
    "torchgeo": Library(
        torchgeo,
        ("torchgeo.main",),
        "FCN, through `torchgeo fit`",
        "`--trainer.callbacks+=lightning_sgd.RankMonitor --trainer.strategy=local_sgd`",
        "`--optimizer=lightning_sgd.NovoGrad`",
    ),
    "torch-geometric": Library(
        geometric,
        ("torch_geometric",),
        "GIN, with `LightningDataset`",
        TRAINER,
        "`return NovoGrad(self.parameters())` in your `configure_optimizers`",
    ),
    "darts": Library(
        darts,
        ("darts.models.forecasting.nbeats",),
        "N-BEATS",
        '`NBEATSModel(..., pl_trainer_kwargs={"callbacks": [...], "strategy": ...})`',
        "`NBEATSModel(..., optimizer_cls=NovoGrad)`",
    ),
    "neuralforecast": Library(
        neuralforecast,
        ("neuralforecast.models",),
        "N-HiTS",
        "`NHITS(..., callbacks=[...], strategy=...)`",
        "`NHITS(..., optimizer=NovoGrad)`",
    ),
}

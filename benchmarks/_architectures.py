"""Small, healthy runs of common architectures, for the benchmarks of what the monitors say.

They train on scikit-learn's digits or on generated data, and need the ``huggingface`` extra.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import transformers
from lightning.pytorch import LightningModule
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, Subset, TensorDataset

DIGITS = load_digits()
NUM_DIGITS = 1792  # so that no batch is short
IMAGES = torch.tensor(DIGITS.data[:NUM_DIGITS]).float().view(-1, 1, 8, 8) / 16
LABELS = torch.tensor(DIGITS.target[:NUM_DIGITS])
LARGE_IMAGES = 2 * functional.interpolate(IMAGES, scale_factor=2, mode="bilinear") - 0.6
TOKENS = (2.9 * functional.avg_pool2d(IMAGES, 2).flatten(1)).long() + 3 * torch.arange(16)
"""Each of 16 patches has three tokens, for its brightness."""
SMALL_TRANSFORMER: dict[str, Any] = {
    "vocab_size": 64,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}


class Task(LightningModule):
    """A network, its loss as a function of the network and the columns of a batch, and its data."""

    def __init__(
        self,
        net: nn.Module,
        loss: Callable[..., Tensor],
        columns: Sequence[Tensor],
        *,
        epochs: int,
        lr: float = 1e-3,
        batch_size: int = 32,
        optimizer: Callable[..., torch.optim.Optimizer] = torch.optim.AdamW,
    ) -> None:
        super().__init__()
        self.net = net.train()
        self.loss = loss
        self.samples = TensorDataset(*columns)
        self.epochs = epochs
        self.lr = lr
        self.batch_size = batch_size
        self.make_optimizer = optimizer

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        return self.loss(self.net, *batch)

    def validation_step(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        return self.loss(self.net, *batch)

    def train_dataloader(self) -> DataLoader[Any]:
        """Shuffle the samples."""
        return DataLoader(self.samples, self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader[Any]:
        """Take two batches of the training data: what matters is the evaluation mode."""
        return DataLoader(Subset(self.samples, range(2 * self.batch_size)), self.batch_size)

    def configure_optimizers(self) -> Any:
        """Keep the learning rate constant."""
        return self.make_optimizer(self.parameters(), lr=self.lr)


def mlp(*sizes: int, activation: Callable[[], nn.Module] = nn.ReLU) -> nn.Sequential:
    """Stack linear layers, with activations between them."""
    layers: list[nn.Module] = []
    for before, after in pairwise(sizes):
        layers += [nn.Linear(before, after), activation()]
    return nn.Sequential(*layers[:-1])


def _zero_linear(num_inputs: int, num_outputs: int) -> nn.Linear:
    layer = nn.Linear(num_inputs, num_outputs)
    nn.init.zeros_(layer.weight)
    nn.init.zeros_(layer.bias)
    return layer


def _own_loss(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
    loss: Tensor = net(x, labels=labels).loss
    return loss


class _DiTBlock(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.modulation = _zero_linear(32, 6 * 32)
        self.attention = nn.MultiheadAttention(32, 2, batch_first=True)
        self.mlp = mlp(32, 64, 32, activation=nn.GELU)

    def forward(self, x: Tensor, time: Tensor) -> Tensor:
        first, second = self.modulation(time)[:, None].chunk(2, -1)
        scale, shift, gate = first.chunk(3, -1)
        hidden = functional.layer_norm(x, (32,)) * (1 + scale) + shift
        x = x + gate * self.attention(hidden, hidden, hidden, need_weights=False)[0]
        scale, shift, gate = second.chunk(3, -1)
        hidden = functional.layer_norm(x, (32,)) * (1 + scale) + shift
        update: Tensor = gate * self.mlp(hidden)
        return x + update


class _DiT(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.time = mlp(32, 32, 32, activation=nn.SiLU)
        self.patches = nn.Conv2d(1, 32, 2, 2)
        self.positions = nn.Parameter(torch.randn(16, 32) / 4)
        self.blocks = nn.ModuleList(_DiTBlock() for _ in range(2))
        self.head = _zero_linear(32, 4)

    def forward(self, x: Tensor, time: Tensor) -> Tensor:
        angles = 1000 * time[:, None] * 1e4 ** (-torch.arange(16) / 16)
        time = functional.silu(self.time(torch.cat([angles.sin(), angles.cos()], 1)))
        x = self.patches(x).flatten(2).mT + self.positions
        for block in self.blocks:
            x = block(x, time)
        return functional.pixel_shuffle(self.head(x).mT.unflatten(2, (4, 4)), 2)


def _denoise(net: nn.Module, x: Tensor) -> Tensor:
    time = torch.rand(len(x))
    noise = torch.randn_like(x)
    angle = time.view(-1, 1, 1, 1) * math.pi / 2
    return functional.mse_loss(net(angle.cos() * x + angle.sin() * noise, time), noise)


def dit() -> Task:
    """A diffusion transformer, whose modulations and head start at zero."""
    return Task(_DiT(), _denoise, [2 * IMAGES - 1], epochs=5, lr=3e-3)


def dit_with_one_sample() -> Task:
    """The same at batch size 1."""
    return Task(_DiT(), _denoise, [2 * IMAGES[:100] - 1], epochs=3, lr=2e-3, batch_size=1)


def _resnet_config(*widths: int, **settings: Any) -> Any:
    depths = [1] * len(widths)
    settings |= {"num_channels": 1, "embedding_size": 16, "layer_type": "basic"}
    return transformers.ResNetConfig(hidden_sizes=list(widths), depths=depths, **settings)


def detr(lr: float = 1e-3) -> Task:
    """A detector with learned queries. All images have the same box, so that its box head may become constant."""

    def loss(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
        box = torch.tensor([[0.5, 0.5, 0.6, 0.9]])
        targets: Any = [{"class_labels": label[None], "boxes": box} for label in labels]
        return _own_loss(net, x, targets)

    settings: dict[str, Any] = {
        "backbone_config": _resnet_config(16, out_features=["stage1"]),
        "num_channels": 1,
        "d_model": 32,
        "encoder_layers": 1,
        "decoder_layers": 2,
        "encoder_ffn_dim": 64,
        "decoder_ffn_dim": 64,
        "encoder_attention_heads": 2,
        "decoder_attention_heads": 2,
        "num_queries": 3,
        "num_labels": 10,
    }
    net = transformers.DetrForObjectDetection(transformers.DetrConfig(**settings))
    columns = [column[LABELS < 3][:512] for column in (LARGE_IMAGES, LABELS)]
    return Task(net.requires_grad_(), loss, columns, epochs=4, lr=lr, batch_size=8)


def perceiver(lr: float = 2e-3) -> Task:
    """A classifier whose learned latents attend to the tokens."""
    settings: dict[str, Any] = {
        "num_latents": 8,
        "d_latents": 32,
        "d_model": 32,
        "num_self_attends_per_block": 1,
        "num_self_attention_heads": 2,
        "num_cross_attention_heads": 2,
        "vocab_size": 192,
        "max_position_embeddings": 64,
        "num_labels": 10,
    }
    net = transformers.PerceiverForSequenceClassification(transformers.PerceiverConfig(**settings))
    return Task(net, _own_loss, [TOKENS, LABELS], epochs=6, lr=lr)


def efficientnet() -> Task:
    """Two blocks with squeeze-and-excitation, and dropout before the head."""
    settings: dict[str, Any] = {
        "num_channels": 1,
        "width_coefficient": 0.25,
        "depth_coefficient": 1.0,
        "kernel_sizes": [3, 3],
        "in_channels": [32, 128],
        "out_channels": [128, 128],
        "strides": [1, 2],
        "num_block_repeats": [1, 1],
        "expand_ratios": [1, 2],
        "hidden_dim": 320,
        "num_labels": 10,
        "dropout_rate": 0.2,
    }
    config = transformers.EfficientNetConfig(**settings)
    net = transformers.EfficientNetForImageClassification(config)
    for layer in net.modules():
        if isinstance(layer, nn.BatchNorm2d):
            layer.reset_parameters()  # the library starts their scales near zero
    return Task(net, _own_loss, [IMAGES, LABELS], epochs=5, lr=3e-3)


def mixtral() -> Task:
    """A mixture of experts that predicts padded walks on a random graph, 16 tokens by 16 samples."""

    def loss(net: nn.Module, tokens: Tensor, mask: Tensor) -> Tensor:
        labels = tokens.masked_fill(mask == 0, -100)
        value: Tensor = net(input_ids=tokens, attention_mask=mask, labels=labels).loss
        return value

    num_walks, length = 1024, 16
    successors = torch.randint(2, 64, (64, 3))
    steps = [torch.randint(2, 64, (num_walks,))]
    for _ in range(length - 1):
        steps.append(successors[steps[-1], torch.randint(3, (num_walks,))])
    mask = (torch.arange(length) < torch.randint(4, length + 1, (num_walks, 1))).long()
    settings = {"num_key_value_heads": 2, "num_local_experts": 4, "output_router_logits": True}
    net = transformers.MixtralForCausalLM(
        transformers.MixtralConfig(**SMALL_TRANSFORMER | settings)
    )
    return Task(net, loss, [torch.stack(steps, 1) * mask, mask], epochs=4, lr=3e-3, batch_size=16)


def bert(lr: float = 1e-3) -> Task:
    """A classifier with dropout, whose class token hardly depends on the input before training."""
    config = transformers.BertConfig(**SMALL_TRANSFORMER | {"num_labels": 10})
    tokens = functional.pad(TOKENS + 2, (1, 0), value=1)
    net = transformers.BertForSequenceClassification(config)
    return Task(net, _own_loss, [tokens, LABELS], epochs=5, lr=lr)


def vae() -> Task:
    """A variational autoencoder, which also draws noise in validation."""

    def loss(net: nn.ModuleList, x: Tensor) -> Tensor:
        encoder, decoder = net
        mean, log_variance = encoder(x).chunk(2, 1)
        logits = decoder(mean + torch.randn_like(mean) * (log_variance / 2).exp())
        error = functional.binary_cross_entropy_with_logits(logits, x, reduction="sum")
        divergence: Tensor = (mean**2 + log_variance.exp() - 1 - log_variance).sum() / 2
        return (error + 0.3 * divergence) / len(x)

    net = nn.ModuleList([mlp(64, 64, 16), mlp(8, 64, 64)])
    return Task(net, loss, [IMAGES.flatten(1)], epochs=10, lr=3e-3)


def _generator_loss(net: nn.ModuleList, real: Tensor) -> Tensor:
    generator, discriminator = net
    return functional.softplus(-discriminator(generator(torch.randn(len(real), 16)))).mean()


class _GAN(Task):
    def __init__(self) -> None:
        generator = mlp(16, 64, 64, 64).append(nn.Sigmoid())
        discriminator = mlp(64, 64, 64, 1, activation=partial(nn.LeakyReLU, 0.2))
        net = nn.ModuleList([generator, discriminator])
        super().__init__(net, _generator_loss, [IMAGES.flatten(1)], epochs=15)
        self.automatic_optimization = False

    def training_step(self, batch: list[Tensor]) -> Tensor:
        generator, discriminator = self.net.children()
        optimizers: Any = self.optimizers()
        fake = generator(torch.randn(len(batch[0]), 16))
        self._step(optimizers[0], functional.softplus(-discriminator(fake)).mean())
        logits = torch.cat([-discriminator(batch[0]), discriminator(fake.detach())])
        loss = 2 * functional.softplus(logits).mean()
        self._step(optimizers[1], loss)
        return loss.detach()

    def _step(self, optimizer: Any, loss: Tensor) -> None:
        optimizer.zero_grad()
        self.manual_backward(loss)
        optimizer.step()

    def configure_optimizers(self) -> Any:
        return [
            torch.optim.Adam(x.parameters(), self.lr, (0.5, 0.999)) for x in self.net.children()
        ]


def gan() -> Task:
    """Two networks under manual optimization."""
    return _GAN()


def nerf() -> Task:
    """A radiance field of a colored ball, with 12 points on each ray."""

    def render(density: Tensor, color: Tensor) -> Tensor:
        weights = (1 - (-density).exp()) * (density - density.cumsum(1)).exp()
        pixels: Tensor = (weights * color).sum(1) + 1 - weights.sum(1)
        return pixels

    def loss(net: nn.Module, points: Tensor, pixels: Tensor) -> Tensor:
        angles = (points[..., None] * 2 ** torch.arange(3)).flatten(2)
        density, color = net(torch.cat([points, angles.sin(), angles.cos()], -1)).split([1, 3], -1)
        return functional.mse_loss(render(functional.softplus(density), color.sigmoid()), pixels)

    origins = 2 * functional.normalize(torch.randn(4096, 3))
    directions = functional.normalize(0.6 * torch.randn(4096, 3) - origins)
    points = origins[:, None] + directions[:, None] * torch.linspace(1, 3, 12)[:, None]
    pixels = render(3.0 * (points.norm(dim=-1, keepdim=True) < 0.5), (4 * points).sigmoid())
    net = mlp(21, 64, 64, 64, 4)
    return Task(
        net, loss, [points, pixels], epochs=6, lr=2e-3, batch_size=64, optimizer=torch.optim.Adam
    )


def pinn() -> Task:
    """A physics-informed network for u'' = -π² sin(πx), with u = 0 at both ends."""

    @torch.enable_grad()
    def loss(net: nn.Module, x: Tensor) -> Tensor:
        x = x.clone().requires_grad_()
        (slope,) = torch.autograd.grad(net(x).sum(), x, create_graph=True)
        (curvature,) = torch.autograd.grad(slope.sum(), x, create_graph=True)
        source = -(math.pi**2) * (math.pi * x.detach()).sin()
        boundary: Tensor = net(torch.tensor([[-1.0], [1.0]])).square().mean()
        return functional.mse_loss(curvature, source) + boundary

    net = mlp(1, 32, 32, 32, 1, activation=nn.Tanh)
    return Task(net, loss, [2 * torch.rand(2048, 1) - 1], epochs=8, lr=2e-3)


def resnet() -> Task:
    """Two residual blocks, under SGD with momentum and weight decay."""
    net = transformers.ResNetForImageClassification(_resnet_config(16, 32, num_labels=10))
    sgd = partial(torch.optim.SGD, momentum=0.9, weight_decay=5e-4)
    return Task(net, _own_loss, [LARGE_IMAGES, LABELS], epochs=6, lr=0.03, optimizer=sgd)


ARCHITECTURES: dict[str, Callable[[], Task]] = {
    "DiT": dit,
    "DiT, batch size 1": dit_with_one_sample,
    "DETR": detr,
    "Perceiver": perceiver,
    "EfficientNet": efficientnet,
    "Mixtral": mixtral,
    "BERT": bert,
    "VAE": vae,
    "GAN": gan,
    "NeRF": nerf,
    "PINN": pinn,
    "ResNet": resnet,
}

"""Small self-supervised, retrieval and policy runs on scikit-learn's digits, each with a way to collapse."""

from __future__ import annotations

import copy

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks._architectures import IMAGES, LABELS, Task, mlp

PIXELS = IMAGES.flatten(1)


def _views(encoder: nn.Module, x: Tensor) -> list[Tensor]:
    return [encoder(x + 0.3 * torch.randn_like(x)) for _ in range(2)]


def _info_nce(first: Tensor, second: Tensor) -> Tensor:
    logits = functional.normalize(first) @ functional.normalize(second).T / 0.2
    return functional.cross_entropy(logits, torch.arange(len(logits)))


def siamese(lr: float) -> Task:
    """Two noisy views are drawn together, and nothing keeps different images apart."""

    def loss(net: nn.Module, x: Tensor) -> Tensor:
        first, second = map(functional.normalize, _views(net, x))
        return functional.mse_loss(first, second)

    net = mlp(64, 128, 128, 64, activation=nn.Tanh)
    return Task(net, loss, [PIXELS], epochs=40, lr=lr, batch_size=128)


def simsiam(*, stops_gradient: bool) -> Task:
    """The same with batch normalization and a predictor."""

    def normalized(*sizes: int) -> nn.Sequential:
        return mlp(*sizes, activation=lambda: nn.Sequential(nn.BatchNorm1d(sizes[1]), nn.ReLU()))

    def loss(net: nn.ModuleList, x: Tensor) -> Tensor:
        encoder, predictor = net
        views = _views(encoder, x)
        targets = [view.detach() if stops_gradient else view for view in reversed(views)]
        pairs = zip(map(predictor, views), targets, strict=True)
        return -torch.stack([functional.cosine_similarity(*pair) for pair in pairs]).mean()

    net = nn.ModuleList([normalized(64, 128, 128, 64), normalized(64, 16, 64)])
    return Task(net, loss, [PIXELS], epochs=70, lr=0.01, batch_size=128)


def simclr() -> Task:
    """Each view has to pick its partner from the batch."""

    def loss(net: nn.Module, x: Tensor) -> Tensor:
        return _info_nce(*_views(net, x))

    return Task(mlp(64, 128, 128, 64), loss, [PIXELS], epochs=30, lr=3e-3, batch_size=128)


def supervised_contrastive() -> Task:
    """The embeddings of three classes, which rightly end in a plane."""

    def loss(net: nn.Module, x: Tensor, labels: Tensor) -> Tensor:
        first, second = map(functional.normalize, _views(net, x))
        matches = (labels[:, None] == labels).float()
        return functional.cross_entropy(first @ second.T / 0.2, functional.normalize(matches, p=1))

    columns = [column[LABELS < 3][:512] for column in (PIXELS, LABELS)]
    return Task(mlp(64, 128, 128, 64), loss, columns, epochs=50, lr=3e-3, batch_size=64)


def vicreg(*, decorrelates: bool) -> Task:
    """One term keeps each output varying, and another one keeps the outputs from being copies of each other."""

    def loss(net: nn.Module, x: Tensor) -> Tensor:
        first, second = _views(net, x)
        value = functional.mse_loss(first, second) + functional.relu(1 - second.std(0)).mean()
        if not decorrelates:
            return value
        covariance = second.T.cov()
        return value + (covariance - covariance.diag().diag()).square().sum() / (25 * 64)

    return Task(mlp(64, 128, 128, 64), loss, [PIXELS], epochs=30, lr=3e-3, batch_size=128)


def dino(*, centers: bool) -> Task:
    """A student matches the sharpened clusters of its moving average. Without centering, one cluster takes all."""

    def loss(net: nn.ModuleList, x: Tensor) -> Tensor:
        student, teacher = net
        with torch.no_grad():
            scores = torch.cat(_views(teacher, x))
            targets = ((scores - center) / 0.04).softmax(1)
            if net.training:
                for average, param in zip(teacher.parameters(), student.parameters(), strict=True):
                    average.lerp_(param, 0.05)
            if net.training and centers:
                center.lerp_(scores.mean(0), 0.1)
        return functional.cross_entropy(torch.cat(_views(student, x)) / 0.1, targets)

    center = torch.zeros(64)
    student = nn.Sequential(mlp(64, 128, 128, 32), nn.LayerNorm(32), nn.Linear(32, 64, bias=False))
    net = nn.ModuleList([student, copy.deepcopy(student).requires_grad_(False)])
    return Task(net, loss, [PIXELS], epochs=30, batch_size=128)


def two_towers(*, scale: float = 1.0) -> Task:
    """The upper half of an image retrieves the lower one, whose pixels are multiplied by ``scale`` and shifted."""

    def loss(net: nn.ModuleList, upper: Tensor, lower: Tensor) -> Tensor:
        return _info_nce(net[0](upper), net[1](lower))

    net = nn.ModuleList(mlp(32, 64, 64, 32, activation=nn.Tanh) for _ in range(2))
    upper, lower = PIXELS.chunk(2, 1)
    columns = [upper, scale * lower + 10 * (scale - 1)]
    return Task(net, loss, columns, epochs=30, lr=3e-3, batch_size=128)


class _Quantizer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.codes = nn.Parameter(torch.randn(64, 8) / 4)

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor]:
        nearest = self.codes[torch.cdist(x, self.codes).argmin(1)]
        commitment = functional.mse_loss(x, nearest.detach())
        loss = functional.mse_loss(nearest, x.detach()) + commitment / 4
        return x + (nearest - x).detach(), loss


def vq_vae() -> Task:
    """An autoencoder with four codes per image, from a codebook of 64."""

    def loss(net: nn.ModuleList, x: Tensor) -> Tensor:
        encoder, quantizer, decoder = net
        codes, value = quantizer(encoder(x).view(-1, 8))
        error: Tensor = functional.mse_loss(decoder(codes.view(-1, 32)), x) + value
        return error

    net = nn.ModuleList([mlp(64, 64, 32), _Quantizer(), mlp(32, 64, 64).append(nn.Sigmoid())])
    return Task(net, loss, [PIXELS], epochs=20, lr=2e-3, batch_size=64)


def _expert_actions() -> Tensor:
    return ((PIXELS - PIXELS.mean(0)) @ torch.randn(64, 4) / 2).tanh()


def cloned_policy(*, scale: float = 1.0, lr: float = 1e-3) -> Task:
    """A policy with a ``Tanh`` imitates four actions, from observations that are multiplied by ``scale``."""

    def loss(net: nn.Module, x: Tensor, actions: Tensor) -> Tensor:
        return functional.mse_loss(net(x), actions)

    net = mlp(64, 64, 64, 4).append(nn.Tanh())
    return Task(net, loss, [scale * PIXELS, _expert_actions()], epochs=10, lr=lr)


class _Actor(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.net = mlp(64, 64, 64, 4)

    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.net(x))


def actor_critic(*, scale: float = 1.0, lr: float = 1e-3) -> Task:
    """A critic learns the reward of random actions, and an actor climbs it, as in DDPG."""

    def loss(net: nn.ModuleList, x: Tensor, best: Tensor) -> Tensor:
        actor, critic = net
        actions = 2 * torch.rand_like(best) - 1
        rewards = -(actions - best).square().sum(1, keepdim=True)
        error = functional.mse_loss(critic(torch.cat([x / scale, actions], 1)), rewards)
        critic.requires_grad_(False)
        value: Tensor = critic(torch.cat([x / scale, actor(x)], 1)).mean()
        critic.requires_grad_(True)
        return error - value

    net = nn.ModuleList([_Actor(), mlp(68, 64, 64, 1)])
    return Task(net, loss, [scale * PIXELS, _expert_actions()], epochs=10, lr=lr)


def policy_gradient() -> Task:
    """REINFORCE with a ``Softmax`` over ten actions, a learned baseline and an entropy bonus."""

    def loss(net: nn.ModuleList, x: Tensor, labels: Tensor) -> Tensor:
        trunk, policy, baseline = net
        hidden = trunk(x)
        distribution = torch.distributions.Categorical(policy(hidden))
        actions = distribution.sample()
        advantages = (actions == labels).float() - baseline(hidden)[:, 0]
        gain = distribution.log_prob(actions) * advantages.detach() + distribution.entropy() / 20
        value: Tensor = advantages.square().mean() - gain.mean()
        return value

    policy = nn.Sequential(nn.Linear(64, 10), nn.Softmax(1))
    net = nn.ModuleList([mlp(64, 64, 64).append(nn.Tanh()), policy, nn.Linear(64, 1)])
    return Task(net, loss, [PIXELS, LABELS], epochs=10, lr=3e-3)

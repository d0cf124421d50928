"""The test for skewed data, on Gaussian gradients whose persistent part is known."""

import numpy as np
import pytest
import torch
from torch import nn

from lightning_sgd.functional.distributed.skew import (
    WIDTH,
    SampledGradients,
    SkewTest,
    concentration,
    sketch,
)

NUM_STEPS = 16


def make_tests(num_replicas, size=1):
    return [SkewTest(rank % size, size, num_replicas) for rank in range(size * num_replicas)]


def judge(tests, window):
    """Pass the sketches of all ranks, of shape (ranks, steps, WIDTH)."""
    pairs = list(zip(tests, torch.as_tensor(window), strict=True))
    sums = np.sum([test.terms(own) for test, own in pairs], axis=0).tolist()
    for test, own in pairs:
        test.update(own, sums)
    assert len({(test.cosine, test.is_skewed, test.is_equal) for test in tests}) == 1
    return tests[0]


def first_alarm(tests, windows):
    return next((i for i, x in enumerate(windows) if judge(tests, x).is_skewed), None)


@pytest.mark.oracle
@pytest.mark.parametrize("size", [1, 2])
def test_the_cosine_is_that_of_the_deviations_from_the_mean(size):
    random = np.random.default_rng(0)
    bias = random.normal(size=(3 * size, 1, WIDTH)) / 4
    windows = 2 + bias + random.normal(size=(2, 3 * size, NUM_STEPS, WIDTH))
    tests = make_tests(3, size)
    for window in windows:
        judge(tests, window)
    # A replica's gradient is the concatenation of its ranks' shards.
    sums = windows.sum(axis=2).reshape(2, 3, -1)
    first, second = (sums - sums.mean(axis=1, keepdims=True)).reshape(2, -1)
    expected = first @ second / np.linalg.norm(first) / np.linalg.norm(second)
    assert tests[0].cosine == pytest.approx(expected, abs=1e-9)


@pytest.mark.parametrize(("num_replicas", "rank"), [(2, 1), (2, 3), (4, 1), (4, WIDTH)])
def test_noise_of_any_dimension_raises_no_alarm(num_replicas, rank):
    random = np.random.default_rng(0)
    noise = random.normal(size=(400, num_replicas, NUM_STEPS, rank))
    windows = 0.3 + noise @ random.normal(size=(rank, WIDTH))
    assert first_alarm(make_tests(num_replicas), windows) is None


def test_skew_that_begins_late_is_noticed_within_a_few_windows():
    random = np.random.default_rng(0)
    windows = random.normal(size=(210, 4, NUM_STEPS, WIDTH))
    windows[200:] += random.normal(size=(4, 1, WIDTH)) / 2  # a cosine of 0.8
    assert 202 <= first_alarm(make_tests(4), windows) <= 204


def test_one_cosine_decides_nothing_on_any_number_of_replicas():
    window = np.random.default_rng(0).normal(size=(64, NUM_STEPS, WIDTH))
    assert first_alarm(make_tests(64), [window] * 3) == 2


def test_an_earlier_state_takes_the_verdict_back():
    window = np.random.default_rng(0).normal(size=(4, NUM_STEPS, WIDTH))
    tests = make_tests(4)
    before = tests[0].state_dict()
    assert first_alarm(tests, [window] * 3) == 2
    tests[0].load_state_dict(before)
    assert not tests[0].is_skewed


@pytest.mark.parametrize(
    ("scale", "difference", "is_equal"),
    [(1, 0, True), (1, 1e-7, True), (1, 1e-3, False), (0, 0, False)],
)
def test_nearly_equal_gradients_are_no_skew(scale, difference, is_equal):
    random = np.random.default_rng(0)
    common = scale * random.normal(size=(1, NUM_STEPS, WIDTH))
    window = common + difference * random.normal(size=(3, NUM_STEPS, WIDTH))
    tests = make_tests(3)
    assert first_alarm(tests, [window] * 10) is None
    assert tests[0].is_equal == is_equal


@pytest.mark.oracle
def test_the_concentration_is_that_of_the_covariance():
    rows = np.random.default_rng(0).normal(size=(NUM_STEPS, WIDTH)) * np.arange(WIDTH)
    eigenvalues = np.linalg.eigvalsh(np.cov(rows.T))
    expected = np.sum(eigenvalues**2) / np.sum(eigenvalues) ** 2
    assert concentration(torch.from_numpy(rows)) == pytest.approx(expected)


def test_the_sample_is_linear_in_gradients_of_any_format():
    torch.manual_seed(0)
    kernel = torch.randn(8, 16, 5, 5).contiguous(memory_format=torch.channels_last)
    values = [kernel, torch.randn(3, 2, dtype=torch.cfloat), torch.tensor(1.0), torch.empty(0)]
    params = [nn.Parameter(x) for x in [*values, torch.ones(9000), torch.ones(4, 2)]]
    sample = SampledGradients(params)
    for param in params[:4]:
        param.grad = param.detach().clone()
    params[-1].grad = torch.ones(4, 2).to_sparse()
    plain = sample.take(sample.one)
    assert plain.count_nonzero() == len(range(0, kernel.numel(), 5)) + 12 + 1 + 1
    for param in params[:4]:  # in another memory format, and scaled
        param.grad = 8 * param.grad.contiguous()
    first, second = sketch(torch.stack([plain, sample.take(8 * sample.one)]))
    torch.testing.assert_close(first, second)


def test_the_sample_of_a_large_model_is_small():
    params = [nn.Parameter(torch.empty(4096, 1024, device="meta")) for _ in range(300)]
    for param in params:
        param.grad = torch.empty_like(param)
    sample = SampledGradients(params)
    assert 3000 < len(sample.take(sample.one)) <= 4097

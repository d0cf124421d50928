"""Tests whether samples come from some normal distribution, for many samples at once.

All three compare the samples with normal ones of unknown mean and variance, so that neither shift nor scale matters.
They compute in float64 whatever the type of the samples, and return their results on its device.

Shapiro–Wilk and Jarque–Bera are computed by SciPy on the host, and Anderson–Darling on the device, where it agrees with
SciPy to 10⁻⁹. A sample needs at least 3 values, and at most 5000 for Shapiro–Wilk. Ties are allowed; constant or
non-finite rows give NaN. Anderson–Darling p-values use Stephens' approximation, without its rise beyond a statistic of
153.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd.functional.precision import float64_device

MIN_SAMPLES, MAX_SAMPLES = 3, 5000

# Stephens' approximation: from this A* on, the coefficients of ln p or of ln(1 - p).
_UPPER = ((0.6, (1.2937, -5.709, 0.0186)), (0.34, (0.9177, -4.279, -1.38)))
_LOWER = ((0.2, (-8.318, 42.796, -59.938)), (-math.inf, (-13.436, 101.14, -223.73)))
_TURNING_POINT = 5.709 / (2 * 0.0186)


class NormalityTest(NamedTuple):
    """Statistic and p-value of each row.

    The p-value is the probability of a statistic at least this extreme under normality.
    """

    statistic: Tensor
    p_value: Tensor


@check_arguments
def shapiro_wilk(samples: Tensor, dim: int = -1) -> NormalityTest:
    r"""Run the Shapiro-Wilk normality test with ``scipy.stats.shapiro``.

    .. math::
        W = \frac{\big(\sum_i a_i x_{(i)}\big)^2}{\sum_i (x_i - \bar x)^2}

    is the squared correlation of the sorted samples with weights *a*, close to the expected order statistics of normal
    samples: 1 for perfectly normal ones, less for others. The most powerful of the three against most alternatives.
    Ties are allowed; many ties are evidence against normality.

    Cost: a copy to the host, and one sort per row.

    Args:
        samples: Any number of dimensions; each row along ``dim`` is a sample of 3 to 5000 values.
        dim: Dimension along which to test.

    Returns:
        W and its p-value, in float64, without the dimension ``dim``; NaN for rows that are constant or not finite.

    Raises:
        ValueError: If there are fewer than 3 or more than 5000 values, where the p-value is not valid.

    Example:
        >>> w, p = shapiro_wilk(torch.arange(1.0, 13.0))
        >>> round(w.item(), 7), round(p.item(), 6)
        (0.9668964, 0.875731)

    Reference:
        Patrick Royston. Remark AS R94: A remark on algorithm AS 181: the W-test for normality. Applied Statistics,
        1995.
    """
    from scipy import stats

    return _with_scipy(stats.shapiro, _rows(samples, dim, MAX_SAMPLES))


@check_arguments
def anderson_darling(samples: Tensor, dim: int = -1) -> NormalityTest:
    r"""Run the Anderson-Darling normality test, a tail-weighted distance from the fitted normal distribution.

    .. math::
        A^2 = -n - \frac1n \sum_{i=1}^n (2i - 1)\,\big[\ln\Phi(y_{(i)}) + \ln\big(1 - \Phi(y_{(n+1-i)})\big)\big],
        \qquad y_i = \frac{x_i - \bar x}{s}

    The p-value is Stephens' approximation for :math:`A^2(1 + 0.75/n + 2.25/n^2)`, with a relative error of about 10 %
    below 0.2. The statistic and critical values match ``scipy.stats.anderson``.

    Cost: one sort per row in the input dtype, and two evaluations of log Φ per value.

    Args:
        samples: Any number of dimensions; each row along ``dim`` is a sample of at least 3 values.
        dim: Dimension along which to test.

    Returns:
        A² and its p-value, in float64, without the dimension ``dim``; NaN for rows that are constant or not finite.

    Raises:
        ValueError: If there are fewer than 3 values.

    Example:
        >>> a, p = anderson_darling(torch.arange(1.0, 13.0))
        >>> round(a.item(), 5), round(p.item(), 4)
        (0.15302, 0.9415)

    Reference:
        Michael A. Stephens. Tests based on EDF statistics. In: Goodness-of-fit techniques. 1986.
    """
    rows = _standardized(_sorted(_rows(samples, dim)))
    num = rows.shape[-1]
    # Rows have length one; times √(n − 1) they have the standard deviation one of n − 1 degrees of freedom.
    y = rows * math.sqrt(num - 1)
    odd = torch.arange(1, 2 * num, 2, dtype=y.dtype, device=y.device)
    # Not the logarithm of Φ, which is log 0 in the lower tail; and Φ(−y) for 1 − Φ(y), which cancels in the upper one.
    logs = torch.special.log_ndtr(y) + torch.special.log_ndtr(-y.flip(-1))
    statistic = -num - (logs @ odd) / num
    return NormalityTest(statistic, _stephens(statistic * (1 + 0.75 / num + 2.25 / num**2)))


@check_arguments
def jarque_bera(samples: Tensor, dim: int = -1) -> NormalityTest:
    r"""Run the Jarque-Bera normality test, based on the sample skewness S and excess kurtosis K.

    .. math::
        JB = \frac n6 \Big(S^2 + \frac{K^2}4\Big), \qquad p = e^{-JB/2}

    The p-value is asymptotic: at the 5 % level, the false positive rate is 3.8 % for 50 values and 4.7 % for 256.

    Cost: a copy to the host for ``scipy.stats.jarque_bera``, and no sort.

    Args:
        samples: Any number of dimensions; each row along ``dim`` is a sample of at least 3 values.
        dim: Dimension along which to test.

    Returns:
        JB and its p-value, in float64, without the dimension ``dim``; NaN for rows that are constant or not finite.

    Raises:
        ValueError: If there are fewer than 3 values.

    Example:
        >>> jb, p = jarque_bera(torch.arange(1.0, 13.0))
        >>> round(jb.item(), 6), round(p.item(), 4)
        (0.740281, 0.6906)

    Reference:
        Carlos M. Jarque, Anil K. Bera. Efficient tests for normality, homoscedasticity and serial independence of
        regression residuals. Economics Letters, 1980.
    """
    from scipy import stats

    return _with_scipy(stats.jarque_bera, _rows(samples, dim))


def _with_scipy(test: Callable[..., Any], rows: Tensor) -> NormalityTest:
    """Run a test on each row. SciPy would warn of constant rows, and lose the digits of extreme scales."""
    standardized = _standardized(rows).cpu().numpy()
    is_valid = np.isfinite(standardized).all(axis=-1)
    results = np.full((2, *is_valid.shape), np.nan)
    if is_valid.any():
        results[:, is_valid] = test(standardized[is_valid], axis=-1)
    return NormalityTest(*torch.from_numpy(results).to(rows.device))


def _rows(samples: Tensor, dim: int, largest: float = math.inf) -> Tensor:
    remedy = "Change the sample size or `dim`."
    is_known = -samples.ndim <= dim < samples.ndim
    expect(is_known, "dim", f"one of the {samples.ndim} dimensions", dim, "-1 is the last one.")
    num = samples.shape[dim]
    bound = "at least 3" if math.isinf(largest) else "3 to 5000"
    expect(MIN_SAMPLES <= num <= largest, "samples", f"{bound} values in each row", num, remedy)
    rows = samples.detach().movedim(dim, -1)
    return rows.to(float64_device(rows.device))


def _sorted(rows: Tensor) -> Tensor:
    if rows.device.type != "cpu":
        return rows.sort(dim=-1).values
    wide = rows.float() if rows.dtype in (torch.float16, torch.bfloat16) else rows
    # NumPy sorts with vector instructions, ten to thirty times as fast as torch.
    return torch.from_numpy(np.sort(wide.numpy(), axis=-1))


def _standardized(rows: Tensor) -> Tensor:
    """Convert to float64, subtract the mean and scale to length one; NaN if constant or not finite."""
    middle = rows[..., rows.shape[-1] // 2, None].double()
    # Subtract one of the values first: near a large mean this difference is exact, that of the mean is not.
    centered = rows.double() - torch.where(middle.isfinite(), middle, torch.nan)
    low, high = centered.aminmax(dim=-1, keepdim=True)
    largest = torch.maximum(high, -low)
    # Powers of two change no digit, and keep squares of extreme scales finite; 0/0 marks constant rows.
    centered *= torch.where(
        largest > 0, torch.exp2(-largest.log2().floor()).clamp(max=2.0**1000), torch.nan
    )
    centered -= centered.mean(dim=-1, keepdim=True)
    standardized: Tensor = centered / torch.linalg.vector_norm(centered, dim=-1, keepdim=True)
    return standardized


def _stephens(adjusted: Tensor) -> Tensor:
    """Compute the p-value of the adjusted A²; beyond its turning point the fitted parabola would rise again."""
    x = adjusted.clamp(max=_TURNING_POINT)
    p_value = torch.full_like(x, torch.nan)
    for begin, coefficients in reversed(_LOWER):
        # 1 − exp without cancellation where p is small.
        p_value = torch.where(x >= begin, -torch.expm1(_polynomial(coefficients, x)), p_value)
    for begin, coefficients in reversed(_UPPER):
        p_value = torch.where(x >= begin, torch.exp(_polynomial(coefficients, x)), p_value)
    return p_value


def _polynomial(coefficients: Sequence[float], x: Tensor) -> Tensor:
    value = torch.zeros_like(x)
    for coefficient in reversed(coefficients):
        value = value * x + coefficient
    return value

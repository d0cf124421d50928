"""Fixtures of the optimizer tests."""

from support.optimizer_fixtures import make, pytest_generate_tests

__all__ = ["make", "pytest_generate_tests"]

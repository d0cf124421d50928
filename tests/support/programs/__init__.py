"""Seeded training programs, written as people write them, and a brute-force judge of callbacks."""

from support.programs.generator import Program, generate

__all__ = ["Program", "generate"]

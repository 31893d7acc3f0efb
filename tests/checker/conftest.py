"""Disables logging, because interrupted clusters produce many log lines that the tests do not need."""

from tests.equality.conftest import quiet

__all__ = ["quiet"]

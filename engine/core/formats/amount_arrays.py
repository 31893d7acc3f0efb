"""Arithmetic on arrays of 128-bit amounts."""

from engine.core.formats.records import Words


def subtract_amounts(minuends: Words, subtrahends: Words) -> Words:
    """Subtract 128-bit amounts modulo 2^128. Each pair of columns holds a low and a high word."""
    differences = minuends - subtrahends
    differences[:, 1::2] -= minuends[:, ::2] < subtrahends[:, ::2]
    return differences

"""Converts the weights and percentages of a split payment to exact fractions."""

from collections.abc import Mapping
from decimal import Decimal
from fractions import Fraction
from typing import Final, TypeAlias

from postingengine.common.faults import invalid, wrong_type

Share: TypeAlias = int | Decimal | Fraction
"""A weight or a percentage. Floats are rejected, because they are inexact."""

_HUNDRED_PERCENT: Final = 100
_SHARE_EXPONENT_MAX: Final = 100


def weigh_percentages[Key](
    percentages: Mapping[Key, Share], remainder_to: Key | None, field: str = "percentages"
) -> dict[Key, Fraction]:
    """Return the shares that `split_by_percentages` divides by. Raises `InvalidItem`, naming `field`."""
    shares = to_fractions(percentages, field)
    remainder = _HUNDRED_PERCENT - sum(shares.values())
    if remainder < 0 or (remainder and remainder_to is None):
        message = f"percentages must add up to 100, or to less if one part takes the rest; got {100 - float(remainder)}"
        raise invalid(message, field)
    if remainder_to is not None:
        shares[remainder_to] = shares.get(remainder_to, Fraction()) + remainder
    return shares


def to_fractions[Key](shares: Mapping[Key, Share], field: str) -> dict[Key, Fraction]:
    """Convert weights or percentages to exact fractions. Raises `InvalidItem`, naming `field`."""
    if not isinstance(shares, Mapping):
        message = f'{field} must be a mapping, such as {{"ann": 60, "ben": 40}}; got a {type(shares).__name__}'
        raise wrong_type(message, field)
    return {key: _to_fraction(share, field) for key, share in shares.items()}


def _to_fraction(share: Share, field: str) -> Fraction:
    if isinstance(share, bool) or not isinstance(share, int | Decimal | Fraction):
        raise wrong_type(f"{field} must be ints, Decimals or Fractions; got a {type(share).__name__}", field)
    if isinstance(share, Decimal) and not (share.is_finite() and abs(share.adjusted()) <= _SHARE_EXPONENT_MAX):
        raise invalid(f"{field} must be zero or numbers from 1e-100 to 1e100; got {share}", field)
    if share < 0:
        raise invalid(f"{field} must not be negative; got {share}", field)
    return Fraction(share)

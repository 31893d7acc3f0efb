"""Amounts: minor units as int, or whole units as `Decimal` with the ledger's scale. Never a float, never rounded."""

from decimal import Decimal
from typing import Final, TypeAlias

from postingengine.faults import OUT_OF_RANGE, InvalidItem, invalid, wrong_type
from postingengine.v1.types_pb2 import Int128, Uint128

Amount: TypeAlias = int | Decimal
"""An int counts minor units (cents); a `Decimal` whole units (euros), exact at the ledger's scale."""

LedgerName: TypeAlias = int | str
"""A ledger by its number, or by its code, such as "EUR"."""

AMOUNT_MAX: Final = (1 << 128) - 1
AMOUNT_ALL: Final = AMOUNT_MAX
"""COMMIT of this amount means: all that is left."""
_DIGITS_MAX: Final = 39
"""2^128-1 has 39 digits."""
_MASK_64: Final = (1 << 64) - 1
_SIGN_BIT: Final = 1 << 127


def minor_units(amount: Amount, scale: int) -> int:
    """Return an amount in minor units; raises `InvalidItem`, a ValueError too, if it is negative, too large
    or inexact at this scale."""
    told = amount
    if isinstance(amount, Decimal):
        amount = _exact(amount, scale)
    if not isinstance(amount, int) or isinstance(amount, bool):
        raise wrong_type(f"an amount is an int of minor units or a Decimal, not a {type(amount).__name__}", "amount")
    if amount < 0:
        raise _unfit(f"{told} is out of range, below zero: to move money back, swap debit and credit account")
    if amount > AMOUNT_MAX:
        raise _unfit(f"{told} is out of range: 0 to 2^128-1 minor units")
    return amount


def whole_units(minor: int, scale: int) -> Decimal:
    """Return minor units, signed, as a `Decimal` of whole units with `scale` decimal places."""
    digits = tuple(int(digit) for digit in str(abs(minor)))
    return Decimal((int(minor < 0), digits, -scale))


def uint128(number: int) -> Uint128:
    """Return a number from 0 to 2^128-1 for the wire."""
    return Uint128(low=number & _MASK_64, high=number >> 64)


def int128(number: int) -> Int128:
    """Return a number from -2^127 to 2^127-1 for the wire: two's complement."""
    return Int128(low=number & _MASK_64, high=number >> 64 & _MASK_64)


def unsigned(number: Uint128) -> int:
    """Read an unsigned number."""
    return number.high << 64 | number.low


def signed(number: Int128) -> int:
    """Read a signed number: two's complement."""
    value = number.high << 64 | number.low
    return value - (1 << 128) if value & _SIGN_BIT else value


def _unfit(words: str, reason: str = OUT_OF_RANGE) -> InvalidItem:
    return invalid(words, "amount", reason)


def _exact(amount: Decimal, scale: int) -> int:
    """Shift by the scale without Decimal's context, whose precision would round large amounts."""
    sign, digits, exponent = amount.as_tuple()
    if not isinstance(exponent, int):
        raise _unfit(f"{amount} is not a number")
    if not any(digits):
        return 0
    shift = exponent + scale
    if len(digits) + shift > _DIGITS_MAX:
        raise _unfit(f"{amount} is out of range: 0 to 2^128-1 minor units")
    whole, rest = digits, digits[:0]
    if shift < 0:
        whole, rest = digits[:shift], digits[shift:]
    if any(rest) or (shift < 0 and len(digits) < -shift):
        raise _unfit(f"{amount} is not exact: its ledger has {scale} decimal places", "AMOUNT_INEXACT")
    number = int("".join(map(str, whole)) or "0") * int(10 ** max(shift, 0))
    return -number if sign else number

"""Exact conversion between minor units (int) and major units (`Decimal`). Floats are rejected; nothing is rounded."""

from decimal import Decimal
from typing import Final, TypeAlias

from postingengine.common.faults import OUT_OF_RANGE, InvalidItem, invalid, wrong_type
from postingengine.v1.types_pb2 import Int128, Uint128

Amount: TypeAlias = int | Decimal
"""An amount of money. An int is in minor units (cents), and a `Decimal` is in major units (euros)."""

LedgerName: TypeAlias = int | str
"""A ledger's number, or its code such as "EUR"."""

AMOUNT_MAX: Final = (1 << 128) - 1
AMOUNT_ALL: Final = AMOUNT_MAX
"""As the amount of a COMMIT or REVERSE, this means the entire remaining amount."""
_DIGITS_MAX: Final = 39
"""Most decimal digits in an amount of minor units, because the largest amount, 2^128-1, has 39 digits."""
_MASK_64: Final = (1 << 64) - 1
_SIGN_BIT: Final = 1 << 127


def minor_units(amount: Amount, scale: int) -> int:
    """Convert an amount to minor units for a ledger with `scale` decimal places. An int is returned unchanged.

    Raises `InvalidItem`, which is also a ValueError, if the amount is negative, too large, has too many decimal places,
    or is not an int or `Decimal`.
    """
    if type(amount) is int and 0 <= amount <= AMOUNT_MAX:
        return amount
    original_amount = amount
    if isinstance(amount, Decimal):
        amount = _scale_exactly(amount, scale)
    if not isinstance(amount, int) or isinstance(amount, bool):
        raise wrong_type(
            f"an amount must be an int of minor units or a Decimal, not a {type(amount).__name__}", "amount"
        )
    if amount < 0:
        raise _invalid_amount(
            f"the amount {original_amount} is out of range, because it is negative: to move money back, swap the debit "
            "and credit accounts"
        )
    if amount > AMOUNT_MAX:
        raise _invalid_amount(f"the amount {original_amount} is out of range: it must be from 0 to 2^128-1 minor units")
    return amount


def whole_units(minor: int, scale: int) -> Decimal:
    """Convert minor units to an exact `Decimal` of major units: `whole_units(1250, 2)` is 12.50.

    "Whole" refers to the currency unit, such as the euro. The fraction is kept, and `minor` may be negative.
    """
    digits = tuple(int(digit) for digit in str(abs(minor)))
    return Decimal((int(minor < 0), digits, -scale))


def uint128(number: int) -> Uint128:
    """Encode a number from 0 to 2^128-1 as a protobuf `Uint128`."""
    return Uint128(low=number & _MASK_64, high=number >> 64)


def int128(number: int) -> Int128:
    """Encode a number from -2^127 to 2^127-1 as a protobuf `Int128`, in two's complement."""
    return Int128(low=number & _MASK_64, high=number >> 64 & _MASK_64)


def unsigned(number: Uint128) -> int:
    """Decode a protobuf `Uint128`."""
    return number.high << 64 | number.low


def signed(number: Int128) -> int:
    """Decode a protobuf `Int128` from two's complement."""
    value = number.high << 64 | number.low
    return value - (1 << 128) if value & _SIGN_BIT else value


def _invalid_amount(message: str, reason: str = OUT_OF_RANGE) -> InvalidItem:
    return invalid(message, "amount", reason)


def _scale_exactly(amount: Decimal, scale: int) -> int:
    """Scale a `Decimal` to minor units as a fraction, because the decimal context would round large amounts."""
    if not amount.is_finite():
        raise _invalid_amount(f"{amount} is not a number")
    if not amount:
        return 0
    if (digit_count := amount.adjusted() + 1 + scale) > _DIGITS_MAX:
        raise _invalid_amount(f"the amount {amount} is out of range: it must be from 0 to 2^128-1 minor units")
    if digit_count > 0:
        numerator, denominator = amount.as_integer_ratio()
        minor_units, rest = divmod(numerator * int(10**scale), denominator)
        if not rest:
            return minor_units
    message = f"the amount {amount} is not exact: its ledger has {scale} decimal places, so round the amount first"
    raise _invalid_amount(message, "AMOUNT_INEXACT")

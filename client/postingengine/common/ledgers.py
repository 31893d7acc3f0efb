"""The `Ledger` type."""

from typing import NamedTuple


class Ledger(NamedTuple):
    """A currency or asset."""

    ledger: int
    """The number that identifies the ledger in accounts and transfers."""
    code: str
    """ISO 4217 code, ticker, or any name."""
    scale: int
    """Number of decimal places, such as 2 for EUR."""

"""The format and the rule of a condition, which makes a chain depend on an account's balance.

A condition is a leg that moves nothing: a POST with the flags `CONDITION_FLAGS`, which no other transfer may have.
Conditions are the first legs of their chain, so they test the balances that the chain finds.

- The debit account is the account to test. The credit account is any other account of the ledger.
- The amount is the absolute value of the bound, and may be zero.
- The code is `CONDITION_CODE_MIN` plus the bits `AT_MOST`, `AVAILABLE` and `NEGATIVE`.

A condition has a balancing flag, so routers plan it like any leg that reads its debit account's balance. Across groups:

1. It waits while the account has undecided amounts, because they may already have changed the balance.
2. After a participant has prepared it, CEILING locks on both sides (`engine.core.cross_group.balance_locks`) make every
   transfer of the account wait for the decision.

No group knows the posted balance of a split account, so a condition on such an account is refused.
"""

from typing import Final

from engine.core.formats.record_objects import Event
from engine.core.formats.records import KIND_BYTE, RECORD_BYTES, Flag, Kind

CONDITION_FLAGS: Final = int(Flag.BALANCING_DEBIT | Flag.KEEP_REST)
CONDITION_CODE_MIN: Final = 0xFFF8
AT_MOST: Final = 1
AVAILABLE: Final = 2
NEGATIVE: Final = 4
_OTHER_FLAG_BYTES: Final = bytes(flags for flags in range(256) if flags & CONDITION_FLAGS != CONDITION_FLAGS)


def is_condition(event: Event) -> bool:
    """Return whether a valid record is a condition."""
    return event.kind == Kind.POST and event.flags & CONDITION_FLAGS == CONDITION_FLAGS


def is_met(condition: Event, posted: int, available: int) -> bool:
    """Return whether an account with these balances meets a condition."""
    balance = available if condition.code & AVAILABLE else posted
    bound = -condition.amount if condition.code & NEGATIVE else condition.amount
    return balance <= bound if condition.code & AT_MOST else balance >= bound


def has_conditions(rows: bytes | memoryview) -> bool:
    """Return whether any of some valid, packed records is a condition."""
    flag_bytes = bytes(rows[KIND_BYTE + 1 :: RECORD_BYTES])
    if not flag_bytes.translate(None, _OTHER_FLAG_BYTES):
        return False
    pairs = zip(rows[KIND_BYTE::RECORD_BYTES], flag_bytes, strict=True)
    return any(kind == Kind.POST and flags & CONDITION_FLAGS == CONDITION_FLAGS for kind, flags in pairs)

"""The format and the rule of a condition, which makes a chain depend on an account's balance.

A condition is a leg that moves nothing: a POST with the flags `CONDITION_FLAGS`, which no other transfer may have.
Conditions are the first legs of their chain, so they test the balances that the chain finds.

- The debit account is the account to test. The credit account is any other account of the ledger.
- The amount is the absolute value of the bound, and may be zero.
- The code is `CONDITION_CODE_MIN` plus the bits `AT_MOST`, `AVAILABLE` and `NEGATIVE`.

A condition has a balancing flag, so routers plan it like any leg that reads its debit account's balance. Across groups:

1. The account's undecided amounts may already have changed its balance, so the group tests the lowest and the highest
   balance that they allow. The condition waits only if the two results differ. Before log record 23, it waits for any
   undecided amount.
2. The router makes the account's group the coordinator if it can (`router.cross_group.coordinator_choice`). The test
   and the decision are then one step, so nothing has to wait for the condition.
3. A participant that has prepared a condition holds a TESTED lock (`engine.core.cross_group.balance_locks`), which
   makes the transfers wait that move the balance toward the bound.

For example, an account has 100, of which 30 are prepared for another group. "At least 70" is met and "at least 101" is
refused at once, and "at least 80" waits.

A condition is stored like a transfer, so that a retry gets its outcome, but it is no payment. Storage leaves it out
wherever it turns journal rows into a list: a search, a statement, events and a day's counts. Every other reader is
built on those four, and needs no filter. The indexes still list it, so those of earlier releases need no rebuild. Only
a lookup of its id or its chain returns a condition, and only to a caller that may read the tested account.

No group knows the posted balance of a split account, so a condition on such an account is refused.
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.record_objects import Event
from engine.core.formats.records import FLAGS_SHIFT, KIND_BYTE, KIND_SHIFT, RECORD_BYTES, Flag, Kind

CONDITION_FLAGS: Final = int(Flag.BALANCING_DEBIT | Flag.KEEP_REST)
CONDITION_CODE_MIN: Final = 0xFFF8
AT_MOST: Final = 1
AVAILABLE: Final = 2
NEGATIVE: Final = 4
_KIND_AND_FLAGS_MASK: Final = np.uint64(0xFF) << KIND_SHIFT | np.uint64(CONDITION_FLAGS) << FLAGS_SHIFT
_KIND_AND_FLAGS: Final = np.uint64(Kind.POST) << KIND_SHIFT | np.uint64(CONDITION_FLAGS) << FLAGS_SHIFT
_OTHER_FLAG_BYTES: Final = bytes(flags for flags in range(256) if flags & CONDITION_FLAGS != CONDITION_FLAGS)


def is_condition(event: Event) -> bool:
    """Return whether a valid record is a condition."""
    return event.kind == Kind.POST and event.flags & CONDITION_FLAGS == CONDITION_FLAGS


def mask_conditions(last_words: npt.NDArray[np.uint64]) -> npt.NDArray[np.bool_]:
    """Return which valid records or journal rows are conditions, given the last 64-bit word of each."""
    is_selected: npt.NDArray[np.bool_] = last_words & _KIND_AND_FLAGS_MASK == _KIND_AND_FLAGS
    return is_selected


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

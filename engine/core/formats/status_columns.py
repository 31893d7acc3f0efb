"""The columns of a stored transfer's *status*, which a lookup computes and the wire encoder reads.

A status is one row of 64-bit words per transfer. An amount takes two words, low word first.
"""

from typing import Final

import numpy as np

OUTCOME: Final = 0
"""The outcome as far as this group knows it, or 0 if it is undecided.

A participant reports any refusal as CHAIN_FAILED, because the coordinator may know an earlier reason.
"""
LEG: Final = 1
MOVED: Final = 2
REVERSED: Final = 4
REMAINING: Final = 6
COMMITTED: Final = 8
GIVEN_BACK: Final = 10
ADJUSTED_TOTAL: Final = 12
ADJUSTED_DEADLINE_NS: Final = 14
RESERVATION_END: Final = 15
ENDING_POSITION: Final = 16
"""For a prepared transfer, the position of the step that committed or aborted it, or 0."""
ENDING_ROW_COUNT: Final = 17
KNOWN: Final = 18
"""The bits below, which say which columns are valid. A group leaves out any value that only other groups know."""
NEEDS: Final = 19
STATUS_WORDS: Final = 20

KNOWS_MOVED: Final = np.uint64(1)
KNOWS_REVERSED: Final = np.uint64(2)
KNOWS_RESERVATION: Final = np.uint64(4)
"""Covers `RESERVATION_END` and `REMAINING`."""
KNOWS_COMMITTED: Final = np.uint64(8)
KNOWS_GIVEN_BACK: Final = np.uint64(16)
KNOWS_ADJUSTMENT: Final = np.uint64(32)
KNOWS_EXPIRY_EVERYWHERE: Final = np.uint64(64)

NEEDS_OWNER: Final = 1
"""The row does not own the id, because two ids share a fingerprint or because its attempt was withdrawn."""
NEEDS_ENDING: Final = 2
NEEDS_DECIDED_AMOUNT: Final = 4
NEEDS_REVERSED: Final = 8
NEEDS_RESERVATION: Final = 16
NEEDS_RELEASED_AMOUNT: Final = 32
NEEDS_CALLER_LEG: Final = 64

"""The compiled loop for the filters that every search for transfers applies: kind, outcome, account and side.

No search matches a condition (`engine.core.conditions`).
"""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import CREDIT, DEBIT, KIND_SHIFT, LAST_WORD, OUTCOME_SHIFT, Words
from engine.core.formats.words import BYTE_MASK, LOW_16_MASK
from engine.core.kernel.constants import KIND_REVERSE
from engine.core.kernel.stored_records import is_condition
from engine.storage.jit import LAST_EFFECTIVE_OUTCOME, entry

EITHER: Final = -1
"""The value of `refused` or `debited` that accepts both cases. Otherwise they are 0 for false and 1 for true."""


@entry("void(u8[:, ::1], b1[::1], i8, u8[:, ::1], i8, b1[::1])")
def match_common_filters(
    rows: Words,
    is_wanted_kind: npt.NDArray[np.bool_],
    refused: int,
    accounts: Words,
    debited: int,
    matches: npt.NDArray[np.bool_],
) -> None:
    """Write which of n journal rows match. `accounts` has one id per row, one id for all rows, or none for any."""
    for index in range(len(rows)):
        row = rows[index]
        kind, outcome = (row[LAST_WORD] >> KIND_SHIFT) & BYTE_MASK, (row[LAST_WORD] >> OUTCOME_SHIFT) & LOW_16_MASK
        is_match = is_wanted_kind[kind] and not is_condition(row[LAST_WORD])
        is_match = is_match and refused in (EITHER, int(outcome > LAST_EFFECTIVE_OUTCOME))
        if is_match and len(accounts):
            account = accounts[min(index, len(accounts) - 1)]
            names_debit = row[DEBIT] == account[0] and row[DEBIT + 1] == account[1]
            is_match = names_debit or (row[CREDIT] == account[0] and row[CREDIT + 1] == account[1])
            is_match = is_match and debited in (EITHER, int(names_debit != (kind == KIND_REVERSE)))
        matches[index] = is_match

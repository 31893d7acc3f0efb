"""Finds the transfers that need log record version 14: balancing legs of chains, and balancing reservations."""

from typing import Final

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import FLAGS_SHIFT, LAST_WORD, LINKED_BIT, Flag, Kind, Words, extract_kinds

_BALANCING_BITS: Final = int(Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT) << int(FLAGS_SHIFT)


def find_variable_legs(rows: Words) -> npt.NDArray[np.bool_]:
    """Return a mask of the balancing legs of chains and the balancing reservations among rows of shape (n, 16)."""
    last_words = rows[:, LAST_WORD]
    kinds = extract_kinds(last_words)
    is_linked = (last_words & LINKED_BIT != 0) & (kinds < Kind.CREATE_ACCOUNT)
    is_leg = is_linked | np.concatenate(([False], is_linked))[:-1]
    is_balancing = last_words & np.uint64(_BALANCING_BITS) != 0
    is_variable: npt.NDArray[np.bool_] = is_balancing & ((kinds == Kind.RESERVE) | (kinds == Kind.POST) & is_leg)
    return is_variable

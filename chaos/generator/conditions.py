"""Gives generated conditions the fields that the Python client gives their legs."""

from typing import Final

from postingengine import Condition, Flag, Transfer, with_conditions

CONDITION_FLAGS: Final = Flag.BALANCING_DEBIT | Flag.KEEP_REST


def encode_condition(condition: Condition) -> tuple[int, int]:
    """Return the amount and the code of a condition's leg."""
    leg, _ = with_conditions([condition], [Transfer(2, 3, 1, 1, id=1)])
    return int(leg.amount), leg.code

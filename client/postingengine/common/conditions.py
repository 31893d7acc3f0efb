"""Makes a transfer or a chain depend on the balances of accounts.

Each condition becomes a leg that moves nothing, at the start of the chain. `TransferFlag.KEEP_REST` in transfer.proto
has the format of that leg.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Final

from postingengine.common.amounts import Amount
from postingengine.common.faults import invalid, wrong_type
from postingengine.common.ids import Id, as_id, has_placement_key
from postingengine.common.leg_ids import id_for, leg_id
from postingengine.common.rows import Flag, Kind
from postingengine.common.transfers import Transfer

_FLAGS: Final = Flag.BALANCING_DEBIT | Flag.KEEP_REST
_CODE_MIN: Final = 0xFFF8
_AT_MOST: Final = 1
_AVAILABLE: Final = 2
_NEGATIVE: Final = 4


@dataclass(frozen=True, slots=True)
class Condition:
    """A bound on an account's balance, which is credits minus debits. Give either `at_least` or `at_most`."""

    account: Id
    """Id of the account. It must be in the ledger of the chain's first transfer, and must not be split."""
    at_least: Amount | None = None
    """The lowest balance that meets the condition. It may be negative."""
    at_most: Amount | None = None
    """The highest balance that meets the condition. With -1, the account must have a debt."""
    available: bool = False
    """Whether to subtract the reserved debits from the balance, and to add the overdraft of a limit on debits."""


def with_conditions(conditions: Sequence[Condition], legs: Sequence[Transfer]) -> list[Transfer]:
    """Return a chain, for `post_chain`, that takes effect only if every condition is met. Nothing is posted yet.

    The chain has one leg per condition, followed by `legs`. The engine tests the balances that the chain finds, in the
    same atomic step that posts it. The result of a condition that is not met has the permanent outcome
    CONDITION_FAILED. A retry must repeat the conditions. Raises `InvalidItem`.
    """
    if not legs:
        raise invalid("legs must have at least one transfer that the conditions apply to", "legs")
    return [*(_build_leg(condition, index, legs[0]) for index, condition in enumerate(conditions)), *legs]


def read_condition(leg: Transfer) -> Condition:
    """Return the condition that a stored leg stands for, with its bound in minor units."""
    bound = -int(leg.amount) if leg.code & _NEGATIVE else int(leg.amount)
    at_least, at_most = (None, bound) if leg.code & _AT_MOST else (bound, None)
    return Condition(leg.debit, at_least, at_most, available=bool(leg.code & _AVAILABLE))


def _build_leg(condition: Condition, index: int, first_leg: Transfer) -> Transfer:
    if not isinstance(condition, Condition):
        raise wrong_type(f"conditions must be `Condition` objects; got a {type(condition).__name__}", "conditions")
    if (condition.at_least is None) == (condition.at_most is None):
        raise invalid(f"condition {index} must have either at_least or at_most; use two for a range", "conditions")
    bound = condition.at_least if condition.at_most is None else condition.at_most
    if isinstance(bound, bool) or not (isinstance(bound, int) or (isinstance(bound, Decimal) and bound.is_finite())):
        raise wrong_type(f"the bound of condition {index} must be an int or a Decimal; got {bound!r}", "conditions")
    code = _CODE_MIN + _AT_MOST * (condition.at_most is not None) + _AVAILABLE * bool(condition.available)
    is_credit_account = as_id(condition.account, "conditions") == as_id(first_leg.credit, "credit")
    derive_id = id_for if has_placement_key(as_id(first_leg.id)) else leg_id
    return Transfer(
        condition.account,
        first_leg.debit if is_credit_account else first_leg.credit,
        bound.copy_abs() if isinstance(bound, Decimal) else abs(bound),
        first_leg.ledger,
        id=derive_id(first_leg.id, f"condition:{index}"),
        flags=_FLAGS,
        code=code + _NEGATIVE * (bound < 0),
    )


def is_condition(leg: Transfer) -> bool:
    """Return whether a leg of a chain is a condition."""
    return leg.flags >= _FLAGS and leg.kind == Kind.POST and leg.flags & _FLAGS == _FLAGS  # `&` on flags is slow.

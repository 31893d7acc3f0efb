"""The known ways in which several groups respond unlike one group. The checker fails on every other difference.

Each entry has a script of the same name in `examples/`. After a difference is fixed, the test of its script fails until
the entry and the script are deleted.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from engine.core.records import AMOUNT_ALL, Flag, Kind
from tests.equality.acts import Batch, Leg
from tests.interleavings.history import History, Request, Step
from tests.interleavings.scenario import legs_of

ABORTED: Final = "CHAIN_ABORTED"


class Mismatch(NamedTuple):
    """A step whose recorded response differs from the model's response at some position of an order."""

    history: History
    step: Step
    expected: str


class KnownDifference(NamedTuple):
    """A name, and the signatures of the observations that the difference excuses."""

    name: str
    response: Callable[[Mismatch], bool] | None = None
    """Whether a step may have its recorded response instead of the model's."""
    delay: Callable[[History, Request], bool] | None = None
    """Whether a request may finish late."""


def _accounts(legs: list[Leg]) -> set[str]:
    return {name for leg in legs for name in (leg.debit, leg.credit)}


def _has_chain(request: Request) -> bool:
    command = request.operation.command
    return isinstance(command, Batch) and any(len(chain) > 1 for chain in command.chains)


# ---- Aborted transactions ----


def _deadlock_aborts_chain(mismatch: Mismatch) -> bool:
    history, step, _ = mismatch
    rivals = [other for other in history.concurrent_with(step.request) if _has_chain(other)]
    legs = [*step.chain, *(leg for other in rivals for leg in legs_of(other.operation.command))]
    shares_account = bool(step.accounts & _accounts(legs[len(step.chain) :]))
    # Chains that only compete for the money of debited accounts prepare their groups in one order.
    shares_credit = any(leg.credit in step.accounts for leg in legs[len(step.chain) :])
    shares_credit |= any(leg.credit in _accounts(legs[len(step.chain) :]) for leg in step.chain)
    is_unordered = shares_credit or any(leg.of for leg in legs)
    return step.response == ABORTED and len(step.chain) > 1 and shares_account and is_unordered


def _changed_remainder_aborts_chain(mismatch: Mismatch) -> bool:
    history, step, _ = mismatch
    originals = {leg.of for leg in step.chain if leg.of}
    rival_legs = (leg for other in history.concurrent_with(step.request) for leg in legs_of(other.operation.command))
    partial_legs = (leg for leg in rival_legs if leg.kind in (Kind.REVERSE, Kind.ADJUST) or leg.flags & Flag.KEEP_REST)
    has_rival = any(leg.of in originals and leg.amount != AMOUNT_ALL for leg in partial_legs)
    is_planned_again = len(originals) == 1 and originals.isdisjoint(leg.id for leg in step.chain)
    return step.response == ABORTED and len(step.chain) > 1 and has_rival and not is_planned_again


KNOWN_DIFFERENCES: Final = (
    KnownDifference("deadlock-aborts-chain", response=_deadlock_aborts_chain),
    KnownDifference("changed-remainder-aborts-chain", response=_changed_remainder_aborts_chain),
)

"""Excerpts of stored chains, which keep a group's responses proportional to the request.

A group responds to a step with the transaction that it has stored under the step's id, or that contains the step's
original transfer. If each of n steps met one leg of the same chain, the responses would hold n copies of that chain.
The group therefore responds with an *excerpt*, which has only the chain's first leg and the legs that the step met. It
has the chain's id, coordinator and state, but its own digest.

No driver may ever send steps for an excerpt. A driver drives only the transactions that have its own id, so a group
sends an excerpt in just two cases:

- The step is a *probe*, which is an ASK with the attempt `PROBE_ATTEMPT`. Its response never reaches a driver.
- The step has met a long chain with another id, and carries all of its own transfers. The excerpt then has every leg
  whose id those transfers reuse or refer to.
"""

from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from engine.core.cross_group.plan import (
    LegGroups,
    PlannedTransaction,
    TransactionPlan,
    build_transaction,
    leg_ids,
    original_ids,
)
from engine.core.cross_group.states import State, TransactionState
from engine.core.formats.records import RECORD_BYTES

PROBE_ATTEMPT: Final = 1
SHORT_CHAIN_LEGS_MAX: Final = 8
"""The longest chain that a group repeats in any number of responses to one request."""


def is_long_held_chain(logged: TransactionState) -> bool:
    """Return whether a state describes a long chain that has taken effect and has opened reservations."""
    return logged.state is State.HELD and logged.transaction.leg_count > SHORT_CHAIN_LEGS_MAX


def find_met_legs(chain: PlannedTransaction, rows: bytes) -> list[int]:
    """Return the legs of a long chain whose ids these 128-byte rows reuse, or name as their originals."""
    ids = [rows[offset : offset + 16] for offset in range(0, len(rows), RECORD_BYTES)]
    return [leg for leg in map(_index_legs(chain).get, (*ids, *original_ids(rows).values())) if leg is not None]


@lru_cache(1)  # The steps that met one chain are answered one after another.
def _index_legs(chain: PlannedTransaction) -> dict[bytes, int]:
    return {leg_id: leg for leg, leg_id in enumerate(leg_ids(chain))}


def build_excerpt(logged: TransactionState, met_legs: Iterable[int]) -> TransactionState:
    """Return a chain's state with only its first leg and `met_legs`, and without amounts or reservations."""
    chain, legs = logged.transaction, sorted({0, *met_legs})
    plan = TransactionPlan(tuple(chain.plan.sides[index] for index in legs), chain.coordinator)
    excerpt = build_transaction(b"".join(_read_row(chain, index) for index in legs), plan)
    return logged._replace(transaction=excerpt, amounts=(), given_back=(), leg=0, reservations=())


def join_excerpts(first: TransactionState, others: Iterable[TransactionState]) -> TransactionState:
    """Return the excerpt `first` with the legs of those `others` that are excerpts of the same chain."""
    sides_by_row = dict[bytes, LegGroups]()
    for excerpt in {logged.transaction.digest: logged.transaction for logged in (first, *others)}.values():
        if _read_row(excerpt, 0) == _read_row(first.transaction, 0):
            sides_by_row.update((_read_row(excerpt, leg), side) for leg, side in enumerate(excerpt.plan.sides))
    plan = TransactionPlan(tuple(sides_by_row.values()), first.transaction.coordinator)
    return first._replace(transaction=build_transaction(b"".join(sides_by_row), plan))


def _read_row(transaction: PlannedTransaction, leg: int) -> bytes:
    return transaction.rows[leg * RECORD_BYTES : (leg + 1) * RECORD_BYTES]

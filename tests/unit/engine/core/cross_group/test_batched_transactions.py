"""Tests the digests of unlinked transfers, and when their outcomes may be reported."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from engine.core.cross_group.batched_transactions import (
    batched_digests,
)
from engine.core.cross_group.driver import reportable_decision
from engine.core.cross_group.plan import LegGroups, PlannedTransaction, TransactionPlan, build_transaction
from engine.core.cross_group.states import ReservationState, State, TransactionState
from engine.core.formats.records import CALLER_TRANSFER_KINDS, Kind, as_words
from tests.support.core.protocol_rows import laid_out, row

A, B = 0, 1
CHAINS = {kind: laid_out(row(kind=kind), sides=((A, B),)) for kind in CALLER_TRANSFER_KINDS}


def logged(state: State, chain: PlannedTransaction) -> TransactionState:
    return TransactionState(
        chain, state, (30,), reservations=tuple(ReservationState(State.HELD, 30) for _ in chain.reservation_legs)
    )


@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.RELEASE])
def test_capture_or_release_is_reported_only_after_every_group_frees_the_reserved_funds(kind: Kind) -> None:
    """What it frees, or brings, may be needed at once: by who pays the money back, for one."""
    chain = CHAINS[kind]
    told = logged(State.POSTED, chain)
    for other in (State.RESERVED, State.COMMITTED):
        for given_back in (0, 1):
            states = {A: logged(other, chain), B: told._replace(given_back=(given_back,))}
            answered = other is State.COMMITTED or (kind is Kind.RELEASE and not given_back)
            assert (reportable_decision(chain, states) is not None) == answered


@given(st.lists(st.tuples(st.integers(0, 1023), st.integers(0, 1023)), max_size=9), st.data())
def test_batched_digests_equal_per_transaction_digests(pairs: list[tuple[int, int]], data: st.DataObject) -> None:
    packed = data.draw(st.binary(min_size=128 * len(pairs), max_size=128 * len(pairs)))
    sides = np.array(pairs, np.uint16).reshape(-1, 2)
    chains = [
        build_transaction(packed[at * 128 :][:128], TransactionPlan((LegGroups(debit, credit),), credit))
        for at, (debit, credit) in enumerate(pairs)
    ]
    found = batched_digests(as_words(packed), sides)
    assert [bytes(digest) for digest in found] == [chain.digest for chain in chains]

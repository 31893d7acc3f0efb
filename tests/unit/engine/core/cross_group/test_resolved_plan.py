"""Tests how a chain's resolved plan is computed, encoded and validated."""

import pytest

from engine.core.cross_group.plan import (
    LegGroups,
    OriginalPlacement,
    PlannedTransaction,
    ResolvedLeg,
    build_transaction,
    decode_transaction,
    encode_transaction,
)
from engine.core.cross_group.resolved_plan import plan_resolved
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import build_steps, legs_carried
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import AMOUNT_ALL, Flag, Kind
from engine.rpc.faults import CallFailed, Reason
from engine.service.pipeline.steps import validate_steps
from tests.support.core.scenario import ALICE, BOB, chain

RESERVATION, PAYMENT = b"r" * 16, b"p" * 16
SIDE = LegGroups(0, 0)


def plan_chain(reserved: int = 10) -> PlannedTransaction:
    """Plan two commits of a reservation that group 1 coordinates, and a full reversal that group 2 coordinates."""
    leg = Event(kind=Kind.COMMIT, debit=ALICE, credit=BOB, ledger=1, followed=RESERVATION)
    events = chain(
        leg._replace(id=b"1" * 16, amount=3, flags=Flag.KEEP_REST),
        leg._replace(id=b"2" * 16, amount=5),
        leg._replace(id=b"3" * 16, kind=Kind.REVERSE, amount=AMOUNT_ALL, followed=PAYMENT),
    )
    originals = {leg: OriginalPlacement(SIDE, group) for leg, group in enumerate((1, 1, 2))}
    planned = plan_resolved(
        b"".join(map(pack, events)), [SIDE] * 3, originals, {RESERVATION: reserved, PAYMENT: 1 << 70}
    )
    assert isinstance(planned, PlannedTransaction)
    return planned


def test_planner_gives_each_linked_capture_or_reversal_the_amount_left_by_earlier_legs() -> None:
    assert plan_chain().plan.resolved == ((0, 1, 3, 0), (1, 1, 5, 2), (2, 2, 1 << 70, 0))


def test_coordinator_stays_the_same_after_a_concurrent_commit_has_used_up_the_reservation() -> None:
    assert [plan_chain(reserved).coordinator for reserved in (8, 7, 0)] == [2, 2, 2]


def test_coordinator_of_a_referenced_transfer_joins_the_transaction_without_owning_an_account() -> None:
    transaction = plan_chain()
    assert (transaction.participants, transaction.credited_groups) == ((0, 1), {0, 1})
    assert legs_carried(StepCommand(Step.COMMIT, 1, transaction)) == [0, 1]
    for step in (Step.RESERVE, Step.COMMIT):
        validate_steps(build_steps([StepCommand(step, 1, transaction)]), 1)


def test_transaction_encoding_and_digest_include_the_precomputed_leg_amounts() -> None:
    transaction = plan_chain()
    decoded = decode_transaction(encode_transaction(transaction))
    assert (decoded.rows, decoded.plan) == (transaction.rows, transaction.plan)
    assert transaction.digest != plan_chain(reserved=11).digest


def test_older_group_that_ignores_precomputed_leg_amounts_rejects_the_status_query() -> None:
    """Earlier releases do not read `original_coordinator`, and routers rely on their rejection."""
    record = build_steps([StepCommand(Step.ASK, 0, plan_chain())])
    record.amounts["original_coordinator"] = 0
    with pytest.raises(CallFailed) as raised:
        validate_steps(record, 0)
    assert raised.value.fault.reason == Reason.PLAN_DIFFERS


def test_prepare_is_rejected_if_only_some_dependent_legs_have_precomputed_amounts() -> None:
    complete = plan_chain()
    partial = build_transaction(complete.rows, complete.plan._replace(resolved=(ResolvedLeg(0, 1, 3, 0),)))
    with pytest.raises(CallFailed, match="unresolved"):
        validate_steps(build_steps([StepCommand(Step.RESERVE, 0, partial)]), 0)


def test_chain_with_a_full_reversal_cannot_be_prepared_without_precomputed_amounts() -> None:
    resolved = plan_chain()
    unresolved = build_transaction(resolved.rows, resolved.plan._replace(resolved=()))
    with pytest.raises(CallFailed, match="must state the amount"):
        validate_steps(build_steps([StepCommand(Step.RESERVE, 0, unresolved)]), 0)
    coordinator = unresolved.coordinator
    validate_steps(build_steps([StepCommand(Step.ABORT, coordinator, unresolved, reason=70)]), coordinator)

"""Tests the validation that a group performs on steps before it logs any of them."""

from collections.abc import Callable

import numpy as np
import pytest

from engine.core.bounds import CHAIN_LEGS_MAX, IDENTITY_BYTES_MAX, LOG_RECORD_BYTES_MAX
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps, encode_steps, join_steps
from engine.core.formats.log_record import Caller as RecordCaller
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Kind
from engine.rpc.faults import INVALID_ARGUMENT, CallFailed, Fault
from engine.service.pipeline.steps import validate_steps
from tests.support.core.protocol_rows import laid_out, row

PLAIN = laid_out(row("t1"), sides=((0, 1),))
LONG = laid_out(
    row("c1"), row("c2", debit="bob", credit="carol"), row("c3", debit="carol"), sides=((0, 1), (1, 2), (2, 1))
)


def step(kind: Step, group: int, chain: PlannedTransaction = PLAIN) -> StepRecord:
    reason = 70 if kind is Step.ABORT else 0
    back = (1,) if kind is Step.EXPIRE else ()
    return build_steps([StepCommand(kind, group, chain, given_back=back, reason=reason)])


def fault(record: StepRecord, group: int) -> Fault:
    with pytest.raises(CallFailed) as failed:
        validate_steps(record, group)
    found = failed.value.fault
    assert found.code == INVALID_ARGUMENT
    assert found.logged == "no"
    return found


GOOD = [
    (Step.RESERVE, 0, PLAIN),
    (Step.COMMIT, 0, PLAIN),
    (Step.RELEASE, 0, PLAIN),
    (Step.HOLD, 0, PLAIN),
    (Step.EXPIRE, 0, PLAIN),
    (Step.DECIDE, 1, PLAIN),
    (Step.ABORT, 1, PLAIN),
    (Step.ASK, 0, PLAIN),
    (Step.ASK, 1, PLAIN),
    (Step.RESERVE, 2, LONG),
    (Step.COMMIT, 2, LONG),
    (Step.DECIDE, 1, LONG),
]


@pytest.mark.parametrize(("kind", "group", "chain"), GOOD)
def test_well_formed_two_phase_commit_messages_pass_group_validation(
    kind: Step, group: int, chain: PlannedTransaction
) -> None:
    validate_steps(step(kind, group, chain), group)


def test_batched_two_phase_commit_messages_of_several_transactions_pass_validation() -> None:
    validate_steps(join_steps([step(Step.RESERVE, 0), step(Step.RESERVE, 0, LONG), step(Step.COMMIT, 0)]), 0)


@pytest.mark.parametrize(
    ("kind", "meant_for", "sent_to"),
    [
        (Step.RESERVE, 0, 1),
        (Step.COMMIT, 0, 1),
        (Step.EXPIRE, 0, 1),
        (Step.DECIDE, 1, 0),
        (Step.ABORT, 1, 2),
        (Step.RESERVE, 0, 2),
        (Step.ASK, 0, 2),
    ],
)
def test_two_phase_commit_message_sent_to_the_wrong_group_is_rejected(kind: Step, meant_for: int, sent_to: int) -> None:
    assert fault(step(kind, meant_for), sent_to).reason == "PLAN_DIFFERS"


@pytest.mark.parametrize("chain", [PLAIN, LONG])
def test_prepare_with_a_wrong_transaction_digest_is_rejected_with_its_batch_index(chain: PlannedTransaction) -> None:
    record = join_steps([step(Step.RESERVE, 0), step(Step.RESERVE, 0, chain)])
    steps = record.steps.copy()
    steps["digest"][1] = np.void(bytes(16))
    found = fault(record._replace(steps=steps), 0)
    assert (found.reason, found.item) == ("PLAN_DIFFERS", 1)


def test_transfer_fields_that_do_not_match_the_digest_are_rejected() -> None:
    record = step(Step.DECIDE, 1)
    rows = record.rows.copy()
    rows[0, 6] += 1
    assert fault(record._replace(rows=rows), 1).reason == "PLAN_DIFFERS"


def test_invalid_transfer_in_a_prepare_request_is_rejected_with_its_validation_error() -> None:
    chain = laid_out(row("t1", amount=0), sides=((0, 1),))
    found = fault(join_steps([step(Step.RESERVE, 0), step(Step.RESERVE, 0, chain)]), 0)
    assert (found.reason, found.item) == ("AMOUNT_ZERO", 1)


def changed(field: str, value: int) -> Callable[[StepRecord], StepRecord]:
    def change(record: StepRecord) -> StepRecord:
        steps = record.steps.copy()
        steps[field][0] = value
        return record._replace(steps=steps)

    return change


@pytest.mark.parametrize(
    ("kind", "group", "change"),
    [
        (Step.RESERVE, 0, changed("step", 0)),
        (Step.RESERVE, 0, changed("step", 99)),
        (Step.RESERVE, 0, changed("reason", 70)),
        (Step.ABORT, 1, changed("reason", 0)),
        (Step.ABORT, 1, changed("leg", 1)),
        (Step.RESERVE, 0, changed("legs", 2)),
    ],
)
def test_malformed_two_phase_commit_message_is_rejected_as_unreadable(
    kind: Step, group: int, change: Callable[[StepRecord], StepRecord]
) -> None:
    assert fault(change(step(kind, group)), group).reason == "STEPS_UNREADABLE"


def test_truncated_chain_is_rejected_as_unreadable() -> None:
    record = step(Step.RESERVE, 0, LONG)
    steps = record.steps.copy()
    steps["rows"], steps["legs"] = 2, 2
    assert fault(StepRecord(record.rows[:2], steps, record.sides[:2], record.amounts), 0).reason == "STEPS_UNREADABLE"


def test_out_of_range_group_number_is_rejected() -> None:
    chain = laid_out(row("t1", kind=Kind.POST), sides=((0, 60_000),))
    assert fault(step(Step.RESERVE, 0, chain), 0).reason == "PLAN_DIFFERS"


def test_prepare_over_too_many_groups_is_rejected_but_a_query_is_allowed() -> None:
    legs = [row(f"c{number}", debit=f"a{number}", credit=f"a{number + 1}") for number in range(20)]
    chain = laid_out(*legs, sides=tuple((number, number + 1) for number in range(20)))
    assert fault(step(Step.RESERVE, 0, chain), 0).reason == "PLAN_DIFFERS"
    validate_steps(step(Step.ASK, 0, chain), 0)  # it may have come to take so many since it was posted


@pytest.mark.long
def test_chain_too_long_for_its_commit_record_is_rejected_at_prepare() -> None:
    legs = [row(f"c{number}", amount=9) for number in range(CHAIN_LEGS_MAX + 1)]
    fits = laid_out(*legs[:-1], sides=((0, 1),) * CHAIN_LEGS_MAX)
    validate_steps(step(Step.RESERVE, 0, fits), 0)
    back = (1,) * CHAIN_LEGS_MAX
    commit = build_steps([StepCommand(Step.COMMIT, 0, fits, (8,) * CHAIN_LEGS_MAX, back)])
    caller = RecordCaller(0, CHAIN_LEGS_MAX, "x" * IDENTITY_BYTES_MAX, 1)
    record = encode_log_record(
        RecordKind.STEPS, commit.rows.tobytes(), timestamp_ns=1, callers=[caller], extra=encode_steps(commit)
    )
    assert len(record) <= LOG_RECORD_BYTES_MAX
    long = laid_out(*legs, sides=((0, 1),) * len(legs))
    assert fault(step(Step.RESERVE, 0, long), 0).reason == "CHAIN_TOO_LONG"


def test_linked_capture_routed_to_other_groups_than_its_reservation_is_rejected() -> None:
    hold = row("t", kind=Kind.RESERVE)
    legs = (hold, row("t.1", kind=Kind.COMMIT, followed="t"))
    fitting, other = laid_out(*legs, sides=((0, 1), (0, 1))), laid_out(*legs, sides=((0, 1), (1, 1)))
    validate_steps(build_steps([StepCommand(Step.DECIDE, 1, fitting)]), 1)
    assert fault(build_steps([StepCommand(Step.DECIDE, 1, other)]), 1).reason == "PLAN_DIFFERS"

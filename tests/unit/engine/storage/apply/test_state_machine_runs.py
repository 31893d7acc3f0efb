"""Tests runs and settlements between real stores: retries, `verify`, archives and archived log tails."""

import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final
from unittest import mock

import pytest

from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps
from engine.core.cross_group.step_responses import ON_RECORD, OTHER_TRANSACTION
from engine.core.formats.log_record import LIMIT_EXEMPT_RULES, RecordKind, encode_log_record
from engine.exit_codes import EngineStopped, ExitCode
from engine.storage.archive.reader import read_spans
from engine.storage.archive.rebuild import rebuild_store
from engine.storage.archive.tail import TailRecord
from engine.storage.folder import open_folder
from engine.storage.ids.entries import EntryFamily
from engine.storage.journal.block import decode_header
from engine.storage.verify.verify import verify
from tests.support.core.protocol_rows import laid_out
from tests.support.core.run_requests import Run, build_request, encode_payload, encode_run_record
from tests.support.storage.archives import back_up
from tests.support.storage.histories import ROOMY
from tests.support.storage.payments import Payments
from tests.support.storage.recoveries import select_ends
from tests.support.storage.step_histories import identity_of, opened_group
from tests.support.storage.tampering import rewrite


@pytest.fixture
def payments(tmp_path: Path) -> Iterator[Payments]:
    with ExitStack() as stack:
        yield Payments(tmp_path, stack)


@pytest.mark.long
def test_batched_prepare_skips_a_retried_transfer_and_the_per_transfer_path_replays_it(payments: Payments) -> None:
    payment = payments.payment(10)
    other = payments.payment(11, payment.transaction_id)
    settlement = payments.reserve_and_decide(payment)
    for participant_state in (State.RESERVED, State.COMMITTED):
        for group, step, state in ((0, Step.RESERVE, participant_state), (1, Step.DECIDE, State.POSTED)):
            end = payments.machines[group].ledger_state.next_position
            assert payments.log_runs(group, Run(step, 0, 1, [payment.rows])).skipped.tolist() == [0]
            assert payments.log_step(StepCommand(step, group, payment, (10,) * group)) == (state, ON_RECORD)
            assert payments.log_step(StepCommand(step, group, other, (11,) * group))[1] & OTHER_TRANSACTION
            assert payments.machines[group].ledger_state.next_position == end
        payments.log_runs(0, settlement)


@pytest.mark.long
def test_transfers_committed_as_a_range_pass_verification_and_stay_committed_after_a_restart(
    payments: Payments,
) -> None:
    transfers = [payments.payment(1) for _ in range(20)]
    payments.log_runs(0, payments.reserve_and_decide(*transfers)._replace(length=19))
    payments.machines[0].loader.ids.flush()
    payments.stop()
    assert verify(payments.folder / "0").open_chains == 1
    with opened_group(payments.folder / "0", 0, ROOMY) as machine:
        assert machine.loader.ids.stored_runs.runs[EntryFamily.SETTLED]
        retries = build_steps([StepCommand(Step.RESERVE, 0, transfer) for transfer in transfers])
        states = machine.read_stored_responses(retries).entries["state"].tolist()
        assert states == [State.COMMITTED] * 19 + [State.RESERVED]


def test_batch_of_id_conflicts_shares_index_searches_for_the_stored_transfers_commit_states(payments: Payments) -> None:
    transfers = [payments.payment(1) for _ in range(20)]
    payments.log_runs(0, payments.reserve_and_decide(*transfers)._replace(length=19))
    conflicts = [StepCommand(Step.RESERVE, 0, payments.payment(2, stored.transaction_id)) for stored in transfers]
    reader = payments.machines[0].loader.transaction_states
    with mock.patch.object(reader, "find_later_step_positions", wraps=reader.find_later_step_positions) as search:
        responses = payments.machines[0].read_stored_responses(build_steps(conflicts)).entries
    assert responses["state"].tolist() == [State.COMMITTED] * 19 + [State.RESERVED]
    assert (responses["flags"] & OTHER_TRANSACTION).all()
    assert search.call_count <= 2


def test_transfer_commits_once_if_both_a_batched_commit_and_crash_recovery_commit_it(payments: Payments) -> None:
    first, second, third = map(payments.payment, (5, 6, 7))
    settlement, ledger_state = payments.reserve_and_decide(first, second, third), payments.machines[0].ledger_state
    listed = payments.machines[0].open_queries.list_open_transactions(-1, 10)
    assert [entry.stored_state.transaction.digest for entry in listed] == [first.digest, second.digest, third.digest]
    end = ledger_state.next_position
    assert payments.log_step(StepCommand(Step.COMMIT, 0, second, (6,))) == (State.COMMITTED, 0)
    payments.log_runs(0, settlement, settlement)
    assert payments.log_step(StepCommand(Step.COMMIT, 0, third, (7,))) == (State.COMMITTED, ON_RECORD)
    payments.log_runs(0, settlement)
    assert (ledger_state.next_position - end, ledger_state.open_transaction_count) == (3, 0)


def test_batched_commit_ignores_a_refused_transfer_with_the_same_id_as_a_prepared_one(payments: Payments) -> None:
    payment, ledger_state = payments.payment(5), payments.machines[0].ledger_state
    settlement = payments.reserve_and_decide(payment)
    chain = laid_out(payments.payment(1).rows, payment.rows, sides=((0, 1), (0, 1)))
    assert payments.log_step(StepCommand(Step.RESERVE, 0, chain)) == (State.REFUSED, 0)
    for position, open_count in ((ledger_state.next_position - 1, 1), (settlement.position, 0)):
        payments.log_runs(0, settlement._replace(position=position))
        assert ledger_state.open_transaction_count == open_count


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("is_valid", [False, True], ids=["another group's run", "an earlier record version"])
def test_invalid_or_wrongly_versioned_cross_group_batch_in_the_log_stops_the_replica(
    payments: Payments, is_valid: bool
) -> None:
    request = build_request(Run(Step.RESERVE, 0 if is_valid else 2, 1, [payments.payment(1).rows]))
    rows, payload = request.rows.tobytes(), encode_payload(request)
    old_record = encode_log_record(
        RecordKind.STEPS, rows, timestamp_ns=1, callers=[], extra=payload, version=LIMIT_EXEMPT_RULES
    )
    with pytest.raises(
        EngineStopped, match="cannot hold batched cross-group transfers" if is_valid else "only plain posts"
    ):
        payments.world.log(0, old_record if is_valid else encode_run_record(request, payments.tick()))


def change_row(offset: int, value: int) -> Callable[[bytearray], None]:
    return lambda data: struct.pack_into("<B", data, decode_header(bytes(data)).rows_offset + offset, value)


def change_run(offset: int, value: int) -> Callable[[bytearray], None]:
    return lambda data: struct.pack_into("<B", data, decode_header(bytes(data)).extra_offset + 16 + offset, value)


TAMPERINGS: Final = {
    "reserved amount": (0, 1, change_row(48, 4)),
    "reserved reference": (0, 1, change_row(80, 1)),
    "reserved for another group": (0, 1, change_run(10, 2)),
    "settled amount": (0, 0, change_row(48, 4)),
    "settled reference": (0, 0, change_row(80, 1)),
    "settlement turned into a release": (0, 0, change_run(4, Step.RELEASE)),
    "decided amount": (1, 0, change_row(48, 4)),
    "decided for another group": (1, 0, change_run(8, 2)),
}
"""The group, the block counted from the end of its journal, and the change."""


@pytest.mark.long
@pytest.mark.parametrize(("group", "blocks_from_end", "change"), TAMPERINGS.values(), ids=TAMPERINGS)
def test_verify_detects_tampering_with_batched_cross_group_transfers_that_store_no_digest(
    payments: Payments, group: int, blocks_from_end: int, change: Callable[[bytearray], None]
) -> None:
    settlement = payments.reserve_and_decide(payments.payment(5), payments.payment(6))
    payments.log_runs(0, settlement._replace(length=1))
    payments.stop()
    assert verify(payments.folder / str(group)).open_chains == 1 - group
    rewrite(payments.folder / str(group), change, blocks_from_end)
    with pytest.raises(EngineStopped) as stopped:
        verify(payments.folder / str(group))
    assert stopped.value.code in (ExitCode.CHECK_FAILED, ExitCode.DATA_DAMAGED)


@pytest.mark.long
def test_store_restored_from_backup_can_commit_its_prepared_transfer_batches(
    payments: Payments, tmp_path: Path
) -> None:
    payments.log_runs(0, payments.reserve_and_decide(*map(payments.payment, (1, 2, 3))))
    record = encode_run_record(build_request(payments.reserve_and_decide(payments.payment(5))), payments.tick())
    manifest = back_up(tmp_path / "archive", dict(enumerate(payments.machines)))
    with open_folder(tmp_path / "rebuilt", identity_of(0)) as folder:
        rebuild_store(folder, 0, read_spans(tmp_path / "archive", manifest.groups[0]), ROOMY)
    payments.world.log(0, record)
    with opened_group(tmp_path / "rebuilt", 0, ROOMY) as rebuilt:
        assert rebuilt.ledger_state.open_transaction_count == 1
        rebuilt.apply(rebuilt.applied_index + 1, 1, record)
        assert (
            rebuilt.ledger_state.account_rows().tobytes() == payments.machines[0].ledger_state.account_rows().tobytes()
        )
        assert rebuilt.ledger_state.open_transaction_count == 0


@pytest.mark.parametrize("is_decision_archived", [False, True])
def test_batched_commit_is_restored_only_if_the_coordinators_decisions_are_in_the_backup(
    payments: Payments, tmp_path: Path, is_decision_archived: bool
) -> None:
    archive, machines = tmp_path / "archive", dict(enumerate(payments.machines))
    back_up(archive, machines)
    settlement = payments.reserve_and_decide(payments.payment(5), payments.payment(6))
    manifest = back_up(archive, machines if is_decision_archived else {0: machines[0]})
    settled_ns = payments.tick()
    tail = (TailRecord(machines[0].applied_index + 1, 1, encode_run_record(build_request(settlement), settled_ns)),)
    ends = select_ends(archive, manifest, {0: tail})
    assert ends[0] == machines[0].applied_index + is_decision_archived

"""Tests that applying a record of one transfer on the short path has the same effects as applying it as a batch."""

from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from engine import short_path
from engine.core.checks.validation import SingleTransferValidator, faults_of
from engine.core.formats.log_record import (
    BUCKET_RULES,
    NO_DUPLICATES,
    Caller,
    RecordKind,
    decode_log_record,
    encode_log_record,
    encode_single_step,
    encode_single_transfer,
)
from engine.core.formats.records import Flag, Kind, Words
from engine.core.outcomes import ResultFlag
from engine.exit_codes import EngineStopped
from engine.storage.apply.state_machine import StateMachine
from engine.storage.verify.verify import verify
from tests.support.seeds import seeds
from tests.support.storage.histories import GENESIS_NS, TINY, History, apply_all, opened

RECORDS = 800
KIND_BYTE, FLAGS_BYTE = 122, 123


def make_single_records(seed: int) -> list[bytes]:
    """Return a history in which most records have one row, with retries, commits, reversals and expiries."""
    history = History(seed)
    return [*history.first_records(), *(history.record(1 if number % 8 else 6) for number in range(RECORDS))]


def make_retried_records(seed: int) -> list[bytes]:
    """Return a history in which every eleventh record is retried at once, and all records are retried at the end."""
    records = make_single_records(seed)
    return [record for number, record in enumerate(records, 1) for _ in range(1 if number % 11 else 2)] + records[2:]


def is_new_single_transfer(machine: StateMachine, record: bytes) -> bool:
    return len(decode_log_record(record).rows) == 1 and machine._records.stage(record).is_quick


def apply_as_a_node(machine: StateMachine, record: bytes, kinds: Counter[int]) -> bytes:
    """Apply a record as a node's event loop does, count its kind if it took the short path, and return its results."""
    log_index = machine.applied_index + 1
    if log_index % 3:
        machine.prepare(record)
    if (results := machine.begin_apply_small(log_index, 1, record)) is None:
        results = machine.begin_apply(log_index, 1, record)
    elif len(results) == 1:
        kinds[record[KIND_BYTE - 128]] += 1
    machine.finish_apply()
    assert isinstance(results, np.ndarray)
    return results.tobytes()


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, 30))
@pytest.mark.parametrize("make_records", [make_single_records, make_retried_records])
def test_fast_and_batch_apply_of_a_single_transfer_give_the_same_results_and_journal(
    tmp_path: Path, seed: int, make_records
) -> None:
    records, kinds = make_records(seed), Counter[int]()
    short_rows, general_rows = list[Words](), list[Words]()
    with opened(tmp_path / "short", TINY) as short, opened(tmp_path / "general", TINY) as general:
        short.on_rows.append(lambda rows: short_rows.append(rows.copy()))
        general.on_rows.append(lambda rows: general_rows.append(rows.copy()))
        for number, record in enumerate(records):
            with short_path.using(short_path.NEVER):
                expected_results = apply_as_a_node(general, record, Counter())
            assert apply_as_a_node(short, record, kinds) == expected_results
            assert short.head == general.head
            if number % 50 == 0:
                short.save()
        short.report_rows()
        general.report_rows()
        assert np.array_equal(np.concatenate(short_rows), np.concatenate(general_rows))
        assert np.array_equal(short.ledger_state.account_rows(), general.ledger_state.account_rows())
        short.close()
    verify(tmp_path / "short")
    assert all(kinds[kind] for kind in (Kind.POST, Kind.RESERVE, Kind.COMMIT))


@pytest.mark.parametrize("switch", [short_path.ALWAYS, short_path.NEVER], ids=["small", "general"])
def test_follower_builds_results_only_if_the_metrics_need_them(tmp_path: Path, switch) -> None:
    records = make_single_records(1)
    with opened(tmp_path) as machine:
        apply_all(machine, records[:2])
        record = next(record for record in records[2:] if is_new_single_transfer(machine, record))
        with short_path.using(switch):
            first, retry = (machine.apply_without_responses(index, 1, bytes(bytearray(record))) for index in (3, 4))
    assert (len(first), retry["flags"].tolist()) == (0, [ResultFlag.REPLAYED])


@pytest.mark.long
def test_prefetched_duplicate_check_is_redone_if_another_log_record_uses_the_transfer_id(tmp_path: Path) -> None:
    records = make_single_records(1)
    with opened(tmp_path) as machine:
        apply_all(machine, records[:2])
        record = next(record for record in records[2:] if is_new_single_transfer(machine, record))
        machine.prepare(record)
        with short_path.using(short_path.NEVER):
            apply_all(machine, [bytes(bytearray(record))])
        position = machine.head.next_position
        assert machine.begin_apply_small(machine.applied_index + 1, 1, record) is None
        apply_all(machine, [record])
        assert machine.head.next_position == position


@pytest.mark.long
def test_corrupt_single_transfer_log_record_stops_the_replica(tmp_path: Path) -> None:
    records = make_single_records(1)
    with opened(tmp_path) as machine:
        apply_all(machine, records[:2])
        damaged = bytearray(next(record for record in records[2:] if is_new_single_transfer(machine, record)))
        damaged[-80] ^= 1
        with pytest.raises(EngineStopped, match="checksum"):
            apply_all(machine, [bytes(damaged)])


@pytest.mark.parametrize("identity", ["", "cards", "12345678", "zürich"])
def test_a_single_transfer_is_encoded_like_a_batch_of_one(identity: str) -> None:
    row, callers = bytes(range(128)), [Caller(0, 1, identity, GENESIS_NS, 70_000)]
    record = encode_single_transfer(row, identity, 70_000, GENESIS_NS, NO_DUPLICATES)
    assert record == encode_log_record(
        RecordKind.EVENTS, row, timestamp_ns=GENESIS_NS, callers=callers, duplicates=NO_DUPLICATES
    )


@pytest.mark.parametrize("identity", ["", "12345678", "zürich"])
def test_single_two_phase_commit_message_is_logged_in_the_same_bytes_as_a_batch_of_one(identity: str) -> None:
    row, payload, duplicates = bytes(range(128)), bytes(range(56)), bytes(range(len(NO_DUPLICATES)))
    record = encode_single_step(row, payload, (identity, 70_000, GENESIS_NS - 5), GENESIS_NS, BUCKET_RULES, duplicates)
    assert record == encode_log_record(
        RecordKind.STEPS,
        row,
        timestamp_ns=GENESIS_NS,
        callers=[Caller(0, 1, identity, GENESIS_NS - 5, 70_000)],
        extra=payload,
        version=BUCKET_RULES,
        duplicates=duplicates,
    )


def test_single_transfer_fast_path_accepts_only_simple_transfers_that_pass_batch_validation() -> None:
    rng, validator, verdicts = np.random.default_rng(1), SingleTransferValidator(), Counter[bool]()
    for rows in filter(len, (decode_log_record(record).rows for record in make_single_records(1)[2:])):
        row = bytearray(rows[0].tobytes())
        row[rng.integers(96, 128)] ^= 1 << int(rng.integers(0, 8))
        is_valid = not faults_of(np.frombuffer(row, np.uint64).reshape(1, 16))[0]
        is_expected = is_valid and row[KIND_BYTE] < Kind.CREATE_ACCOUNT and not row[FLAGS_BYTE] & Flag.LINKED
        if row[KIND_BYTE] == Kind.RESERVE and row[FLAGS_BYTE] & (Flag.BALANCING_DEBIT | Flag.BALANCING_CREDIT):
            is_expected = False
        assert validator.is_valid(bytes(row)) == is_expected
        verdicts[bool(is_expected)] += 1
    assert min(verdicts[True], verdicts[False]) > 20

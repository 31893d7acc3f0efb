"""Tests that a record has the same effects whether its stored rows come from memory or from the loader."""

from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from engine import short_path
from engine.core.cross_group.plan import LegGroups
from engine.core.cross_group.runs.results import CombinedResults
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import (
    RUN_RULES,
    RecordKind,
    decode_log_record,
    encode_log_record,
)
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import LAST_WORD, STEP_SHIFT, Kind, extract_kinds
from engine.core.formats.texts import encode_texts
from engine.exit_codes import EngineStopped
from engine.storage.apply import record_stager, reused_arrays
from engine.storage.apply.state_machine import StateMachine
from tests.support.core.histories import name
from tests.support.core.run_requests import Run, Settlement, build_request, encode_run_record
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS
from tests.support.seeds import seeds
from tests.support.storage.histories import TINY
from tests.support.storage.small_traffic import ACCOUNTS, IN, LOCAL, OUT, SmallTraffic
from tests.support.storage.step_histories import opened_group, plain_answer

RECORDS = 600
LABELS = {"EVENTS", "TEXTS", "declined", "unusual STEPS", "unusual RUNS", "STEPS HOLD", "STEPS RELEASE"}
LABELS |= {"COMBINED", "unusual COMBINED"}
LABELS |= {f"{kind} {step}" for kind in ("STEPS", "RUNS") for step in ("RESERVE", "DECIDE", "COMMIT")}


def apply_and_describe(machine: StateMachine, log_index: int, record: bytes) -> tuple[object, str]:
    """Apply a record, and return its results and a label for the way that it took."""
    with patch.object(machine.loader.ids, "find", wraps=machine.loader.ids.find) as find:
        if log_index % 3:
            machine.prepare(record)
        results = machine.begin_apply_small(log_index, 1, record)
    if results is None:
        return machine.apply(log_index, 1, record), "declined"
    decoded, block = decode_log_record(record), machine._records.pending_block
    is_usual = decoded.kind == RecordKind.TEXTS or (block is not None and block.hashed_ids is not None)
    machine.finish_apply()
    kind = "RUNS" if decoded.version == RUN_RULES else decoded.kind.name
    if isinstance(results, CombinedResults):
        return results, "COMBINED" if is_usual else "unusual COMBINED"
    if not is_usual or decoded.kind == RecordKind.TEXTS:
        return results, kind if is_usual else f"unusual {kind}"
    last_row = machine.store.journal.rows_at(np.array([machine.head.next_position - 1], np.uint64))
    label = f"{kind} {Step(last_row[0, LAST_WORD] >> STEP_SHIFT).name}".removesuffix(" NONE")
    if (transfer_kind := Kind(extract_kinds(last_row[:, LAST_WORD]).item())) > Kind.RESERVE:
        label += f" of {transfer_kind.name}" + " from the journal" * find.called
    return results, label


def list_index_entries(machine: StateMachine) -> list[tuple[int, int]]:
    """Return the journal positions that the id index has for the id of each journal row."""
    rows = machine.store.journal.rows_at(np.arange(machine.head.next_position, dtype=np.uint64))
    row_indexes, entries = machine.loader.ids.find_ids(rows[:, :2].copy())
    return sorted(zip(row_indexes.tolist(), entries[:, 1].tolist(), strict=True))


def list_dependent_totals(machine: StateMachine) -> list[bytes]:
    """Return the reversed, expired and committed amounts and the end codes that the id index has for all ids."""
    rows = machine.store.journal.rows_at(np.arange(machine.head.next_position, dtype=np.uint64))
    index, ids = machine.loader.ids, rows[:, :2].copy()
    return [column.tobytes() for column in (*index.read_dependent_totals(ids), index.read_committed_amounts(ids))]


@pytest.mark.money
@pytest.mark.quick_cases(0, long=4)
@pytest.mark.parametrize("seed", seeds(3, 12))
def test_rows_from_memory_and_from_the_loader_give_the_same_results_journal_and_id_index(
    tmp_path: Path, seed: int
) -> None:
    traffic, labels, all_results = SmallTraffic(seed), Counter[str](), []
    records = chain(
        traffic.list_first_records(has_limits=seed % 2 == 1), (traffic.next_record() for _ in range(RECORDS))
    )
    with opened_group(tmp_path / "small", OURS, TINY) as small, opened_group(tmp_path / "all", OURS, TINY) as general:
        for log_index, record in enumerate(records, 1):
            with short_path.using(short_path.NEVER):
                expected = plain_answer(general.apply(log_index, 1, record))
            results, label = apply_and_describe(small, log_index, record)
            assert small.head == general.head, label
            all_results.append((results, expected))
            traffic.note_results(results)
            labels[label] += 1
            if log_index % 20 == 0:
                small.save()
                general.save()
        for results, expected in all_results:  # Later records must not have overwritten any result.
            assert plain_answer(results) == expected
        assert list_index_entries(small) == list_index_entries(general)
        assert list_dependent_totals(small) == list_dependent_totals(general)
        for table in ("accounts", "reservations", "transactions", "velocity_rows", "in_doubt", "locks"):
            rows, expected_rows = (getattr(machine.ledger_state.tables, table) for machine in (small, general))
            assert rows.tobytes().rstrip(b"\0") == expected_rows.tobytes().rstrip(b"\0"), table
    assert labels.keys() >= LABELS


@pytest.mark.parametrize(
    ("side", "kind", "expected_labels"),
    [
        (LOCAL, Kind.COMMIT, ["EVENTS of COMMIT"]),
        (LOCAL, Kind.RELEASE, ["EVENTS of RELEASE"]),
        (IN, Kind.COMMIT, ["STEPS DECIDE of COMMIT"]),
        (IN, Kind.RELEASE, ["STEPS DECIDE of RELEASE"]),
        (IN, Kind.REVERSE, ["STEPS DECIDE of REVERSE from the journal"]),
        (OUT, Kind.COMMIT, ["STEPS RESERVE of COMMIT", "STEPS COMMIT of COMMIT"]),
        (OUT, Kind.RELEASE, ["STEPS RESERVE of RELEASE", "STEPS COMMIT of RELEASE"]),
        (OUT, Kind.REVERSE, ["STEPS RESERVE of REVERSE from the journal", "STEPS COMMIT of REVERSE"]),
    ],
)
def test_dependent_transfer_takes_the_small_path(
    tmp_path: Path, side: LegGroups, kind: Kind, expected_labels: list[str]
) -> None:
    traffic, labels = SmallTraffic(0), []
    with opened_group(tmp_path / "small", OURS, TINY) as small, opened_group(tmp_path / "all", OURS, TINY) as general:
        for log_index, record in enumerate(traffic.list_first_records() + traffic.list_flow(side, kind), 1):
            with short_path.using(short_path.NEVER):
                expected = plain_answer(general.apply(log_index, 1, record))
            results, label = apply_and_describe(small, log_index, record)
            assert (plain_answer(results), small.head) == (expected, general.head)
            labels.append(label)
    assert labels[-len(expected_labels) :] == expected_labels


def test_settlement_takes_the_small_path_after_its_run_took_the_general_path(tmp_path: Path) -> None:
    traffic, labels = SmallTraffic(0), []
    with opened_group(tmp_path / "small", OURS, TINY) as small, opened_group(tmp_path / "all", OURS, TINY) as general:

        def apply(record: bytes, switch: short_path.Switch) -> Any:
            with short_path.using(short_path.NEVER):
                expected = general.apply(general.applied_index + 1, 1, record)
            with short_path.using(switch):
                results, label = apply_and_describe(small, general.applied_index, record)
            assert (plain_answer(results), small.head) == (plain_answer(expected), general.head)
            labels.append(label)
            return results

        for record in traffic.list_first_records() + traffic.list_flow(OUT, Kind.REVERSE):
            apply(record, short_path.ALWAYS)
        post = pack(Event(name(1), Kind.POST, ACCOUNTS[1], FAR_ACCOUNTS[1], 5, ledger=1))
        reserved = apply(encode_run_record(build_request(Run(Step.RESERVE, *OUT, [post])), 1), short_path.NEVER)
        apply(encode_run_record(build_request(Settlement(*reserved[:2], reserved[1], 1)), 1), short_path.ALWAYS)
    assert labels[-2:] == ["declined", "RUNS COMMIT"]


@contextmanager
def treating_records_as_large() -> Iterator[None]:
    """Make the arrays start with two rows, and apply every longer record in its journal block."""
    with patch.object(record_stager, "SMALL_ROWS_MAX", 2), patch.object(reused_arrays, "SMALL_ROWS_MAX", 2):
        yield


@pytest.mark.money
@pytest.mark.quick_cases(1, long=3)
@pytest.mark.parametrize("seed", seeds(3, 12))
def test_growing_arrays_and_block_buffers_change_no_result_journal_or_id_index(tmp_path: Path, seed: int) -> None:
    traffic, all_results = SmallTraffic(seed), []
    records = chain(traffic.list_first_records(has_limits=seed % 2 == 1), (traffic.next_record() for _ in range(250)))
    with ExitStack() as stack:
        small = stack.enter_context(opened_group(tmp_path / "small", OURS, TINY))
        with treating_records_as_large():
            large = stack.enter_context(opened_group(tmp_path / "large", OURS, TINY))
        for log_index, record in enumerate(records, 1):
            traffic.note_results(expected := small.apply(log_index, 1, record))
            with treating_records_as_large():
                all_results.append((apply_and_describe(large, log_index, record)[0], plain_answer(expected)))
            assert large.head == small.head
        assert all(plain_answer(results) == expected for results, expected in all_results)
        assert list_index_entries(large) == list_index_entries(small)
        assert list_dependent_totals(large) == list_dependent_totals(small)


def test_corrupt_small_record_stops_the_replica(tmp_path: Path) -> None:
    texts = encode_texts([(b"k" * 16, b"\1Coffee")])
    record = encode_log_record(RecordKind.TEXTS, b"", timestamp_ns=1, callers=[], extra=texts)
    with opened_group(tmp_path, OURS, TINY) as machine, pytest.raises(EngineStopped, match="checksum"):
        machine.apply(1, 1, record.replace(b"Coffee", b"Toffee"))

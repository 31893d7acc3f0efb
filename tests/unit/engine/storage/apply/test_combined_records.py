"""Tests log records that hold texts, local transfers, runs and settlements together."""

from itertools import chain
from pathlib import Path

import pytest

from engine.core.cross_group.states import Step
from engine.core.formats.combined_record import PARTS_BYTES_MAX, attach_texts, can_combine, join_runs
from engine.core.formats.log_record import Caller, RecordKind, encode_log_record
from engine.core.formats.record_objects import Event, pack
from engine.core.formats.records import RECORD_BYTES, Kind
from engine.core.formats.texts import encode_texts
from engine.core.outcomes import Outcome
from engine.storage.apply.state_machine import StateMachine
from engine.storage.reading.row_callers import read_row_callers
from engine.storage.verify.verify import verify
from tests.support.core.histories import name
from tests.support.core.run_requests import Run, Settlement, build_request, encode_run_record
from tests.support.core.step_histories import FAR_ACCOUNTS, OURS
from tests.support.seeds import seeds
from tests.support.storage.histories import GENESIS_NS, TINY
from tests.support.storage.small_traffic import ACCOUNTS, OUT, SmallTraffic
from tests.support.storage.step_histories import opened_group

TEXTS = {b"k" * 16: b"\1Coffee"}


def apply_traffic(machine: StateMachine, seed: int, count: int) -> None:
    traffic = SmallTraffic(seed)
    for record in chain(traffic.list_first_records(), (traffic.next_record() for _ in range(count))):
        traffic.note_results(machine.apply(machine.applied_index + 1, 1, record))


def build_post(number: int, credit: bytes) -> bytes:
    return pack(Event(name(number), Kind.POST, ACCOUNTS[0], credit, 5, ledger=1))


def build_combined_record(*settlements: Settlement, second_id: int = 2) -> bytes:
    """Return a record whose local transfer has the same id as the first of two prepares."""
    callers = [Caller(0, 1, "shop", GENESIS_NS)]
    local = encode_log_record(RecordKind.EVENTS, build_post(1, ACCOUNTS[1]), timestamp_ns=1, callers=callers)
    request = build_request(
        Run(Step.RESERVE, *OUT, [build_post(number, FAR_ACCOUNTS[1]) for number in (1, second_id)]), *settlements
    )
    return attach_texts(join_runs(local, encode_run_record(request, GENESIS_NS)), encode_texts(TEXTS.items()))


def test_run_skips_the_id_of_a_local_transfer_and_each_row_keeps_its_caller(tmp_path: Path) -> None:
    with opened_group(tmp_path, OURS, TINY) as machine:
        apply_traffic(machine, 1, 20)
        transfers, runs = machine.apply(machine.applied_index + 1, 1, build_combined_record())
        assert (transfers["outcome"].tolist(), runs.skipped.tolist()) == ([Outcome.POSTED], [0])
        assert runs[:2] == (transfers["position"].item() + 1, transfers["timestamp"].item() + 1)
        names, numbers = read_row_callers(machine.store.journal.block_at(runs.first_position))
        assert (names, numbers.tolist()) == (["shop", "router"], [1, 2])
        _, runs = machine.apply(machine.applied_index + 1, 1, build_combined_record(second_id=3))  # The shop retries.
        assert read_row_callers(machine.store.journal.block_at(runs.first_position))[1].tolist() == [2]


@pytest.mark.money
@pytest.mark.quick_cases(0, long=4)
@pytest.mark.parametrize("seed", seeds(3, 12))
def test_copy_of_a_journal_with_combined_records_has_the_same_state_and_both_verify(tmp_path: Path, seed: int) -> None:
    paths = tmp_path / "source", tmp_path / "copy"
    with opened_group(paths[0], OURS, TINY) as source, opened_group(paths[1], OURS, TINY) as copy:
        apply_traffic(source, seed, 300)
        source.apply(source.applied_index + 1, 1, build_combined_record())
        source.save()
        copy.replay_blocks([bytes(span.data) for span in source.store.journal.spans_from(0)])
        assert sorted(copy.ledger_state.open_transactions().tolist()) == sorted(
            source.ledger_state.open_transactions().tolist()
        )
        for machine in (source, copy):
            assert machine.store.texts.read_stored_values(TEXTS) == TEXTS
            machine.close()
    assert all(verify(path).outcomes_judged for path in paths)


def test_largest_records_that_can_combine_post_every_row_and_pass_verify(tmp_path: Path) -> None:
    local_count, run_count = 3000, PARTS_BYTES_MAX // RECORD_BYTES - 3000 - 3
    posts = b"".join(build_post(number, ACCOUNTS[1]) for number in range(1, local_count + 1))
    callers = [Caller(0, local_count, "shop", GENESIS_NS)]
    local = encode_log_record(RecordKind.EVENTS, posts, timestamp_ns=1, callers=callers)
    prepares = [build_post(local_count + number, FAR_ACCOUNTS[1]) for number in range(run_count)]
    runs = encode_run_record(build_request(Run(Step.RESERVE, *OUT, prepares)), GENESIS_NS)
    assert can_combine(local, len(runs)) and not can_combine(local, len(runs) + 2 * RECORD_BYTES)
    with opened_group(tmp_path, OURS, TINY) as machine:
        apply_traffic(machine, 1, 20)
        transfers, results = machine.apply(machine.applied_index + 1, 1, join_runs(local, runs))
        assert (set(transfers["outcome"].tolist()), results.skipped.tolist()) == ({Outcome.POSTED}, [0])
        machine.save()
    assert verify(tmp_path).outcomes_judged


def test_account_commands_and_marks_keep_their_own_records() -> None:
    post, command = build_post(1, ACCOUNTS[1]), pack(Event(ACCOUNTS[0], Kind.CREATE_ACCOUNT, ledger=1))
    records = (
        encode_log_record(RecordKind.EVENTS, rows, timestamp_ns=1, callers=[], marks=marks)
        for rows, marks in ((post, b""), (post + command + post, b""), (post, bytes(192)))
    )
    assert list(map(can_combine, records)) == [True, False, False]

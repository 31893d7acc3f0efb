"""Tests that the store applies the steps of a cross-group transaction when they arrive in separate records."""

import shutil
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

from engine.core.cross_group.kernel.open_transactions import FIELD_HASH
from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import StepRecord, build_steps, encode_steps
from engine.core.cross_group.step_responses import ON_RECORD, ReportedState, build_step_responses, read_states
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Kind, as_records, as_words
from engine.core.placement import compute_account_slot
from engine.core.settings import Ledger, Settings, SlotRange, encode_settings
from engine.storage.apply.state_machine import StateMachine
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.journal import rows as stored_rows
from engine.storage.journal.block import Block
from engine.storage.journal.step_rows import ids_to_words
from engine.storage.recovery import open_state_machine
from engine.storage.verify.verify import verify
from tests.support.core.protocol_rows import laid_out, row
from tests.support.storage.step_histories import plain_answer, world

SETTINGS = Settings("5a" * 16, 7, (Ledger(1, "EUR", 2),), (SlotRange(0, 0, 2047), SlotRange(1, 2048, 4095)))
HERE = next(f"here{n}" for n in range(99) if compute_account_slot(f"here{n}".encode().ljust(16, b"\0"), 7) < 2048)
THERE = next(f"there{n}" for n in range(99) if compute_account_slot(f"there{n}".encode().ljust(16, b"\0"), 7) >= 2048)


@pytest.fixture
def machine(tmp_path: Path):
    with open_folder(tmp_path / "data", FolderIdentity("5a" * 16, 0, "a")) as folder:
        found, _ = open_state_machine(folder, 0)
        apply(found, RecordKind.SETTINGS, b"", encode_settings(SETTINGS))
        account = bytearray(row(HERE, debit="", credit=""))
        account[48:64], account[122] = bytes(16), Kind.CREATE_ACCOUNT
        apply(found, RecordKind.EVENTS, bytes(account), b"")
        yield found
        found.close()


def apply(machine: StateMachine, kind: RecordKind, rows: bytes, extra: bytes):
    at = machine.applied_index + 1
    return machine.apply(at, 1, encode_log_record(kind, rows, timestamp_ns=at, callers=[], extra=extra))


def state_after(machine: StateMachine, order: StepCommand) -> State:
    """The group's state after a record with this one step."""
    record = build_steps([order])
    rows = np.ascontiguousarray(record.rows).tobytes()
    (logged,) = read_states(apply(machine, RecordKind.STEPS, rows, encode_steps(record)), [order.transaction], 0)
    return State.NONE if logged is None else logged.state


@pytest.mark.parametrize("last", [State.COMMITTED, State.RELEASED])
def test_prepared_transaction_is_committed_or_released_by_a_later_record(machine: StateMachine, last: State) -> None:
    chain = laid_out(row("t1", debit=HERE, credit=THERE), sides=((0, 1),))
    assert state_after(machine, StepCommand(Step.RESERVE, 0, chain)) is State.RESERVED
    step = Step.COMMIT if last is State.COMMITTED else Step.RELEASE
    assert state_after(machine, StepCommand(step, 0, chain, (30,) if step is Step.COMMIT else ())) is last
    assert not machine.open_queries.list_open_transactions(-1, 1)


PAID = laid_out(row("t1", debit=HERE, credit=THERE), sides=((0, 1),))
RESERVE, COMMIT = StepCommand(Step.RESERVE, 0, PAID), StepCommand(Step.COMMIT, 0, PAID, (30,))


def states_after(
    machine: StateMachine, record: StepRecord, chains: Sequence[PlannedTransaction]
) -> list[tuple[State, bool]]:
    """The group's state after a record, for each step, and whether the step changed it."""
    answers = apply(machine, RecordKind.STEPS, np.ascontiguousarray(record.rows).tobytes(), encode_steps(record))
    states = read_states(answers, chains, 0)
    rows = zip(states, (answers.entries["flags"] & ON_RECORD) == 0, strict=True)
    return [(State.NONE if logged is None else logged.state, bool(one)) for logged, one in rows]


@pytest.mark.parametrize(
    "field", ["debit", "credit", "amount_low", "reference", "effective_at", "ledger", "code", "leg"]
)
def test_commit_step_with_different_transfer_fields_is_ignored(machine: StateMachine, field: str) -> None:
    state_after(machine, RESERVE)
    record = build_steps([COMMIT])
    as_records(record.rows)[field] = as_records(as_words(row("t2", code=7, ledger=2, effective_at=3, amount=29)))[field]
    if field == "leg":
        as_records(record.rows)[field] = 1
    if field == "reference":
        as_records(record.rows)[field] = np.void(b"another".ljust(16))
    assert states_after(machine, record, [PAID]) == [(State.RESERVED, False)]


def test_commit_message_that_names_different_groups_than_the_prepare_is_ignored(machine: StateMachine) -> None:
    state_after(machine, RESERVE)
    record = build_steps([COMMIT])
    record.sides[:] = ((0, 2),)
    assert states_after(machine, record, [PAID]) == [(State.RESERVED, False)]


def test_duplicate_commit_step_in_one_record_is_applied_once(machine: StateMachine) -> None:
    state_after(machine, RESERVE)
    found = states_after(machine, build_steps([COMMIT, COMMIT]), [PAID, PAID])
    assert found == [(State.COMMITTED, True), (State.COMMITTED, False)]


@pytest.mark.parametrize(
    ("last", "reversal"), [(Step.COMMIT, State.RESERVED), (Step.RELEASE, State.REFUSED)], ids=["commit", "release"]
)
def test_reversal_sees_the_commit_or_abort_of_its_original_earlier_in_the_same_log_record(
    machine: StateMachine, last: Step, reversal: State
) -> None:
    state_after(machine, RESERVE)
    back = laid_out(row("r1", debit=HERE, credit=THERE, followed="t1", kind=Kind.REVERSE), sides=((0, 1),))
    end = COMMIT if last is Step.COMMIT else StepCommand(last, 0, PAID)
    found = states_after(machine, build_steps([end, StepCommand(Step.RESERVE, 0, back)]), [PAID, back])
    assert found[1] == (reversal, True)


def test_prepared_transaction_stored_without_a_hash_of_its_transfer_fields_can_still_commit(
    machine: StateMachine,
) -> None:
    state_after(machine, RESERVE)
    machine.ledger_state.tables.transactions[:, FIELD_HASH] = 0
    assert state_after(machine, COMMIT) is State.COMMITTED


def test_leg_id_reused_in_many_refused_chains_does_not_bloat_the_id_index(
    machine: StateMachine, tmp_path: Path
) -> None:
    """All legs are stored with each refusal: by a caller's mistake one id may be there a million times."""

    def states_of(last: str, *names: str) -> list[tuple[State, bool]]:
        legs = [[row(name, debit=HERE, credit=THERE) for name in (one, last)] for one in names]
        chains = [laid_out(*both, sides=((0, 1), (0, 1))) for both in legs]
        return states_after(machine, build_steps([StepCommand(Step.RESERVE, 0, chain) for chain in chains]), chains)

    assert states_of("fee", "t0") == [(State.RESERVED, True)]
    assert states_of("fee", "t1") == [(State.REFUSED, True)]
    assert states_of("fee", "t2", "t3", "t4") == [(State.REFUSED, True)] * 3
    assert states_of("tax", "t5", "t6") == [(State.RESERVED, True), (State.REFUSED, True)]
    names = np.frombuffer(b"".join(name.ljust(16, b"\0") for name in (b"fee", b"t3", b"tax")), np.uint64)
    assert machine.loader.ids.find_ids(names.reshape(-1, 2).copy()).key_indexes.tolist() == [0, 1, 2]
    machine.checkpoint()
    verify(shutil.copytree(tmp_path / "data", tmp_path / "copy"))


def test_listing_open_transactions_caches_journal_block_reads(
    machine: StateMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While a group is down, tens of thousands wait for it, of blocks of thousands, and workers ask all the time."""
    chains = [laid_out(row(f"t{number}", debit=HERE, credit=THERE), sides=((0, 1),)) for number in range(30)]
    states_after(machine, build_steps([StepCommand(Step.RESERVE, 0, chain) for chain in chains]), chains)
    read, decode = list[int](), stored_rows.decode_block

    def noted(data: bytes) -> Block:
        read.append(len(data))
        return decode(data)

    def told() -> list[bytes]:
        opened = machine.open_queries.list_open_transactions(-1, 20)
        opened += machine.open_queries.list_open_transactions(opened[-1].position, 20)
        assert {one.stored_state.state for one in opened} <= {State.RESERVED}
        return [one.stored_state.transaction.digest for one in opened]

    monkeypatch.setattr(stored_rows, "decode_block", noted)
    assert told() == told() == [chain.digest for chain in chains]
    assert len(read) == 1
    ended = [StepCommand(Step.COMMIT, 0, chain, (30,)) for chain in chains[5:]]
    states_after(machine, build_steps(ended), chains[5:])
    assert told() == [chain.digest for chain in chains[:5]]
    assert len(machine.open_queries._lister._prepared_cache) == 5, "what has ended is forgotten"


@pytest.mark.long
@pytest.mark.parametrize("splits", [False, True])
def test_batched_state_lookup_matches_individual_lookups(tmp_path: Path, *, splits: bool) -> None:
    with world(tmp_path, 8, 700, splits=splits) as made:
        told = set[int]()
        for group, machine in enumerate(made.machines):
            states = machine.loader.transaction_states
            chains = [chain for chain in made.chains if group in chain.groups]
            steps = build_steps([StepCommand(Step.ASK, group, chain) for chain in chains])
            first = states.find_first_positions(ids_to_words(steps.steps["chain_id"])).tolist()
            known = [states.state_at(position) if position >= 0 else None for position in first]
            one_by_one = build_step_responses(
                ReportedState(logged, ON_RECORD, chain.digest) for logged, chain in zip(known, chains, strict=True)
            )
            assert plain_answer(machine.read_stored_responses(steps)) == plain_answer(one_by_one)
            told.update(
                hold.state
                for logged in known
                if logged and logged.transaction.leg_count == 1
                for hold in logged.reservations
            )
        assert told >= {State.HELD, State.EXPIRED}


def test_overdue_reservations_are_paged_and_exclude_expired_ones(machine: StateMachine) -> None:
    names = [f"t{number}" for number in range(70)]
    rows = [row(name, debit=HERE, credit=THERE, kind=Kind.RESERVE, timeout_s=1) for name in names]
    chains = [laid_out(one, sides=((0, 1),)) for one in rows]
    for step, amounts in ((Step.RESERVE, ()), (Step.HOLD, (30,))):
        states_after(machine, build_steps([StepCommand(step, 0, chain, amounts) for chain in chains]), chains)

    def told() -> list[bytes]:
        found, opened = list[bytes](), machine.open_queries.find_overdue(1 << 62)
        for first in range(0, len(opened), 50):
            page = machine.open_queries.describe_open(opened[first : first + 50])
            assert {hold.state for one in page for hold in one.stored_state.reservations} == {State.HELD}
            found += [one.stored_state.transaction.digest for one in page]
        return found

    assert told() == told() == [chain.digest for chain in chains]
    expired = StepCommand(Step.EXPIRE, 0, chains[0], given_back=(30,))
    assert state_after(machine, expired) is State.HELD
    assert told() == [chain.digest for chain in chains[1:]]

"""Tests that a replica applies records while cold storage is down, even if its id index matches rows stored there."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from engine.core.cross_group.plan import PlannedTransaction
from engine.core.cross_group.states import State, Step, StepCommand
from engine.core.cross_group.step_record import build_steps, encode_steps
from engine.core.cross_group.step_responses import read_states
from engine.core.formats.log_record import RecordKind, encode_log_record
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome, ResultFlag
from engine.core.placement import _MIX_1, _MIX_3, _MIX_4, compute_account_slot
from engine.core.settings import Ledger, Settings, SlotRange, encode_settings
from engine.exit_codes import EngineStopped
from engine.storage.apply.state_machine import StateMachine
from engine.storage.cold import id_checks, moves
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.cold.records import split_into_pieces
from engine.storage.folder import FolderIdentity, open_folder
from engine.storage.recovery import StoreLimits, open_state_machine
from engine.storage.verify.verify import verify
from tests.support.core.protocol_rows import laid_out, row
from tests.support.storage.cold_history import MemoryObjects, apply_cold, delete_id_checks, move_history, write_object

SETTINGS = Settings("5a" * 16, 7, (Ledger(1, "EUR", 2),), (SlotRange(0, 0, 2047), SlotRange(1, 2048, 4095)))
SLOTS = {f"a{number}": compute_account_slot(f"a{number}".encode().ljust(16, b"\0"), 7) for number in range(30)}
ALICE, BOB, *_ = (name for name, slot in SLOTS.items() if slot < 2048)
REMOTE, OTHER_REMOTE, *_ = (name for name, slot in SLOTS.items() if slot >= 2048)
OLD = row("old", debit=ALICE, credit=BOB)


class Follower:
    """A replica that receives only the thawed chunks that a test names."""

    def __init__(self, machine: StateMachine, objects: MemoryObjects) -> None:
        self.machine, self.objects, self.catalog = machine, objects, machine.store.cold

    def apply(self, kind: RecordKind, rows: bytes, extra: bytes = b"") -> Any:
        index = self.machine.applied_index + 1
        return self.machine.apply(index, 1, encode_log_record(kind, rows, timestamp_ns=index, callers=[], extra=extra))

    def post(self, transfer: bytes) -> tuple[Outcome, bool]:
        """Return a transfer's outcome, and whether it was a retry."""
        (result,) = self.apply(RecordKind.EVENTS, transfer)
        return Outcome(result["outcome"]), bool(result["flags"] & ResultFlag.REPLAYED)

    def step(self, step: Step, transaction: PlannedTransaction) -> State:
        record = build_steps([StepCommand(step, 0, transaction, (30, 30) if step is Step.COMMIT else ())])
        responses = self.apply(RecordKind.STEPS, np.ascontiguousarray(record.rows).tobytes(), encode_steps(record))
        (stored_state,) = read_states(responses, [transaction], 0)
        assert stored_state is not None
        return stored_state.state

    def move_all(self) -> None:
        self.post(row(f"last{self.machine.applied_index}", debit=ALICE, credit=BOB))
        move_history(self.machine)

    def add_missing_checks(self) -> None:
        """Add the id checks of the newest object that has none."""
        chunks = moves.list_unchecked_chunks(self.catalog)
        frames = self.objects.connect().read_back(chunks)
        self.catalog.schedule_drop(moves.plan_missing_checks(self.machine.store, chunks, frames))
        self.machine.save()

    def thaw(self, *positions: int) -> None:
        for chunk in map(self.catalog.find_chunk, positions):
            data = self.objects.objects[chunk.name][chunk.offset : chunk.offset + chunk.size]
            apply_cold(self.machine, *split_into_pieces(chunk, data))

    def begin_outage(self) -> None:
        self.machine.store.journal._cold._unpacked.clear()
        self.machine.loader.transaction_states._cached_blocks = []
        self.objects.behavior, self.objects.reads = "fails", 0

    def list_matches(self, transfer: bytes) -> list[int]:
        ids = np.frombuffer(transfer[:16], np.uint64).reshape(1, 2).copy()
        return sorted(self.machine.loader.ids.find_ids(ids).entries[:, 1].tolist())

    def collide_with(self, transfer: bytes) -> bytes:
        """Return the transfer under another id with the same fingerprint, by swapping the hash's two factors."""
        seed = self.machine.loader.ids.stored_runs.seed
        mask = (seed ^ int(_MIX_3) ^ seed * int(_MIX_1) ^ int(_MIX_4)) % 2**64
        twin = (np.frombuffer(transfer[:16], np.uint64)[::-1] ^ np.uint64(mask)).tobytes() + transfer[16:]
        assert twin != transfer and self.list_matches(twin) == self.list_matches(transfer) != []
        return twin


@pytest.fixture
def follower(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Follower]:
    """Yield a replica that has posted `OLD`, and stores two id checks per value."""
    monkeypatch.setattr(id_checks, "CHECKS_PER_VALUE", 2)
    monkeypatch.setattr("secrets.randbits", lambda _: 0x0123_4567_89AB_CDEF)
    objects = MemoryObjects()
    with open_folder(tmp_path / "data", FolderIdentity("5a" * 16, 0, "a")) as folder:
        machine, _ = open_state_machine(folder, 0, StoreLimits(recent_rows=0, cold_storage=objects.connect()))
        follower = Follower(machine, objects)
        follower.apply(RecordKind.SETTINGS, b"", encode_settings(SETTINGS))
        for name in (ALICE, BOB):
            follower.post(row(name, debit="", credit="", amount=0, kind=Kind.CREATE_ACCOUNT))
        assert follower.post(OLD) == (Outcome.POSTED, False)
        yield follower
        machine.abandon()


def build_chain(*transfers: bytes) -> PlannedTransaction:
    """Return a transaction that pays another group once under the id of each transfer."""
    legs = [transfer[:16] + row(debit=ALICE, credit=REMOTE)[16:] for transfer in transfers]
    return laid_out(*legs, sides=((0, 1),) * len(legs))


def test_new_id_whose_hash_collides_with_an_archived_id_posts_once_without_cold_storage(follower: Follower) -> None:
    follower.move_all()
    follower.begin_outage()
    twin = follower.collide_with(OLD)
    assert follower.post(twin) == (Outcome.POSTED, False)
    assert follower.post(twin) == (Outcome.POSTED, True)
    follower.thaw(follower.list_matches(OLD)[0])
    assert follower.post(OLD) == (Outcome.POSTED, True)
    assert follower.objects.reads == 0


def test_reversal_and_prepare_need_no_cold_storage_if_an_id_hash_collides_with_an_archived_id(
    follower: Follower,
) -> None:
    follower.move_all()
    follower.begin_outage()
    twin = follower.collide_with(OLD)
    reversal = row("back", debit=ALICE, credit=BOB, kind=Kind.REVERSE)
    assert follower.post(reversal[:64] + twin[:16] + reversal[80:]) == (Outcome.FOLLOWED_MISSING, False)
    assert follower.step(Step.RESERVE, build_chain(row("first"), twin)) is State.RESERVED
    assert follower.objects.reads == 0


def test_archived_transfer_id_is_never_treated_as_new_during_a_cold_storage_outage(follower: Follower) -> None:
    follower.move_all()
    follower.begin_outage()
    with pytest.raises(ColdStorageFailed):
        follower.post(OLD)


def test_id_hash_collision_needs_no_cold_storage_read_while_the_local_row_is_being_deleted(follower: Follower) -> None:
    machine, catalog = follower.machine, follower.catalog
    follower.post(row("last", debit=ALICE, credit=BOB))
    for change in write_object(machine):
        apply_cold(machine, change)
    machine.save()
    chunks = moves.list_droppable_chunks(catalog)
    catalog.schedule_drop(moves.plan_drop(machine.store, chunks, follower.objects.connect().read_back(chunks)))
    catalog.hot_start = chunks[-1].end  # A background save has moved the boundary, and has not committed yet.
    follower.begin_outage()
    assert follower.post(follower.collide_with(OLD)) == (Outcome.POSTED, False)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("reuses", [1, 3])
def test_extra_index_entries_of_a_reused_transfer_id_need_no_cold_storage_read(
    follower: Follower, monkeypatch: pytest.MonkeyPatch, reuses: int
) -> None:
    chain = build_chain(row("paid"), row("fee"))
    assert follower.step(Step.RESERVE, chain) is State.RESERVED
    with monkeypatch.context() as patch:  # The replica indexes these chains while the earlier rows are unreadable.
        patch.setattr(follower.machine.loader.ids, "_mask_stored", lambda ids, *_: np.zeros(len(ids), np.bool_))
        for number in range(reuses):
            follower.step(Step.RESERVE, build_chain(row(f"other{number}"), OLD, row("paid")))
    assert follower.step(Step.COMMIT, chain) is State.COMMITTED
    follower.move_all()
    (old, *_), (prepared, *reused, committed) = follower.list_matches(OLD), follower.list_matches(row("paid"))
    assert len(reused) == reuses
    follower.thaw(old, prepared, committed)  # A leader without the further entries thaws only these rows.
    follower.begin_outage()
    assert follower.post(OLD) == (Outcome.POSTED, True)
    assert follower.step(Step.RESERVE, chain) is State.COMMITTED
    assert follower.objects.reads == 0


def test_retried_prepare_finds_the_archived_commit_of_a_chain_starting_on_another_group(follower: Follower) -> None:
    legs = row("far", debit=REMOTE, credit=OTHER_REMOTE), row("near", debit=ALICE, credit=REMOTE)
    chain = laid_out(*legs, sides=((1, 1), (0, 1)))
    assert follower.step(Step.RESERVE, chain) is State.RESERVED
    assert follower.step(Step.COMMIT, chain) is State.COMMITTED
    follower.move_all()
    assert follower.step(Step.RESERVE, chain) is State.COMMITTED


def test_archived_ids_without_checksums_are_still_found_and_the_checksums_can_be_backfilled(follower: Follower) -> None:
    machine, catalog = follower.machine, follower.catalog
    follower.move_all()
    follower.move_all()
    delete_id_checks(machine)
    follower.move_all()
    assert follower.post(OLD) == (Outcome.POSTED, True)
    for _ in range(2):
        follower.add_missing_checks()
    assert not moves.list_unchecked_chunks(catalog)
    follower.begin_outage()
    assert follower.post(follower.collide_with(OLD)) == (Outcome.POSTED, False)


def test_verify_detects_a_wrong_checksum_of_an_archived_transfer_id(
    follower: Follower, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(moves, "compute_chunk_checks", lambda chunk: ~id_checks.compute_chunk_checks(chunk))
    follower.move_all()
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    with pytest.raises(EngineStopped, match="id checks do not match"):
        verify(tmp_path / "copy", cold_storage=follower.objects.connect())


def test_checksums_of_archived_transfer_ids_match_their_golden_bytes() -> None:
    values = id_checks.compute_id_checks(np.array([[1, 2], [2**64 - 1, 0]], np.uint64))
    assert id_checks.IdChecks(258, values).encode().hex() == "0000000000000102af4f665b6e11f375"
    assert id_checks.compute_end_checks(np.array([[1, 2]], np.uint64)).tobytes().hex() == "50b099a4"

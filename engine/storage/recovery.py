"""Opening a store: load the checkpoint, roll the journal forward, and say what was recovered in how long."""

import logging
import time
from collections.abc import Callable
from typing import Final, NamedTuple, TypeVar

import numpy as np

from engine.core.ledger_state import Book
from engine.core.log_record import LogRecordDamaged, kind_of
from engine.exit_codes import DerivedDamaged, EngineStopped, ExitCode
from engine.storage.checkpoint import JOURNAL_BYTES, Checkpoints, Manifest, forget_checkpoint
from engine.storage.environment import check_pages, damaged, explained, writing
from engine.storage.folder import DataFolder
from engine.storage.ids.index import IdempotencyIndex, IdLimits
from engine.storage.journal.block import Block, BlockDamaged, check_block, decode_block
from engine.storage.journal.journal import Begun, Head, Journal, write_head
from engine.storage.journal.rows import RECENT_ROWS, RecentBlocks
from engine.storage.state_machine import StateMachine, StoredState, replay_block
from engine.storage.store import MAP_BYTES_MAX, RESIDENT_BYTES_MAX, Store

T = TypeVar("T")
LOG: Final = logging.getLogger(__name__)


class StoreLimits(NamedTuple):
    """Sizes of a store; tests make them tiny."""

    map_bytes_max: int = MAP_BYTES_MAX
    resident_bytes_max: int = RESIDENT_BYTES_MAX
    checkpoint_journal_bytes: int = JOURNAL_BYTES
    recent_rows: int = RECENT_ROWS
    ids: IdLimits = IdLimits()


DEFAULT_LIMITS: Final = StoreLimits()


class Recovered(NamedTuple):
    """What a start found, for the operator's log."""

    log_index: int
    position: int
    """Rows in the journal."""
    accounts: int
    reservations: int
    chains: int
    """Cross-group transactions that wait for their coordinator's decision."""
    checkpoint_position: int
    blocks_replayed: int
    rows_replayed: int
    elapsed_s: float

    def sentence(self) -> str:
        """Say it in one sentence."""
        return (
            f"recovered {self.position} journal rows up to log index {self.log_index}, {self.accounts} accounts, "
            f"{self.reservations} open reservations and {self.chains} open chains: checkpoint at position "
            f"{self.checkpoint_position}, {self.rows_replayed} rows in {self.blocks_replayed} blocks rolled "
            f"forward, in {self.elapsed_s:.2f} s"
        )


def open_state_machine(
    folder: DataFolder, group: int, limits: StoreLimits = DEFAULT_LIMITS, source: int | None = None
) -> tuple[StateMachine, Recovered]:
    """Open, or create, the store in a data folder as a state machine; raises `EngineStopped`. source: the group with
    whose journal that of a new one begins (`engine.core.reshard_history`)."""
    state, recovered = open_state(folder, group, limits, source)
    return StateMachine(state), recovered


def open_state(
    folder: DataFolder, group: int, limits: StoreLimits = DEFAULT_LIMITS, source: int | None = None
) -> tuple[StoredState, Recovered]:
    """Open, or create, the store in a data folder and bring its state to the journal's end.

    Raises `EngineStopped`, DATA_DAMAGED in particular if a block since the checkpoint does not fit the chain of hashes.
    """
    started = time.monotonic()
    try:
        with explained(folder.store):
            state, recovered = _open(folder, group, limits, source)
    except Exception as error:  # a damaged page leads to errors of any kind
        if not isinstance(error, EngineStopped) or error.code == ExitCode.FAILED:
            check_pages(folder.store)
        raise
    return state, recovered._replace(elapsed_s=time.monotonic() - started)


def _open(folder: DataFolder, group: int, limits: StoreLimits, source: int | None) -> tuple[StoredState, Recovered]:
    store = Store(folder.store, map_bytes_max=limits.map_bytes_max, resident_bytes_max=limits.resident_bytes_max)
    try:
        if source is not None and not store.head().log_index:
            store.begin_as(Begun((source, group), copies=True))
        return _recover(store, group, limits)
    except BaseException:
        store.close()
        raise


def _recover(store: Store, group: int, limits: StoreLimits) -> tuple[StoredState, Recovered]:
    def load() -> tuple[Checkpoints, Book]:
        found = Checkpoints(store, journal_bytes=limits.checkpoint_journal_bytes)
        found.sweep()
        return found, found.load(group)

    def list_ids() -> IdempotencyIndex:
        store.sweep()
        return IdempotencyIndex(store.runs, limits.ids, store.journal.rows_at)

    checkpoints, book = _or_anew(store, load, lambda: forget_checkpoint(store))
    head, saved = _head_of(store), checkpoints.manifest
    blocks, journal_bytes = roll_forward(book, store.journal, saved, head)
    checkpoints.note(journal_bytes)
    ids = _or_anew(store, list_ids, store.runs.forget)
    ids.add_blocks(
        store.journal.sound_from(ids.covered_position)
    )  # an id that the disk has altered would be posted again
    store.resident.give_back()  # all ids were read
    store.journal.recent = RecentBlocks(head.next_position, head.log_index, limits.recent_rows)
    return StoredState(store, book, ids, checkpoints, head), Recovered(
        log_index=head.log_index,
        position=head.next_position,
        accounts=book.account_count,
        reservations=book.open_reservation_count,
        chains=book.open_chain_count,
        checkpoint_position=saved.next_position,
        blocks_replayed=blocks,
        rows_replayed=head.next_position - saved.next_position,
        elapsed_s=0,
    )


def _head_of(store: Store) -> Head:
    """Return where the journal ends. The head has no checksum, and with another log index records would be skipped: so
    it is held against the last block, and made of it anew where it means that one."""
    head, last = store.head(), store.journal.last_header()
    ends = Head() if last is None else Head(last.log_index, last.term, last.end_position, last.hash)
    if ends == head:
        return head
    words = f"the journal ends at log index {ends.log_index}, the store says {head.log_index}"
    if ends.hash != head.hash and ends.log_index != head.log_index:
        raise damaged(words)
    store.journal.check_at(np.array([ends.next_position], np.uint64))
    LOG.warning("the head in %s is damaged, and is made anew of the journal's last block", store.folder)
    with writing(store.environment, store.folder) as transaction:
        write_head(transaction, store.state, ends)
    return ends


def _or_anew(store: Store, read: Callable[[], T], forget: Callable[[], None]) -> T:
    """Read what was made of the journal; where it is damaged, forget it, so that it is made of the journal again."""
    try:
        return read()
    except DerivedDamaged as error:
        LOG.warning("%s, and is made anew of the whole journal, which may take minutes", error.what)
    check_pages(store.folder)
    forget()
    return read()


def roll_forward(book: Book, journal: Journal, since: Manifest, head: Head) -> tuple[int, int]:
    """Bring a book that stands at checkpoint `since` to the journal's end, which must be `head`; return the numbers of
    blocks and of their bytes. The chain of hashes is checked on the way."""
    blocks, journal_bytes, previous = 0, 0, since.hash
    for _, data in journal.raw_after(since.next_position, since.log_index):
        block = _checked(data, previous, blocks)
        replay_block(book, block)
        previous = block.header.hash
        blocks, journal_bytes = blocks + 1, journal_bytes + len(data)
    if (previous, book.next_position) != (head.hash, head.next_position):
        raise damaged(f"the journal ends at position {book.next_position}, the store says {head.next_position}")
    return blocks, journal_bytes


def _checked(data: memoryview, previous: bytes, number: int) -> Block:
    try:
        check_block(data, previous)
        block = decode_block(data)
        kind_of(block.preamble)  # names what only a later engine knows
    except (BlockDamaged, LogRecordDamaged) as error:
        raise damaged(f"journal block {number + 1} behind the checkpoint is damaged ({error})") from error
    return block

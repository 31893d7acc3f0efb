"""Recovers a store at startup: loads the checkpoint, replays the journal after it and brings the id index up to
date.
"""

import logging
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from engine.core.formats.records import Words
from engine.core.ledger_state import LedgerState
from engine.exit_codes import BalancesDamaged, DerivedDataDamaged, EngineStopped, ExitCode
from engine.progress import Advance
from engine.storage.apply.block_replay import replay_span
from engine.storage.apply.state_machine import StateMachine
from engine.storage.apply.stored_state import StoredState
from engine.storage.balance_errors import record_balance_error
from engine.storage.checkpoint import CHECKPOINT_INTERVAL_BYTES, Checkpoints, delete_checkpoint
from engine.storage.cold.cold_blocks import NOT_CONFIGURED_MESSAGE
from engine.storage.cold.cold_storage import ColdStorage, ColdStorageFailed
from engine.storage.cold.id_matches import mask_stored_ids
from engine.storage.environment import build_damaged_error, check_pages, translate_storage_errors, write_transaction
from engine.storage.folder import DataFolder
from engine.storage.ids.index import IdempotencyIndex, IdIndexLimits, IdSearch, IndexMatches
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import Journal, JournalHead, Spans, StoreOrigin, write_head
from engine.storage.journal.rows import RECENT_ROWS, RecentBlocks
from engine.storage.migrations import migrate_store, migrate_views
from engine.storage.store import RESIDENT_BYTES_MAX, Store

LOG: Final = logging.getLogger(__name__)

STARTUP_CHECK_BYTES: Final = 16 << 20
"""Startup verifies this much of the newest id runs. Lookups and merges verify whatever they read."""


class StoreLimits(NamedTuple):
    """Size limits of a store. Tests make them tiny to force checkpoints and evictions."""

    map_bytes_max: int | None = None
    """None lets the store grow with its disk (`engine.storage.map_size`)."""
    resident_bytes_max: int = RESIDENT_BYTES_MAX
    checkpoint_journal_bytes: int = CHECKPOINT_INTERVAL_BYTES
    recent_rows: int = RECENT_ROWS
    ids: IdIndexLimits = IdIndexLimits()
    cold_storage: ColdStorage | None = None


DEFAULT_LIMITS: Final = StoreLimits()


class RecoverySummary(NamedTuple):
    """A summary of what startup recovered, for the operator's log."""

    log_index: int
    position: int
    """The number of rows in the journal."""
    accounts: int
    reservations: int
    chains: int
    """The number of prepared cross-group transactions that are waiting for their coordinator's decision."""
    checkpoint_position: int
    blocks_replayed: int
    rows_replayed: int
    elapsed_s: float

    def format_summary(self) -> str:
        """Format the summary as one log line."""
        return (
            f"recovered {self.position} journal rows up to log index {self.log_index}, {self.accounts} accounts, "
            f"{self.reservations} open reservations and {self.chains} open cross-group transactions: checkpoint at "
            f"position {self.checkpoint_position}, {self.rows_replayed} rows in {self.blocks_replayed} blocks rolled "
            f"forward, in {self.elapsed_s:.2f} s"
        )


def open_state_machine(
    folder: DataFolder,
    group: int,
    limits: StoreLimits = DEFAULT_LIMITS,
    source: int | None = None,
    advance: Advance | None = None,
) -> tuple[StateMachine, RecoverySummary]:
    """Open or create the store in a data folder, and return its state machine. Raises `EngineStopped`.

    For a group that resharding added, `source` is the group whose journal it starts with
    (`engine.core.reshard_history`). `advance` receives the number of rows of each replayed part of the journal.
    """
    state, summary = open_state(folder, group, limits, source, advance)
    machine = StateMachine(state)
    # The store is looked up on each call, because installing a snapshot replaces it.
    machine.on_rows.append(lambda rows: machine.store.note_applied_rows(rows))  # noqa: PLW0108
    return machine, summary


def open_state(
    folder: DataFolder,
    group: int,
    limits: StoreLimits = DEFAULT_LIMITS,
    source: int | None = None,
    advance: Advance | None = None,
) -> tuple[StoredState, RecoverySummary]:
    """Open or create the store in a data folder, and bring its state up to the end of the journal.

    Raises `EngineStopped`, with DATA_DAMAGED if a block after the checkpoint breaks the hash chain, or if the
    accounts do not balance even after they were rebuilt from the whole journal.
    """
    started_s = time.monotonic()
    try:
        with translate_storage_errors(folder.store):
            state, summary = _open(folder, group, limits, source, advance)
    except ColdStorageFailed as error:
        raise EngineStopped(
            ExitCode.UNREACHABLE,
            "rebuilding this replica's state needs the whole journal, but its older part cannot be fetched from "
            f"cold storage: {error}",
        ) from error
    except Exception as error:  # A damaged page can cause any kind of exception.
        if not isinstance(error, EngineStopped) or error.code == ExitCode.FAILED:
            check_pages(folder.store)
        raise
    return state, summary._replace(elapsed_s=time.monotonic() - started_s)


def _open(
    folder: DataFolder, group: int, limits: StoreLimits, source: int | None, advance: Advance | None
) -> tuple[StoredState, RecoverySummary]:
    store = Store(
        folder.store,
        map_bytes_max=limits.map_bytes_max,
        resident_bytes_max=limits.resident_bytes_max,
        cold_storage=limits.cold_storage,
    )
    try:
        if limits.cold_storage is None and (hot_position := store.cold.hot_start.position):
            raise EngineStopped(ExitCode.CONFIG_INVALID, NOT_CONFIGURED_MESSAGE.format(hot_position))
        if source is not None and not store.head().log_index:
            store.set_origin(StoreOrigin((source, group), is_live_copy=True))
        migrate_store(store)
        state, summary = _recover_balanced(store, group, limits, advance)
        migrate_views(folder.views, store, state.ledger_state)
        return state, summary
    except BaseException:
        store.close()
        raise


def _recover_balanced(
    store: Store, group: int, limits: StoreLimits, advance: Advance | None
) -> tuple[StoredState, RecoverySummary]:
    """Recover the state. If its accounts do not balance, discard the checkpoint and replay the whole journal."""
    while True:
        try:
            return _recover(store, group, limits, advance)
        except BalancesDamaged as error:
            record_balance_error(store.folder.parent, error)
            if not Checkpoints(store).manifest.generation:
                raise EngineStopped(
                    ExitCode.DATA_DAMAGED,
                    f"the accounts do not balance even after a replay of the whole journal in {store.folder} "
                    f"({error.problem}): keep this folder and report the error; then replace this replica on another "
                    "machine, or restore a backup to an earlier time if all replicas of the group fail",
                ) from error
            LOG.error(
                "the accounts in %s do not balance (%s), and are rebuilt from the whole journal, which may take "
                "minutes",
                store.folder,
                error.problem,
            )
        delete_checkpoint(store)


def _recover(
    store: Store, group: int, limits: StoreLimits, advance: Advance | None
) -> tuple[StoredState, RecoverySummary]:
    def load() -> tuple[Checkpoints, LedgerState]:
        loaded_checkpoints = Checkpoints(store, journal_bytes=limits.checkpoint_journal_bytes)
        loaded_checkpoints.delete_incomplete()
        return loaded_checkpoints, loaded_checkpoints.load(group)

    def list_ids() -> IdempotencyIndex:
        store.runs.require_no_reported_damage()
        store.runs.check_parts(STARTUP_CHECK_BYTES)
        store.delete_unlisted_runs()
        return IdempotencyIndex(store.runs, limits.ids, partial(_mask_stored_if_readable, store.journal))

    checkpoints, ledger_state = _load_or_rebuild(store, load, lambda: delete_checkpoint(store))
    checkpoints.check_all_balances(ledger_state)
    head, manifest = _read_verified_head(store), checkpoints.manifest
    ids = _load_or_rebuild(store, list_ids, store.runs.delete_all)
    replayer = _JournalReplayer(ledger_state, store, checkpoints, advance)
    try:
        with closing(replayer.roll_forward(head, ids.covered_position)) as unindexed_spans:
            ids.add_spans(unindexed_spans)
        if replayer.block_count:
            checkpoints.check_all_balances(ledger_state)
    except BalancesDamaged:
        ids.close()
        raise
    store.resident.release_pages()
    store.journal.recent = RecentBlocks(head.next_position, head.log_index, limits.recent_rows)
    return StoredState(store, ledger_state, ids, checkpoints, head), RecoverySummary(
        log_index=head.log_index,
        position=head.next_position,
        accounts=ledger_state.account_count,
        reservations=ledger_state.open_reservation_count,
        chains=ledger_state.open_transaction_count,
        checkpoint_position=manifest.next_position,
        blocks_replayed=replayer.block_count,
        rows_replayed=head.next_position - manifest.next_position,
        elapsed_s=0,
    )


def _mask_stored_if_readable(
    journal: Journal, ids: Words, matches: IndexMatches, find_ids: IdSearch
) -> npt.NDArray[np.bool_]:
    """Return which ids are certainly stored, for the id index. If cold storage fails, no id is certain.

    The index reads rows only to avoid a second entry for a reused id. That saving must not prevent a start.
    """
    try:
        return mask_stored_ids(journal, ids, matches, find_ids)
    except ColdStorageFailed:
        return np.zeros(len(ids), np.bool_)


def _read_verified_head(store: Store) -> JournalHead:
    """Return the stored end of the journal (log index, position and hash), after checking it against the last block.

    The check is needed because the stored value has no checksum, and a wrong log index would skip records. A damaged
    value is repaired from the last block if either its hash or its log index still matches that block. If neither
    matches, this raises `EngineStopped(DATA_DAMAGED)`.
    """
    head, last_header = store.head(), store.journal.last_header()
    expected_head = JournalHead() if last_header is None else head_after_block(last_header)
    if expected_head == head:
        return head
    message = f"the journal ends at log index {expected_head.log_index}, but the store's metadata says {head.log_index}"
    if expected_head.hash != head.hash and expected_head.log_index != head.log_index:
        raise build_damaged_error(message)
    store.journal.verify_blocks_at(np.array([expected_head.next_position], np.uint64))
    LOG.warning(
        "the pointer to the journal's end in %s is damaged, and is rebuilt from the journal's last block", store.folder
    )
    with write_transaction(store.environment, store.folder) as transaction:
        write_head(transaction, store.state, expected_head)
    return expected_head


def _load_or_rebuild[T](store: Store, read: Callable[[], T], delete: Callable[[], None]) -> T:
    """Load data that is derived from the journal. If it is damaged, delete it and load again, which rebuilds it."""
    try:
        return read()
    except DerivedDataDamaged as error:
        LOG.warning("%s, and is rebuilt from the whole journal, which may take minutes", error.what)
    check_pages(store.folder)
    delete()
    return read()


class _JournalReplayer:
    """Reads the journal once for both the ledger state and the id index, which were saved at different positions."""

    def __init__(
        self, ledger_state: LedgerState, store: Store, checkpoints: Checkpoints, advance: Advance | None
    ) -> None:
        self._ledger_state, self._checkpoints, self._advance = ledger_state, checkpoints, advance
        self._journal, self._resident = store.journal, store.resident
        self.block_count = 0
        """The number of blocks replayed so far."""

    def roll_forward(self, head: JournalHead, ids_position: int) -> Spans:
        """Replay the journal from the checkpoint up to `head`, and yield all blocks from `ids_position` on.

        Each block is verified by its hash or its pack's checksum, because a damaged id could be posted twice.
        """
        since, previous_hash = self._checkpoints.manifest, self._checkpoints.manifest.hash
        if since.log_index and ids_position <= since.next_position:
            yield from self._read_until_checkpoint(ids_position)
        with closing(
            self._journal.spans_after(
                since.next_position, since.log_index, previous_hash=since.hash, needs_hashes=False
            )
        ) as spans:
            for span in spans:
                replay_span(self._ledger_state, span)
                self._checkpoints.count_journal_bytes(len(span.data))
                previous_hash, self.block_count = span.last_header.hash, self.block_count + len(span)
                if unindexed := span.slice(int(span.first_positions.searchsorted(ids_position)), len(span)):
                    yield unindexed
                self._resident.enforce_limit()
                if self._advance is not None:
                    self._advance(span.end_position - span.first_position)
        if (previous_hash, self._ledger_state.next_position) != (head.hash, head.next_position):
            raise build_damaged_error(
                f"the journal ends at position {self._ledger_state.next_position}, "
                f"but the store's metadata says {head.next_position}"
            )

    def _read_until_checkpoint(self, position: int) -> Spans:
        log_index = self._checkpoints.manifest.log_index
        with closing(self._journal.spans_from(position, needs_hashes=False)) as spans:
            for span in spans:
                if earlier := span.slice(0, int(span.log_indexes.searchsorted(log_index, "right"))):
                    yield earlier
                self._resident.enforce_limit()
                if span.log_indexes[-1] >= log_index:
                    return

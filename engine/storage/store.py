"""The store of one replica, which is one LMDB environment with these databases.

database        contents
`journal`       the journal's blocks, which are the source of truth (`journal/journal.py`)
`page-sums`     per-page checksums of large and compact blocks (`journal/page_checksums.py`)
`runs`          the parts of the id index's sorted runs (`ids/run_store.py`)
`texts`         descriptions, text references and metadata (`journal/texts.py`)
`beside`        account names (`account_metadata.py`), descriptions and metadata (`account_texts.py`)
`annotations`   annotations and redactions of transfers (`annotations/tables.py`)
`erasure`       the texts of redacted transfers whose keys are not destroyed yet (`erasure/text_uses.py`)
`checkpoint`    chunks of accounts, open reservations and open transactions (`checkpoint.py`)
`padding`       filler for gaps in the file that no block can use (`padding.py`)
`state`         the journal head, the store's origin, the manifests of the id runs and the checkpoint,
                and the catalog of cold history (`cold/catalog.py`)

The folder also holds the key ring (`erasure/key_file.py`), which no snapshot contains.
"""

import mmap
import threading
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

import lmdb
import numpy as np
import numpy.typing as npt

from engine.core.formats.log_record import NEWEST_VERSION, RecordKind
from engine.core.formats.records import LAST_WORD, Kind, Words, extract_kinds
from engine.core.settings import Settings
from engine.exit_codes import ExitCode, require
from engine.host.paths import is_dir
from engine.storage.accounts.account_metadata import AccountMetadataStore
from engine.storage.cold.cold_storage import ColdStorage
from engine.storage.environment import (
    STATE_DATABASE,
    disk_bytes_free,
    open_environment,
    translate_storage_errors,
    write_transaction,
)
from engine.storage.erasure.eraser import Eraser
from engine.storage.erasure.key_file import KeyFile
from engine.storage.erasure.used_trees import UsedTrees
from engine.storage.ids.run_store import IdRunStore
from engine.storage.journal.block import EXTRA_SIZE_BYTES, HEADER_BYTES, NO_EXTRA
from engine.storage.journal.block_span import BlockSpan, join_blocks
from engine.storage.journal.head import head_after_block
from engine.storage.journal.journal import (
    Journal,
    JournalHead,
    StoreOrigin,
    read_head,
    read_origin,
    write_head,
    write_origin,
)
from engine.storage.journal.packs import enables_packs
from engine.storage.journal.rows import PackedBlock
from engine.storage.journal.span_sections import find_payloads, read_span_rules, read_span_texts
from engine.storage.journal.texts import StoredTexts
from engine.storage.map_size import choose_automatic_map_bytes
from engine.storage.padding import GapPadding
from engine.storage.payment_log import PaymentLogStore
from engine.storage.read_ahead import advise, find_mapped_range

# Limits how much of the data file counts toward the process's resident memory.
#
# LMDB reads through a memory map, and a page that was read stays resident until the operating system reclaims it. A
# replica that searches and merges its id index would therefore appear to grow by everything it ever read. Released
# pages stay in the page cache and return on the next access, so other threads may keep reading.

RESIDENT_BYTES_MAX: Final = 256 << 20
_PROC_STATM: Final = Path("/proc/self/statm")
_STATM_SHARED_FIELD: Final = 2
"""Index of the field in /proc/self/statm that counts resident file-backed pages."""


class ResidentMemoryLimiter:
    """Keeps the resident memory of an environment's mapped data file below a limit, on platforms that support it."""

    def __init__(self, folder: Path, bytes_max: int = RESIDENT_BYTES_MAX) -> None:
        """Track the data file in `folder`. Pages that are already resident count toward the limit."""
        self._folder, self._bytes_max = folder, bytes_max
        self._other_files_bytes = 0
        """The resident size of the process's other mapped files, measured when LMDB's pages were last released."""

    def enforce_limit(self, exempt_bytes: int = 0) -> None:
        """Release the resident pages of LMDB's data file if they exceed the limit by more than `exempt_bytes`.

        It is cheap enough for every save.
        """
        if _resident_bytes() - self._other_files_bytes > self._bytes_max + exempt_bytes:
            self.release_pages()

    def release_pages(self) -> None:
        """Release all resident pages of the data file. They stay in the operating system's page cache."""
        start, end = find_mapped_range(self._folder)
        if end:
            advise(start, end - start, mmap.MADV_DONTNEED)
        self._other_files_bytes = _resident_bytes()


def _resident_bytes() -> int:
    """Return the size of this process's resident file-backed pages in bytes, or 0 if it is unavailable."""
    try:
        return int(_PROC_STATM.read_text().split()[_STATM_SHARED_FIELD]) * mmap.PAGESIZE
    except OSError:
        return 0


MAP_BYTES_SPARE: Final = 256 << 20
"""New writes are refused once less than this much of LMDB's memory map is free.

The reserve is needed because records that are already in the Raft log must still be saved. For a small map, it is a
sixteenth of the map's size.
"""
DISK_BYTES_SPARE: Final = 256 << 20
_SPARE_DIVISOR: Final = 16
_KIND_BYTE: Final = HEADER_BYTES + 10
"""The byte of a journal block that holds the kind of its log record."""
_STEPS: Final = int(RecordKind.STEPS)
USES_PACKS_KEY: Final = b"uses packs"
NEWEST_VERSION_KEY: Final = b"has log record %d" % NEWEST_VERSION


class StoreRole(NamedTuple):
    """Identifies the group whose ledger state a store holds at some point in its journal.

    That group can change, because a group that resharding added starts by replaying its source group's journal.
    """

    group: int
    becomes: tuple[int, ...] = ()
    """The groups that will take over this ledger state at later resharding cutovers, in order.

    It is empty unless the store is replaying a source group's journal.
    """


class StoreSpace(NamedTuple):
    """A store's use of its LMDB map and the free space on its disk."""

    map_bytes_used: int
    map_bytes_max: int
    disk_bytes_free: int
    nearly_full: str | None
    """The reason to refuse new writes, as one sentence, or None if there is enough space."""


class Store:
    """One replica's open LMDB store. Any thread may read, and only one thread may write."""

    def __init__(
        self,
        folder: Path,
        *,
        map_bytes_max: int | None = None,
        resident_bytes_max: int = RESIDENT_BYTES_MAX,
        readonly: bool = False,
        cold_storage: ColdStorage | None = None,
    ) -> None:
        """Open or create the store in `folder`. Offline tools pass `readonly`. Raises `EngineStopped`.

        Without `map_bytes_max`, the store can grow with its disk.
        """
        require(not readonly or is_dir(folder), ExitCode.DATA_MISSING, f"there is no store at {folder}: check the path")
        self.folder, self.cold_storage = folder, cold_storage
        self.map_bytes_max = map_bytes_max = map_bytes_max or choose_automatic_map_bytes(folder)
        self.environment = open_environment(folder, map_bytes_max=map_bytes_max, readonly=readonly, reads_ahead=False)
        self.resident = ResidentMemoryLimiter(folder, resident_bytes_max)
        self._map_bytes_spare = min(MAP_BYTES_SPARE, map_bytes_max // _SPARE_DIVISOR)
        self._page_bytes = self.environment.stat()["psize"]
        self._close_lock, self._is_closed, self._last_map_bytes_used = threading.Lock(), False, 0
        with translate_storage_errors(folder):
            self.state = self.environment.open_db(STATE_DATABASE, create=not readonly)
            self.journal = Journal(self.environment, folder, cold_storage)
            self.cold = self.journal.cold_catalog
            self.keys = KeyFile(folder)
            self.texts = StoredTexts(self.environment, folder, self.keys)
            self.annotations = self.texts.annotations
            self.payments = PaymentLogStore(self.environment, folder)
            self.account_metadata = AccountMetadataStore(self.environment, folder, self.texts)
            self.eraser = Eraser(self.keys, self.account_metadata, self.texts.uses, self.annotations)
            self.runs = IdRunStore(self.environment, self.state, folder)
            self.padding = GapPadding(self.environment)
            with self.environment.begin(db=self.state) as transaction:
                self.uses_packs = transaction.get(USES_PACKS_KEY) is not None
                """Whether the journal has a block that allows packs (`engine.storage.journal.packs.enables_packs`)."""
                self.has_newest_version = transaction.get(NEWEST_VERSION_KEY) is not None
                """Whether the journal has a block whose log record the previous release cannot read."""
            self.keys.may_use_entries |= self.has_newest_version
            self.used_trees = UsedTrees(self.environment, self.state, self.keys)
            if self.uses_keys and not self.used_trees.ids:
                self.used_trees.reconstruct(self.journal)

    @property
    def uses_keys(self) -> bool:
        """Whether the journal has a sealed text, so that the store needs a key ring."""
        return self.account_metadata.uses_keys or self.texts.uses.is_in_use or self.annotations.uses_keys

    def head(self) -> JournalHead:
        """Return the end of the journal on disk: its last log index, next position and last block's hash."""
        with self.environment.begin() as transaction:
            return read_head(transaction, self.state)

    def resolve_role(self, settings: Settings | None, group: int) -> StoreRole:
        """Return the group whose ledger state this store holds after the resharding cutovers that `settings` lists.

        If `settings` is None, return the group at the start of the journal.
        """
        origin = self.read_origin()
        lineage = (group,) if origin is None else origin.lineage
        cutovers_done = 0 if settings is None else sum(cutover.group in lineage for cutover in settings.cuts)
        return StoreRole(lineage[cutovers_done], lineage[cutovers_done + 1 :])

    def read_origin(self) -> StoreOrigin | None:
        """Return the groups whose journals this store inherited through resharding, or None if it inherited none."""
        with self.environment.begin() as transaction:
            return read_origin(transaction, self.state)

    def set_origin(self, origin: StoreOrigin) -> None:
        """Record that this empty store will start with a copy of another group's journal, as resharding requires."""
        with write_transaction(self.environment, self.folder) as transaction:
            write_origin(transaction, self.state, origin)

    def rows_at(self, positions: npt.NDArray[np.uint64]) -> Words:
        """Return the journal rows at `positions` in the same order, shape (m, 16).

        Each transfer's reference field is restored to the value that the caller sent.
        """
        return self.texts.restore_references(self.journal.rows_at(positions))

    def _record_formats(self, transaction: lmdb.Transaction, spans: Iterable[BlockSpan]) -> None:
        """Store which formats every reader of the journal must support after these blocks."""
        for span in spans:
            if not self.uses_packs and enables_packs(span):
                transaction.put(USES_PACKS_KEY, b"", db=self.state)
                self.uses_packs = True
            if not self.has_newest_version and np.max(read_span_rules(span), initial=0) >= NEWEST_VERSION:
                self._record_newest_version(transaction)

    def _record_newest_version(self, transaction: lmdb.Transaction) -> None:
        if not self.has_newest_version:
            transaction.put(NEWEST_VERSION_KEY, b"", db=self.state)
            self.has_newest_version = self.keys.may_use_entries = True

    def append(
        self, transaction: lmdb.Transaction, blocks: Sequence[PackedBlock], spans: Sequence[BlockSpan] = ()
    ) -> None:
        """Append journal blocks, with their transfer descriptions and account metadata, in the caller's transaction.

        `spans` may hold the same blocks, which saves joining them.
        """

        def read_spans() -> Iterable[BlockSpan]:
            return spans or join_blocks(block.data for block in blocks)

        if not (self.uses_packs and self.has_newest_version):
            self._record_formats(transaction, read_spans())
        self.journal.append(transaction, blocks, uses_packs=self.uses_packs)
        blocks_with_payload = [
            block for block in blocks if block.data[EXTRA_SIZE_BYTES] != NO_EXTRA and block.data[_KIND_BYTE] != _STEPS
        ]
        self.texts.save(transaction, blocks, read_spans())
        self.annotations.save(transaction)
        self.payments.save(transaction)
        self.account_metadata.save(transaction, blocks_with_payload)
        if self.texts.has_opaque_keys:  # Such a text can be in a log record of an older version.
            self._record_newest_version(transaction)
        if self.uses_keys:
            self.used_trees.save(transaction, read_spans(), self.texts.list_saving_sealed())
        self.cold.save(transaction)
        if self.cold.saving_drop is not None:
            self.journal.delete_before(transaction, self.cold.saving_drop.first_stored_key)
            self.padding.delete_before(transaction, self.cold.saving_drop.first_stored_key)

    def note_applied_rows(self, rows: Words) -> None:
        """Update the accounts' texts in memory for newly applied journal rows, shape (n, 16)."""
        self.account_metadata.texts.add_rows(rows)

    def add_copied_tables(self, span: BlockSpan) -> None:
        """Update the annotations and payments in memory for blocks that this store receives instead of log records."""
        indexes = find_payloads(span, RecordKind.ANNOTATIONS)
        for index, payload in zip(indexes.tolist(), span.extras(indexes), strict=True):
            self.annotations.apply(payload, span.timestamps_ns.item(index), span.versions.item(index))
        indexes = find_payloads(span, RecordKind.PAYMENTS)
        for index, payload in zip(indexes.tolist(), span.extras(indexes), strict=True):
            self.payments.apply(payload, span.timestamps_ns.item(index))

    def append_spans(self, spans: Sequence[BlockSpan]) -> None:
        """Write verified blocks that no state machine has applied to this store, in one synced transaction."""
        for span in spans:
            self._note_archived(span)
        head = head_after_block(spans[-1].last_header) if spans else self.head()
        self.begin_save()
        with write_transaction(self.environment, self.folder) as transaction:
            self.append(transaction, [block for span in spans for block in span.packed_blocks()], spans)
            write_head(transaction, self.state, head)
        self.end_save()

    def _note_archived(self, span: BlockSpan) -> None:
        """Update the texts, annotations and catalog of cold history in memory, as applying these blocks would."""
        if texts := read_span_texts(span):
            self.texts.add_payload(texts)
        self.add_copied_tables(span)
        command_rows = np.flatnonzero(extract_kinds(span.rows[:, LAST_WORD]) >= Kind.CREATE_ACCOUNT)
        is_wanted = span.kinds == int(RecordKind.COLD)
        is_wanted[span.row_starts.searchsorted(command_rows, "right") - 1] = True
        indexes = np.flatnonzero(is_wanted)
        for index, kind, extra in zip(
            indexes.tolist(), span.kinds[indexes].tolist(), span.extras(indexes), strict=True
        ):
            if kind == RecordKind.COLD:
                self.cold.apply(span.log_indexes.item(index), extra)
            elif self.texts.has_any and kind == RecordKind.EVENTS:
                self.note_applied_rows(span.rows[span.row_starts[index] : span.row_starts[index + 1]])

    def begin_save(self) -> None:
        """Assign everything that log records have changed in memory to the next `append`."""
        self.texts.begin_save()
        self.annotations.begin_save()
        self.payments.begin_save()
        self.account_metadata.begin_save()
        self.cold.begin_save()

    def end_save(self) -> None:
        """Record that the transaction of that `append` has been committed."""
        self.texts.end_save()
        self.annotations.end_save()
        self.payments.end_save()
        self.account_metadata.end_save()
        self.cold.end_save()

    def delete_unlisted_runs(self) -> None:
        """Delete the partly written sorted runs of the id index that a crash left behind and the manifest does not
        list.
        """
        with write_transaction(self.environment, self.folder) as transaction:
            self.runs.delete_unlisted(transaction, self.runs.read_manifest())

    def space(self, disk_bytes_spare: int = DISK_BYTES_SPARE) -> StoreSpace:
        """Return the store's space usage, so that new writes can be refused while logged records can still be saved.

        Pages that LMDB could reuse count as used, which errs on the safe side. A store that was closed for a snapshot
        to replace it reports its last known usage.
        """
        used_bytes, free_bytes = self._map_bytes_used(), disk_bytes_free(self.folder)
        shortage = None
        if self.map_bytes_max - used_bytes < self._map_bytes_spare:
            shortage = f"the map of {self.folder} is nearly full: raise `store_map_bytes_max` and restart"
        elif free_bytes < disk_bytes_spare:
            shortage = f"the disk of {self.folder} is nearly full: free some space"
        return StoreSpace(used_bytes, self.map_bytes_max, free_bytes, shortage)

    @property
    def is_map_nearly_full(self) -> bool:
        """Whether LMDB's memory map is so full that index merges and checkpoints must wait, to leave room for the
        journal.
        """
        return self.map_bytes_max - self._map_bytes_used() < self._map_bytes_spare

    def close(self) -> None:
        """Close the LMDB environment. Views of its data must not be used afterward."""
        with self._close_lock:
            self._is_closed = True
        self.environment.close()  # This waits for a snapshot copy in progress.

    def __enter__(self) -> Store:
        """Return this store, which is already open."""
        return self

    def __exit__(self, *_: object) -> None:
        """Close the store."""
        self.close()

    def _map_bytes_used(self) -> int:
        with self._close_lock:
            if not self._is_closed:
                self._last_map_bytes_used = (self.environment.info()["last_pgno"] + 1) * self._page_bytes
            return self._last_map_bytes_used

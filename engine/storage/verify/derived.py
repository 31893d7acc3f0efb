"""Checks that the data derived from the journal (the id index, the checkpoint and the views) agrees with the
journal.
"""

from typing import Final

import numpy as np
import numpy.typing as npt
import zstandard
from msgspec import structs

from engine.core.batch_io import ReservationEnd
from engine.core.code_sets import is_one_of
from engine.core.cross_group.states import Step
from engine.core.formats.log_record import RESOLVED_PLAN_RULES, RecordKind, read_format_version, read_record_kind
from engine.core.formats.records import COUNTER_MODULUS, DEPENDENT_KINDS, ID, Kind, Words, as_records
from engine.core.id_claims import decode_claims
from engine.core.kernel.open_transactions import FIELD_HASH
from engine.core.ledger_state import LedgerState
from engine.core.outcomes import took_effect
from engine.storage.checkpoint import Checkpoints
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.cold.id_checks import compute_block_checks
from engine.storage.ids.entries import EntryFamily
from engine.storage.ids.index import IdempotencyIndex, read_later_steps
from engine.storage.ids.later_legs import find_non_first_legs
from engine.storage.ids.settlements import count_settled_rows
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal
from engine.storage.journal.step_rows import LATER_STEPS, read_row_steps
from engine.storage.store import Store
from engine.storage.verify.report import build_mismatch_error, expect
from engine.storage.views.carried_totals import add_run
from engine.storage.views.cold_runs import LOCAL_SECTIONS, ColdRun, encode_slices
from engine.storage.views.run import RunSection, RunSections
from engine.storage.views.run_list import (
    RunList,
    RunPage,
    RunPageInfo,
    ViewRunInfo,
    ViewsManifest,
    describe_page,
    has_search_index,
)
from engine.storage.views.run_store import ViewRunReader, ViewStore
from engine.storage.views.views import rebuild_run

_KINDS_WITH_ID: Final = (*range(Kind.POST, Kind.ADJUST + 1), Kind.UPDATE_ACCOUNT)
_ENDED_BY_KIND: Final = {
    Kind.COMMIT: ReservationEnd.COMMITTED,
    Kind.RELEASE: ReservationEnd.RELEASED,
    Kind.EXPIRE: ReservationEnd.EXPIRED,
    Kind.REVERSE: ReservationEnd.OPEN,
    Kind.ADJUST: ReservationEnd.OPEN,
}
_IDS_PER_LOOKUP: Final = 1 << 16
_EMPTY_SECTION: Final = np.empty(0, np.uint64)
_NON_FIRST_STEPS: Final = (*LATER_STEPS, Step.EXPIRE)


class IdIndexChecker:
    """Checks that the id index maps every stored id to its journal row.

    It also checks the amounts committed, reversed and expired that the index keeps per transfer.
    """

    def __init__(self, ids: IdempotencyIndex, journal: Journal) -> None:
        """Start checking the id index `ids`, which must hold only the data saved on disk.

        The rest of the journal is added to the index here.
        """
        self._ids, self._journal = ids, journal
        self._covered = ids.covered_position
        ids.add_blocks(journal.verified_blocks_from(self._covered))
        self._expected_run_entries = 0
        self._dependent_totals: dict[bytes, tuple[int, int]] = {}
        self._committed: dict[bytes, list[int]] = {}
        """The amounts of each reservation's COMMITs in journal order, keyed by the reservation's id."""
        self._adjustments: dict[bytes, tuple[int, int]] = {}
        """Each adjusted reservation's summed changes, and the position of its latest adjustment with a timeout."""
        self._optional_reversals: dict[bytes, list[int]] = {}
        """The amounts of the reversals that earlier releases did not index, in journal order, by the original's id."""

    @property
    def covered_position(self) -> int:
        """The journal position up to which the id index is saved on disk."""
        return self._covered

    def check(self, block: Block) -> None:
        """Look up every id of one block in the index.

        Raises `EngineStopped(CHECK_FAILED)` with the position of a mismatch.
        """
        if read_record_kind(block.preamble) == RecordKind.CLAIMS:
            is_first, conflicts = self._ids.add_claims(decode_claims(block.extra))
            subject = f"the id claims of log record {block.header.log_index}"
            expect(not is_first.any() and not conflicts.any(), f"the id index does not hold {subject}")
        first_position, catalog = block.header.first_position, self._journal.cold_catalog
        if first_position < catalog.hot_start.position:
            row_positions = np.arange(first_position, block.header.end_position, dtype=np.uint64)
            expect(
                bool(catalog.may_have_checks(row_positions, compute_block_checks(block)).all()),
                f"the stored id checks do not match the cold journal block at position {first_position}",
            )
        records, steps = as_records(block.rows), read_row_steps(block.rows)
        indexed_rows = np.flatnonzero(is_one_of(records["kind"], _KINDS_WITH_ID) & ~is_one_of(steps, _NON_FIRST_STEPS))
        entry_count = self._check_lookups(
            block.rows[indexed_rows, ID : ID + 2],
            indexed_rows + block.header.first_position,
            np.isin(indexed_rows, find_non_first_legs(block.rows)),
        )
        later_steps = read_later_steps(block)
        if later_steps is not None:
            positions = later_steps.positions.astype(np.int64)
            entry_count += self._check_lookups(
                later_steps.transaction_ids, positions, np.zeros(len(positions), np.bool_)
            )
        if block.header.end_position <= self._covered:
            self._expected_run_entries += entry_count
        is_optional = (records["kind"] == Kind.REVERSE) & is_one_of(steps, _NON_FIRST_STEPS)
        if is_optional.any() and read_format_version(block.preamble) >= RESOLVED_PLAN_RULES:
            is_optional[:] = False  # This participant may coordinate the originals.
        is_dependent = is_one_of(records["kind"], (*DEPENDENT_KINDS, Kind.EXPIRE)) & (steps != Step.RESERVE)
        for index in np.flatnonzero(is_dependent).tolist():
            if took_effect(int(records["outcome"][index])):
                self._add_dependent(records[index], block.header.first_position + index, is_optional=is_optional[index])

    def finish(self) -> None:
        """Check the id index's committed, reversed and expired amounts per transfer against the journal.

        Also check that the saved index has no entries beyond those that the journal explains.
        """
        stored_count = sum(map(len, self._ids.stored_runs.read_saved_entries(EntryFamily.IDS)))
        stored_count += sum(map(count_settled_rows, self._ids.stored_runs.read_saved_entries(EntryFamily.SETTLED)))
        expect(
            stored_count == self._expected_run_entries,
            f"the segments of the id index hold {stored_count} ids, but the journal has {self._expected_run_entries} "
            "in that range",
        )
        for entries in self._ids.stored_runs.read_saved_entries(EntryFamily.FOLLOWED):
            expect(
                all(transfer_id.tobytes() in self._dependent_totals for transfer_id in entries[:, 1:3]),
                "the id index has totals for transfers that have no dependent transfer in the journal",
            )
        items = list(self._dependent_totals.items())
        for start_index in range(0, len(items), _IDS_PER_LOOKUP):
            batch = items[start_index : start_index + _IDS_PER_LOOKUP]
            transfer_ids = np.frombuffer(b"".join(transfer_id for transfer_id, _ in batch), np.uint64).reshape(-1, 2)
            totals, committed_amounts = (
                self._ids.read_dependent_totals(np.array(transfer_ids)),
                self._ids.read_committed_amounts(np.array(transfer_ids)).tolist(),
            )
            adjustments = self._ids.read_adjustments(np.array(transfer_ids))
            for index, (transfer_id, (reversed_sum, end_state)) in enumerate(batch):
                low, high = (totals.reversed[index] | totals.expired[index]).tolist()
                is_same = int(totals.ended[index]) == end_state
                is_same &= _is_sum_of_latest(
                    (low | high << 64) - reversed_sum, self._optional_reversals.get(transfer_id, [])
                )
                is_same &= _is_sum_of_latest(
                    committed_amounts[index][0] | committed_amounts[index][1] << 64,
                    self._committed.get(transfer_id, []),
                )
                low, high = adjustments.changes[index].tolist()
                indexed_adjustments = low | high << 64, int(adjustments.timeout_positions[index])
                is_same &= indexed_adjustments == self._adjustments.get(transfer_id, (0, 0))
                expect(
                    is_same,
                    f"the id index's totals for transfer {transfer_id.hex()} do not match its dependent transfers in "
                    "the journal",
                )

    def _check_lookups(self, ids: Words, positions: npt.NDArray[np.int64], may_repeat: npt.NDArray[np.bool_]) -> int:
        """Check that the index finds each id at its position exactly once, and return the number of matching entries.

        `may_repeat` marks rows whose id may belong to an earlier row, which then has the only entry.
        """
        key_indexes, entries = self._ids.find_ids(np.ascontiguousarray(ids))
        indexed_positions = entries[:, 1].astype(np.int64)
        hits = key_indexes[indexed_positions == positions[key_indexes]]
        hit_counts = np.bincount(hits, minlength=len(ids))
        if (may_repeat & (hit_counts == 0)).any():
            is_earlier = (may_repeat & (hit_counts == 0))[key_indexes] & (indexed_positions < positions[key_indexes])
            earlier_positions, index = np.unique(entries[is_earlier, 1], return_inverse=True)
            is_same_id = (
                self._journal.rows_at(earlier_positions)[index.reshape(-1), ID : ID + 2] == ids[key_indexes[is_earlier]]
            ).all(axis=1)
            hit_counts[key_indexes[is_earlier][is_same_id]] = 1
        if (hit_counts != 1).any():
            position = int(positions[np.flatnonzero(hit_counts != 1)[0]])
            raise build_mismatch_error(f"the id index does not lead to the journal row at position {position}")
        return len(hits)

    def _add_dependent(self, row: np.void, position: int, *, is_optional: bool) -> None:
        original_id = row["id" if row["kind"] == Kind.EXPIRE else "followed"].tobytes()
        amount, end_state = self._dependent_totals.get(original_id, (0, 0))
        moved_amount = int(row["amount_low"]) | int(row["amount_high"]) << 64
        if is_optional:
            self._optional_reversals.setdefault(original_id, []).append(moved_amount)
        elif row["kind"] in (Kind.REVERSE, Kind.EXPIRE):
            amount += moved_amount
        elif row["kind"] == Kind.COMMIT:
            self._committed.setdefault(original_id, []).append(moved_amount)
        elif row["kind"] == Kind.ADJUST:
            change, timeout_position = self._adjustments.get(original_id, (0, 0))
            timeout_position = position if row["timeout_s"] else timeout_position
            self._adjustments[original_id] = (change + moved_amount) % COUNTER_MODULUS, timeout_position
        self._dependent_totals[original_id] = (amount, max(end_state, _ENDED_BY_KIND[Kind(row["kind"])]))


def _is_sum_of_latest(indexed_total: int, amounts: list[int]) -> bool:
    """Return whether a total in the id index equals the sum of the last few of `amounts`.

    The first amounts may be missing, because earlier releases indexed neither committed amounts nor the reversals that
    a participant applied.
    """
    return indexed_total in (sum(amounts[start_index:]) for start_index in range(len(amounts) + 1))


def check_checkpoint(checkpoints: Checkpoints, group: int, ledger_state: LedgerState) -> None:
    """Compare the saved checkpoint with a ledger state that was replayed to the checkpoint's position."""
    saved_state, subject = checkpoints.load(group), f"the checkpoint at position {checkpoints.manifest.next_position}"
    expect(
        saved_state.scalars() == ledger_state.scalars(),
        f"{subject} has {saved_state.scalars()}, but replaying the journal gives {ledger_state.scalars()}",
    )
    expect(saved_state.settings == ledger_state.settings, f"{subject} differs from the journal in its settings")
    expect(
        saved_state.cursors == ledger_state.cursors, f"{subject} differs from the journal in its subscription cursors"
    )
    expect(
        saved_state.pending_cutover == ledger_state.pending_cutover,
        f"{subject} differs from the journal in its pending cutover",
    )
    differing_rows = np.flatnonzero((saved_state.account_rows() != ledger_state.account_rows()).any(axis=1))
    if len(differing_rows):
        account_id = ledger_state.account_rows()[differing_rows[0], ID : ID + 2].tobytes().hex()
        raise build_mismatch_error(
            f"{subject} differs from the journal in account {account_id} and {len(differing_rows) - 1} other accounts"
        )
    same_days = (saved_state.day_ends, saved_state.zones) == (ledger_state.day_ends, ledger_state.zones)
    is_same = same_days and np.array_equal(saved_state.velocity_rows(), ledger_state.velocity_rows())
    expect(is_same, f"{subject} differs from the journal in its velocity limits or their usage")
    is_same = np.array_equal(saved_state.control_rows(), ledger_state.control_rows())
    expect(is_same, f"{subject} differs from the journal in its blocks or maximum balances")
    is_same = np.array_equal(
        _sort_by_word(saved_state.open_reservations(), 12), _sort_by_word(ledger_state.open_reservations(), 12)
    )
    expect(is_same, f"{subject} differs from the journal in its open reservations")
    saved_transactions, replayed_transactions = (
        _sort_by_word(saved_state.open_transactions(), 6),
        _sort_by_word(ledger_state.open_transactions(), 6),
    )
    # Earlier releases saved open transactions without their transfer fields, which is also valid.
    if len(saved_transactions) == len(replayed_transactions):
        replayed_transactions[saved_transactions[:, FIELD_HASH] == 0, FIELD_HASH] = 0
    expect(
        np.array_equal(saved_transactions, replayed_transactions),
        f"{subject} differs from the journal in its open cross-group transactions",
    )


def _sort_by_word(rows: Words, position_word: int) -> Words:
    sorted_rows: Words = rows[np.argsort(rows[:, position_word])]
    return sorted_rows


def check_views(views: ViewStore, store: Store, ledger_state: LedgerState) -> int:
    """Rebuild the stored statement and search indexes from the journal, and check that the results are identical.

    Return the journal position that the stored indexes cover.
    """
    manifest = views.read_manifest()
    _check_origin(manifest, store.journal)
    expected_first, totals = 0, np.empty((0, 4), np.uint64)
    with views.open_reader() as reader:
        for run in RunList(manifest, lambda info: _read_checked_page(views, info), as_stored=True):
            expect(run.first_position == expected_first, f"the read models have a gap at position {expected_first}")
            sections = _check_run(reader, run, store, ledger_state)
            expected_first = run.end_position
            if carried_position := reader.find_totals_around(run.first_position)[1]:
                totals = add_run(totals, run, sections, store.journal)
                expect(
                    carried_position > run.end_position or np.array_equal(totals, reader.read_totals(run.end_position)),
                    f"the totals of the read models at position {carried_position} differ from the journal",
                )
    return manifest.end_position


def _read_checked_page(views: ViewStore, info: RunPageInfo) -> RunPage:
    page = views.read_page(info)
    actual = describe_page(page)
    expect(actual == info, f"an index page of the read models is recorded as {info}, but its contents give {actual}")
    return page


def _check_origin(manifest: ViewsManifest, journal: Journal) -> None:
    if manifest.runs:
        block = journal.block_for_log_index(manifest.log_index)
        is_same_journal = block is not None and block.header.hash == manifest.block_hash
        expect(
            is_same_journal,
            "the read models were built from another journal (delete the `views` folder: it is rebuilt automatically)",
        )


def _check_run(reader: ViewRunReader, run: ViewRunInfo, store: Store, ledger_state: LedgerState) -> RunSections:
    """Compare a stored run with the journal, and return the arrays that the journal gives."""
    subject = f"the read models of positions {run.first_position} to {run.end_position - 1}"
    info, sections = rebuild_run(run, store.journal, store.texts, ledger_state)
    if not has_search_index(run):
        info = structs.replace(info, mentions=run.mentions, first_mentioned_ns=run.first_mentioned_ns)
        sections[RunSection.MENTIONS] = sections[RunSection.MENTION_TIMES] = _EMPTY_SECTION
    expect(info == run, f"{subject} are recorded as {run}, but the journal gives {info}")
    stored_sections = reader.sections(run)
    if not ledger_state.is_own_row(
        run.first_position
    ):  # Searches ignore which of the source group's transfers are marked.
        for marked_sections in (sections, stored_sections):
            marked_sections[RunSection.MENTIONS] = marked_sections[RunSection.MENTIONS] | np.uint64(1)
    for section in LOCAL_SECTIONS if reader.is_cold(run) else RunSection:
        expect(
            np.array_equal(stored_sections[section], sections[section]), f"{subject} differ in {section.name.lower()}"
        )
    if reader.is_cold(run):
        _check_slices(reader.read_cold_run(run), sections, store, subject)
    return sections


def _check_slices(cold_run: ColdRun, sections: RunSections, store: Store, subject: str) -> None:
    if store.cold_storage is None:
        raise ColdStorageFailed(
            f"{subject} are in cold storage, so they cannot be checked: name the cluster's cluster.yml with --config"
        )
    frames = store.cold_storage.read_back(cold_run.chunks) if cold_run.chunks else []
    has_all_accounts = list(cold_run.first_accounts[:1]) == sections[RunSection.ACCOUNTS][:1].tolist()
    expected_slices = list(encode_slices(sections, cold_run.first_accounts))
    expect(
        has_all_accounts and list(map(zstandard.decompress, frames)) == expected_slices,
        f"{subject} differ in cold storage",
    )

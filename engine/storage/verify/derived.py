"""Checks that the checkpoint and the views agree with the journal, from which they are derived."""

import numpy as np
import zstandard

from engine.core.cross_group.kernel.open_transactions import FIELD_HASH
from engine.core.formats.records import ID, Words
from engine.core.ledger_state import LedgerState
from engine.progress import ProgressDisplay, hide_progress
from engine.storage.checkpoint import Checkpoints
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.folder import VIEWS_FOLDER
from engine.storage.journal.journal import Journal
from engine.storage.migrations import must_rebuild_views
from engine.storage.store import ResidentMemoryLimiter, Store
from engine.storage.verify.report import build_mismatch_error, expect
from engine.storage.views.index.carried_totals import add_run
from engine.storage.views.index.cold_runs import LOCAL_SECTIONS, ColdRun, encode_slices
from engine.storage.views.index.run import RunSection, RunSections
from engine.storage.views.index.run_builder import rebuild_run
from engine.storage.views.index.run_list import (
    RunList,
    RunPage,
    RunPageInfo,
    ViewRunInfo,
    ViewsManifest,
    describe_page,
)
from engine.storage.views.index.run_store import ViewRunReader, ViewStore


def check_checkpoint(checkpoints: Checkpoints, group: int, ledger_state: LedgerState) -> None:
    """Compare the saved checkpoint with a ledger state that was replayed to the checkpoint's position."""
    saved_state, subject = checkpoints.load(group), f"the checkpoint at position {checkpoints.manifest.next_position}"
    expect(
        saved_state.scalars() == ledger_state.scalars(),
        f"{subject} has {saved_state.scalars()}, but replaying the journal gives {ledger_state.scalars()}",
    )

    def expect_same(is_same: bool, part: str) -> None:
        expect(is_same, f"{subject} differs from the journal in its {part}")

    expect_same(saved_state.settings == ledger_state.settings, "settings")
    expect_same(saved_state.cursors == ledger_state.cursors, "subscription cursors")
    expect_same(saved_state.proposals == ledger_state.proposals, "proposals")
    expect_same(saved_state.pending_cutover == ledger_state.pending_cutover, "pending cutover")
    differing_rows = np.flatnonzero((saved_state.account_rows() != ledger_state.account_rows()).any(axis=1))
    if len(differing_rows):
        account_id = ledger_state.account_rows()[differing_rows[0], ID : ID + 2].tobytes().hex()
        raise build_mismatch_error(
            f"{subject} differs from the journal in account {account_id} and {len(differing_rows) - 1} other accounts"
        )
    same_days = (saved_state.day_ends, saved_state.zones) == (ledger_state.day_ends, ledger_state.zones)
    is_same = same_days and np.array_equal(saved_state.velocity_rows(), ledger_state.velocity_rows())
    expect_same(is_same, "velocity limits or their usage")
    expect_same(np.array_equal(saved_state.control_rows(), ledger_state.control_rows()), "blocks or maximum balances")
    saved_reservations = _sort_by_word(saved_state.open_reservations(), 12)
    replayed_reservations = _sort_by_word(ledger_state.open_reservations(), 12)
    expect_same(np.array_equal(saved_reservations, replayed_reservations), "open reservations")
    saved_transactions = _sort_by_word(saved_state.open_transactions(), 6)
    replayed_transactions = _sort_by_word(ledger_state.open_transactions(), 6)
    # A checkpoint may have open transactions without their transfer fields, which is also valid.
    if len(saved_transactions) == len(replayed_transactions):
        replayed_transactions[saved_transactions[:, FIELD_HASH] == 0, FIELD_HASH] = 0
    expect_same(np.array_equal(saved_transactions, replayed_transactions), "open cross-group transactions")


def _sort_by_word(rows: Words, position_word: int) -> Words:
    sorted_rows: Words = rows[np.argsort(rows[:, position_word])]
    return sorted_rows


def check_views(
    views: ViewStore, store: Store, ledger_state: LedgerState, show_progress: ProgressDisplay = hide_progress
) -> int:
    """Rebuild the stored statement and search indexes from the journal, and check that the results are identical.

    Return the journal position that the stored indexes cover, or 0 if the next start deletes them as outdated.
    """
    if must_rebuild_views(views, manifest := views.read_manifest()):
        return 0
    _check_origin(manifest, store.journal)
    expected_first, totals = 0, np.empty((0, 4), np.uint64)
    resident = ResidentMemoryLimiter(store.folder.with_name(VIEWS_FOLDER))
    with (
        views.open_reader() as reader,
        show_progress("verifying read models", manifest.end_position, "rows") as advance,
    ):
        for run in RunList(manifest, lambda info: _read_checked_page(views, info)):
            expect(run.first_position == expected_first, f"the read models have a gap at position {expected_first}")
            sections = _check_run(reader, run, store, ledger_state)
            expected_first = run.end_position
            if carried_position := reader.find_totals_around(run.first_position)[1]:
                totals = add_run(totals, run, sections, store.journal)
                expect(
                    carried_position > run.end_position or np.array_equal(totals, reader.read_totals(run.end_position)),
                    f"the totals of the read models at position {carried_position} differ from the journal",
                )
            advance(run.end_position - run.first_position)
            resident.release_pages()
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
    stored_sections = reader.sections(run)
    stores_amounts = len(stored_sections[RunSection.SHORT_AMOUNTS]) > 0
    info, sections = rebuild_run(run, store.journal, store.texts, ledger_state, stores_amounts=stores_amounts)
    expect(info == run, f"{subject} are recorded as {run}, but the journal gives {info}")
    # Searches ignore which of the source group's transfers are marked.
    if not ledger_state.is_own_row(run.first_position):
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

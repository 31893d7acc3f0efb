"""Converts the derived data of earlier releases while a data folder opens, so that all other code knows one form.

`engine.storage.recovery.open_state` runs these steps at every start, and after every snapshot from a leader:

1. The obsolete files with hashes of ids are deleted, and the search for reused ids is set back to its pending lookups.
2. An id index without ranges is deleted. Recovery then rebuilds it from the journal.
3. Views without booking times or without the current search index are deleted. Their indexer then rebuilds them.
4. Each view run without an array of account updates gets that array from the journal.

The journal is never converted, because replicas, archives and operators share its hashes.

Each step recognizes the old form in the data itself, so the next start continues after a crash. For example, the runs
A, B and C have no array, and a start crashes after it has converted C and B. The next start finds that the oldest run
has no array, and converts only A.
"""

import logging
from contextlib import closing
from pathlib import Path
from typing import Final

import numpy as np
from google.protobuf.message import DecodeError

from engine.core.formats.records import Words
from engine.core.ledger_state import LedgerState
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.peer.v1.peer_service_pb2 import ReadReusedIdsResponse
from engine.storage.cold.cold_storage import ColdStorageFailed
from engine.storage.environment import DATA_FILE, translate_storage_errors
from engine.storage.files import write_durably
from engine.storage.folder import FINDINGS_FILE
from engine.storage.store import Store
from engine.storage.views.index.account_updates import NO_UPDATES, are_updates_of, collect_updates, pack_updates
from engine.storage.views.index.run_list import SEARCH_INDEX_VERSION, RunList, ViewRunInfo, ViewsManifest
from engine.storage.views.index.run_store import ViewStore, delete_views, open_views

LOG: Final = logging.getLogger(__name__)

OBSOLETE_FILES: Final = ("id-fingerprints", "id-fingerprints-manifest")
"""The files with hashes of ids, which nothing reads."""


def migrate_store(store: Store) -> None:
    """Do steps 1 and 2, before the store is recovered. Raises `EngineStopped`."""
    for name in OBSOLETE_FILES:
        store.folder.with_name(name).unlink(missing_ok=True)
    _rewind_reused_id_search(store.folder.with_name(FINDINGS_FILE))
    if store.runs.has_former_format():
        LOG.warning("the id index in %s has an earlier format, and is rebuilt from the whole journal", store.folder)
        store.runs.delete_all()


def _rewind_reused_id_search(path: Path) -> None:
    """Move each cursor back to the journal range that it has passed, but that the report still lists as suspected."""
    try:
        report = ReadReusedIdsResponse.FromString(path.read_bytes())
    except FileNotFoundError, DecodeError:
        return
    if not (report.suspected or report.announced):
        return
    for cursor in report.compared:
        start, end = report.suspected[cursor.group].start, report.suspected[cursor.group].end
        if start.position < end.position and (start.position, start.log_index) < (cursor.position, cursor.log_index):
            cursor.position, cursor.log_index = start.position, start.log_index
    report.ClearField("suspected")
    report.ClearField("announced")
    write_durably(path, report.SerializeToString())


def migrate_views(folder: Path, store: Store, ledger_state: LedgerState) -> None:
    """Do steps 3 and 4, after the store is recovered and before the views in `folder` open. Raises `EngineStopped`.

    Views that cannot be converted are deleted, because neither their damage nor an outage of cold storage may keep a
    replica from serving payments.
    """
    if not exists(folder / DATA_FILE):
        return
    views, manifest = open_views(folder, store.journal, store.map_bytes_max)
    try:
        with closing(views), translate_storage_errors(folder):
            if not must_rebuild_views(views, manifest):
                _add_account_updates(views, manifest, store, ledger_state)
                return
        LOG.warning("the read models in %s have an earlier format, and are rebuilt from the journal", folder)
    except (ColdStorageFailed, EngineStopped) as error:
        LOG.warning("the read models in %s cannot be converted, and are rebuilt from the journal: %s", folder, error)
    delete_views(folder)


def must_rebuild_views(views: ViewStore, manifest: ViewsManifest) -> bool:
    """Return whether step 3 deletes the views. Raises `EngineStopped`."""
    return any(run.first_booked_ns < 0 or run.mentions != SEARCH_INDEX_VERSION for run in _sample_runs(views, manifest))


def _sample_runs(views: ViewStore, manifest: ViewsManifest) -> tuple[ViewRunInfo, ...]:
    """Return the runs that show an old form: the oldest run, and the newest runs, which may stem from a rollback.

    A start must not read all runs, because a long history has millions of them.
    """
    return (RunList(manifest, views.read_page)[0], *manifest.runs) if manifest.pages else manifest.runs


def _add_account_updates(views: ViewStore, manifest: ViewsManifest, store: Store, ledger_state: LedgerState) -> None:
    def has_updates(run: ViewRunInfo) -> bool:
        with views.open_reader() as reader:
            return are_updates_of(run, reader.read_account_updates(run))

    if all(map(has_updates, _sample_runs(views, manifest))):
        return
    LOG.warning("the account updates that an earlier release stored are indexed now, which may take minutes")
    for run in reversed(RunList(manifest, views.read_page)):  # The oldest run shows that work remains after a crash.
        if not has_updates(run):
            views.write_account_updates(run, pack_updates(run, _read_updates(run, store, ledger_state)))


def _read_updates(run: ViewRunInfo, store: Store, ledger_state: LedgerState) -> Words:
    entries = [NO_UPDATES]
    with closing(store.journal.spans_from(run.first_position, run.end_position, needs_hashes=False)) as spans:
        for span in spans:
            if (updates := collect_updates(span.rows, span.first_position, ledger_state)) is None:
                message = f"a block from position {span.first_position} on updates an unknown account"
                raise EngineStopped(ExitCode.CHECK_FAILED, message)
            entries.append(updates)
            store.resident.enforce_limit()
    return np.concatenate(entries)

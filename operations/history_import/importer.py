"""Imports files into a cluster that has never run, so that each run takes effect completely or not at all.

1. Check the files, and save their new rows as a batch in the working folder `.import`.
2. Record the batch as pending.
3. Lock all data folders, make sure that no replica has ever started, and replace
   cluster.yml with a placeholder that no server accepts.
4. Write the batch to every replica, check that all groups balance, and create the replicas' logs.
5. Record the batch as written, and put cluster.yml back.

The cluster can therefore start only if all groups have the same batches. A crash before step 2 leaves no trace. After a
later crash, the next run repeats steps 3 to 5 before it reads any file. For example, if group 0 is complete and group 1
is half written, the next run writes the second half of group 1.
"""

import fcntl
import shutil
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final
from zoneinfo import ZoneInfo

import msgspec
from blake3 import blake3

from engine.config import initial_settings, load_config, parse_config
from engine.core.books import Books, Chart
from engine.core.settings import Ledger, Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.host.paths import exists, is_dir
from engine.service.backups.restore import create_logs
from engine.service.health.data_marker import marker_path
from engine.service.replica_identity import LOG_FOLDER
from engine.storage.environment import translate_storage_errors
from engine.storage.files import folder_contents, sync_folder, sync_parent, write_durably
from engine.storage.folder import DataFolder, FolderIdentity, open_folder
from engine.storage.journal.journal import JournalHead
from engine.storage.sums.balance_check import GroupTotals, find_balance_problems
from operations.common.cluster_file import FILE_NAME, ClusterShape, new_cluster_text
from operations.files.input_files import CHUNK_BYTES
from operations.history_import.check import BatchCheck, BatchSummary, LimitsBelowUse
from operations.history_import.reading import ImportFiles
from operations.history_import.replicas import GroupWriter
from operations.history_import.report import ImportReport
from operations.history_import.sealing import generate_batch_keys
from operations.history_import.spool import BatchFiles, read_sections
from operations.history_import.work_folder import BATCH_PREFIX, WORK_FOLDER

STATE_FILE: Final = "state.json"
PLACEHOLDER: Final = (
    b"# Run `posting-engine import history` again, which restores this file.\nunfinished_import: true\n"
)


class _State(msgspec.Struct, forbid_unknown_fields=True):
    """The progress of all runs into one folder."""

    config: bytes
    """The contents of cluster.yml."""
    settings: Settings
    replicas: dict[int, dict[str, str]]
    """The data folders relative to the cluster's folder, by group and replica."""
    batches: list[BatchSummary] = []
    is_pending: bool = False
    """Whether some replicas may be missing a part of the last batch."""
    must_clear: bool = False
    """Whether the stores hold batches that the pending batch replaces."""
    heads: dict[int, JournalHead] = {}
    """The end of each group's journal, without the pending batch."""
    zone: str = "UTC"
    input_digest: str = ""
    logs_digest: str = ""
    """A hash of the replicas' empty logs. A write can be acknowledged while it is only in a log."""


@contextmanager
def open_import(
    folder: Path,
    ledgers: Sequence[Ledger],
    shape: ClusterShape,
    report: Callable[[str], None],
    chart: Chart | None = None,
) -> Iterator[HistoryImport]:
    """Lock a folder for an import. Raises `EngineStopped`.

    `ledgers`, `shape` and `chart` apply only to a new cluster.
    """
    work_folder, existed = folder / WORK_FOLDER, exists(folder)
    try:
        with translate_storage_errors(folder):
            require(
                exists(work_folder / STATE_FILE) or set(folder_contents(folder)) <= {work_folder},
                ExitCode.REFUSED,
                f"{folder} is not empty, and history can be imported only into a new cluster: name a new folder",
            )
            work_folder.mkdir(parents=True, exist_ok=True)
            with (work_folder / "lock").open("ab") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                try:
                    yield HistoryImport(folder, _load_state(folder, ledgers, shape, chart or Chart()), report)
                finally:
                    if not exists(work_folder / STATE_FILE):
                        shutil.rmtree(work_folder)
    except BlockingIOError as error:
        raise EngineStopped(ExitCode.FOLDER_IN_USE, f"another import is writing to {folder}: wait for it") from error
    except OSError as error:
        message = (
            f"{error.filename or folder} cannot be used ({error.strerror}): correct that, and run the import again"
        )
        raise EngineStopped(ExitCode.FAILED, message) from error
    finally:
        if not existed:
            with suppress(OSError):  # This fails, as intended, if anything was imported.
                folder.rmdir()


def _load_state(folder: Path, ledgers: Sequence[Ledger], shape: ClusterShape, chart: Chart) -> _State:
    if exists(path := folder / WORK_FOLDER / STATE_FILE):
        try:
            return msgspec.json.decode(path.read_bytes(), type=_State)
        except msgspec.DecodeError as error:
            message = f"{path} is damaged ({error}): import all files again into a new folder"
            raise EngineStopped(ExitCode.DATA_DAMAGED, message) from error
    require(bool(ledgers), ExitCode.USAGE, "a new cluster needs its ledgers: name each one, as in --ledger EUR:2")
    text = new_cluster_text(ledgers, shape).encode()
    config = parse_config(text, folder=folder)
    replicas = {
        group.group: {replica.id: str(Path(replica.folder).relative_to(folder)) for replica in group.replicas}
        for group in config.groups
    }
    books = Books(msgspec.structs.replace(chart, version=1)) if chart.codes else Books()
    return _State(text, msgspec.structs.replace(initial_settings(config), books=books), replicas)


class HistoryImport:
    """An import that holds the lock of its folder. Its methods raise `EngineStopped`."""

    def __init__(self, folder: Path, state: _State, report: Callable[[str], None]) -> None:
        self._folder, self._state, self._report, self._config_path = folder, state, report, folder / FILE_NAME
        self.ledgers, self.unique_ids = state.settings.ledgers, state.settings.unique_ids
        self.chart = state.settings.books.chart
        self.layout = {
            group: {name: folder / path for name, path in replicas.items()}
            for group, replicas in state.replicas.items()
        }
        """The data folders by group and replica."""
        self.report = ImportReport()
        """The details of the last run."""

    def run(self, files: ImportFiles, *, is_dry_run: bool = False) -> BatchSummary:
        """Finish an interrupted run, and then check and import `files`. Raises `BadRows`."""
        state = self._state
        self._require_unstarted()
        if len(self.layout) > 1 and not self.unique_ids and self._can_start():
            require(
                not load_config(self._config_path).unique_ids,
                ExitCode.REFUSED,
                f"unique_ids was added to {self._config_path} after the first import, so it would not protect the "
                "imported ids: import all files into a new folder with --unique-ids",
            )
        zone = files.formats.zone or ZoneInfo(state.zone)
        files = files._replace(formats=files.formats._replace(zone=zone))
        digest = _hash_files([path for paths in files.paths.values() for path in paths], _describe_options(files))
        if state.batches and (state.is_pending or not self._can_start()) and not is_dry_run:
            self._report("Continuing the interrupted import.")
            self._write_last_batch()
            if digest == state.input_digest:
                if exists(path := self._locate_batch(len(state.batches) - 1).report):
                    self.report = msgspec.json.decode(b"".join(read_sections(path)), type=ImportReport)
                return state.batches[-1]
        batches = [self._locate_batch(number) for number in range(len(state.batches) + 1)]
        try:
            try:
                summary = self._check(files, batches)
            except LimitsBelowUse as error:
                summary = self._check(files, batches, error.accounts)
            require(
                bool(summary.row_count or state.batches), ExitCode.USAGE, "the files have no rows: export them again"
            )
            if summary.row_count and not is_dry_run:
                for path in (batches[-1].folder, self._folder):
                    sync_folder(path)
                    sync_parent(path)
                self._require_unstarted()
                state.batches.append(summary)
                state.zone = zone.key
                state.is_pending, state.must_clear, state.input_digest = True, bool(summary.merged_rows), digest
                self._save_state()
                self._write_last_batch()
        finally:
            if len(state.batches) < len(batches):
                shutil.rmtree(batches[-1].folder)
        return summary

    def _check(
        self, files: ImportFiles, batches: Sequence[BatchFiles], tightened: Collection[bytes] = ()
    ) -> BatchSummary:
        shutil.rmtree(batches[-1].folder, ignore_errors=True)
        batches[-1].folder.mkdir()
        generate_batch_keys(batches[-1])
        check = BatchCheck(files, self._state.settings, batches, self._report)
        summary = check.run(self._state.batches, tightened)
        self.report = check.report
        return summary

    def _write_last_batch(self) -> None:
        state = self._state
        with ExitStack() as stack:
            folders = {
                group: [
                    stack.enter_context(open_folder(path, FolderIdentity(state.settings.cluster_id, group, name)))
                    for name, path in replicas.items()
                ]
                for group, replicas in self.layout.items()
            }
            self._require_unstarted()
            if self._can_start():
                state.config = self._config_path.read_bytes()  # The user may have edited the file.
                self._save_state()
            write_durably(self._config_path, PLACEHOLDER)
            if state.is_pending:
                self._write_groups(folders)
        write_durably(self._config_path, state.config)

    def _write_groups(self, folders: dict[int, list[DataFolder]]) -> None:
        state, heads, batch = self._state, dict[int, JournalHead](), self._locate_batch(len(self._state.batches) - 1)
        state.logs_digest = ""
        self._save_state()
        for folder in (folder for replicas in folders.values() for folder in replicas):
            for path in (folder.path / LOG_FOLDER, *((folder.store, folder.views) if state.must_clear else ())):
                if exists(path):
                    shutil.rmtree(path)
            sync_folder(folder.path)
        if state.must_clear:
            state.must_clear, state.heads = False, {}
            self._save_state()
        totals = dict[int, GroupTotals]()
        for group, replicas in folders.items():
            writer = GroupWriter(group, state.settings, state.heads.get(group, JournalHead()), batch, state.batches[-1])
            heads[group], totals[group] = writer.write(replicas)
        if problems := find_balance_problems(totals.values()):
            raise EngineStopped(
                ExitCode.CHECK_FAILED,
                f"the imported history does not balance ({problems[0]}), so the cluster in {self._folder} cannot be "
                "started: keep that folder, report the error, and import all files again into a new folder",
            )
        for group, paths in self.layout.items():
            create_logs(state.settings.cluster_id, group, paths, list(paths), heads[group], time.time_ns())
        state.is_pending, state.heads, state.logs_digest = False, heads, self._hash_logs()
        self._save_state()

    def _can_start(self) -> bool:
        return exists(self._config_path) and self._config_path.read_bytes() != PLACEHOLDER

    def _require_unstarted(self) -> None:
        has_marker = any(exists(marker_path(path)) for paths in self.layout.values() for path in paths.values())
        require(
            not has_marker and self._state.logs_digest in ("", self._hash_logs()),
            ExitCode.REFUSED,
            f"the cluster in {self._folder} has been started or its data folders were moved, so its history is final: "
            "post further transfers through the API, or import all files into a new folder",
        )

    def _hash_logs(self) -> str:
        logs = [path / LOG_FOLDER for paths in self.layout.values() for path in paths.values()]
        return _hash_files(sorted(file for log in logs for file in log.rglob("*") if not is_dir(file)))

    def _locate_batch(self, number: int) -> BatchFiles:
        return BatchFiles(self._folder / WORK_FOLDER / f"{BATCH_PREFIX}{number}")

    def _save_state(self) -> None:
        write_durably(self._folder / WORK_FOLDER / STATE_FILE, msgspec.json.encode(self._state))


def _describe_options(files: ImportFiles) -> bytes:
    return msgspec.json.encode(files, enc_hook=str, order="deterministic")


def _hash_files(paths: Sequence[Path], prefix: bytes = b"") -> str:
    digest = blake3(prefix)
    for path in paths:
        with path.open("rb") as file:
            while chunk := file.read(CHUNK_BYTES):
                digest.update(chunk)
            digest.update(file.tell().to_bytes(8))
    return digest.hexdigest()

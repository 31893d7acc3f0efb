"""From an archive to the data folders of a new cluster: one store for each group, and a copy for each replica."""

import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, TypeAlias

from engine.core.log_record import Caller
from engine.core.settings import Settings
from engine.exit_codes import EngineStopped, ExitCode, require
from engine.formatting import time_text
from engine.replication.inspection import begin_logs
from engine.service.group_log import LOG_FOLDER
from engine.storage.archive.manifest import ArchivedGroup, Manifest, folder_of
from engine.storage.archive.reader import (
    ArchivedJournal,
    Blocks,
    ends_beyond,
    follows,
    head_behind,
    read_blocks,
    with_moment,
)
from engine.storage.archive.rebuild import Standing, apply_tail, changes_to, make_own, rebuild, standing
from engine.storage.archive.tail import Logged, Tails, times_of
from engine.storage.environment import DATA_FILE
from engine.storage.files import sync_descriptor, sync_folder
from engine.storage.folder import STANDBY_FILE, DataFolder, Identity, give_folder, open_existing, open_folder
from engine.storage.recovery import StoreLimits
from engine.storage.store import MAP_BYTES_MAX

Layout: TypeAlias = Mapping[int, Mapping[str, Path]]
"""Of each group the data folders of its replicas, by name."""
MAP_PER_BYTE: Final = 4
"""Of the journal: the index of ids takes less than as much again, and twice while it is merged."""


def restore(
    archive: Path,
    manifest: Manifest,
    until_ns: int,
    cluster_id: str,
    layout: Layout,
    tell: Callable[[str], None],
    tails: Tails,
    *,
    beyond: bool = False,
) -> Settings:
    """Fill new data folders with what all groups had at a moment (`Manifest.whole_at`), and return the settings of the
    new cluster. tails: what the moment was found by; `beyond`: and with all later that does not depend on what another
    group has lost. Raises `EngineStopped`."""
    found: dict[int, Settings] = {}
    limits = {one.group: _limits(one) for one in manifest.groups}
    ends = _ends(archive, manifest, tails, until_ns, beyond=beyond)
    for archived in manifest.groups:
        number = archived.group
        with _first_of(layout, cluster_id, number) as folder:
            blocks = read_blocks(archive, archived, ends[number])
            found[number] = rebuild(folder, number, blocks, limits[number], archived.path)
            if tail := _tail_until(tails.get(number, ()), ends[number]):
                found[number] = apply_tail(folder, archived, tail, limits[number])
        tell(f"group {number} is replayed{_left_out(archived, ends[number], beyond=beyond)}")
    return _become(layout, cluster_id, found, limits, f"restore of cluster {manifest.cluster_id}")


def prepare_standby(
    archive: Path, manifest: Manifest, until_ns: int, layout: Layout, tell: Callable[[str], None]
) -> Settings:
    """Fill new data folders with what all groups had at a moment, as they had it, for replicas that follow the archive
    from there on; return the settings. Raises `EngineStopped`."""
    found: dict[int, Settings] = {}
    for archived in manifest.groups:
        number, folders = archived.group, layout[archived.group]
        with _first_of(layout, manifest.cluster_id, number) as folder:
            blocks = read_blocks(archive, archived, until_ns)
            found[number] = rebuild(folder, number, blocks, _limits(archived), archived.path)
            _copy_store(folder, manifest.cluster_id, number, folders)
        for path in folders.values():
            (path / STANDBY_FILE).touch()
        tell(f"group {number} is replayed")
    return found[min(found)]


def sound_first(manifest: Manifest, layout: Layout, *, furthest: bool = False) -> tuple[Layout, dict[int, Standing]]:
    """Return the folders of a standby with a sound one first, from which the others are made, and where that stands;
    `furthest`: the one that has most. No process may have them open. Raises `EngineStopped` where a group has none."""
    ordered, found = dict[int, dict[str, Path]](), dict[int, Standing]()
    for archived in manifest.groups:
        group, folders, stands = archived.group, layout[archived.group], dict[str, Standing]()
        for name, path in folders.items():
            try:
                with open_existing(path) as folder:
                    stands[name] = standing(folder, group, _limits(archived))
            except EngineStopped as stopped:
                if stopped.code not in (ExitCode.DATA_DAMAGED, ExitCode.DATA_MISSING) or len(folders) == 1:
                    raise
            if stands and not furthest:
                break
        words = f"no replica of group {group} has a sound folder: `restore` the archive"
        require(bool(stands), ExitCode.DATA_DAMAGED, words)
        first = max(stands, key=lambda name: stands[name].head.log_index)
        ordered[group], found[group] = {first: folders[first]} | dict(folders), stands[first]
    return ordered, found


def promote(
    archive: Path | None,
    manifest: Manifest,
    until_ns: int,
    cluster_id: str,
    layout: Layout,
    stands: Mapping[int, Standing],
    tell: Callable[[str], None],
    tails: Tails,
    *,
    beyond: bool = False,
) -> None:
    """Make the folders of a standby those of a cluster of its own, with all that its archive has up to a moment.

    archive: None where it is lost; stands: see `sound_first`; tails, beyond: see `restore`. If it was interrupted, it
    can be done again with the same id, and once a group has that, for the same moment. Raises `EngineStopped`."""
    found = {group: one.settings for group, one in stands.items()}
    limits = {one.group: _limits(one) for one in manifest.groups}
    ends = {} if archive is None else _ends(archive, manifest, tails, until_ns, beyond=beyond)
    for archived in manifest.groups:
        number = archived.group
        name, path = next(iter(layout[number].items()))
        give_folder(path, Identity(cluster_id, number, name))
        (path / STANDBY_FILE).unlink(missing_ok=True)
        if archive is not None and found[number].cluster_id != cluster_id:
            with _first_of(layout, cluster_id, number) as folder:
                blocks = _blocks_behind(archive, archived, stands[number], ends[number])
                found[number] = rebuild(folder, number, blocks, limits[number])
                if tail := _tail_until(tails.get(number, ()), ends[number]):
                    found[number] = apply_tail(folder, archived, tail, limits[number])
            left_out = _left_out(archived, ends[number], beyond=beyond)
            tell(f"group {number} has all that the archive has{left_out}")
    _become(layout, cluster_id, found, limits, f"promotion of a standby of cluster {manifest.cluster_id}")


def _ends(archive: Path, manifest: Manifest, tails: Tails, until_ns: int, *, beyond: bool) -> Mapping[int, int]:
    """Return until when the records of each group are restored."""
    if beyond:
        return ends_beyond(archive, manifest, tails, until_ns)
    return {one.group: until_ns for one in manifest.groups}


def _left_out(group: ArchivedGroup, until_ns: int, *, beyond: bool) -> str:
    """Say from when on a group's callers have to ask again, if others lost what it needs."""
    if not beyond or until_ns >= group.last_ns:
        return ""
    return f" until {time_text(until_ns)}: what it logged later needs what another group has lost"


def _blocks_behind(archive: Path, group: ArchivedGroup, stands: Standing, until_ns: int) -> Blocks:
    """Yield what an archive has of a group behind a store, each block checked: a damaged one would spoil the store."""
    journal = ArchivedJournal(archive, group.group, stands.head.log_index)
    before, before_ns = stands.head, stands.time_ns
    try:
        while found := journal.next_blocks(group, until_ns):
            for data in found:
                header = follows(data, before, folder_of(archive, group.group))
                before, before_ns = head_behind(header), header.timestamp_ns
                yield header, data
    except EngineStopped as damaged:
        raise with_moment(damaged, before_ns) from damaged


def _become(
    layout: Layout, cluster_id: str, found: dict[int, Settings], limits: Mapping[int, StoreLimits], words: str
) -> Settings:
    """Make the stores those of a cluster of its own, and copy each into the folders of its group's other replicas.
    found: the settings by group; `words` say in their history who changes them."""
    now_ns = time.time_ns()
    asked = Caller(0, 0, words, now_ns)
    for group in layout:
        with _first_of(layout, cluster_id, group) as folder:
            changes = changes_to(cluster_id, found[group], list(found.values()))
            head, found[group] = make_own(folder, group, changes, asked, limits[group])
            _copy_store(folder, cluster_id, group, layout[group])
            logs = {name: path / LOG_FOLDER for name, path in layout[group].items()}
            for log in logs.values():
                shutil.rmtree(log, ignore_errors=True)  # of a promotion that was interrupted
            begin_logs(cluster_id, group, logs, head.log_index, head.term, now_ns=now_ns)
    return found[min(found)]


def _tail_until(records: Sequence[Logged], until_ns: int) -> list[Logged]:
    """Return what is to be applied behind a group's journal, if all of that was restored."""
    return [one for one in records if times_of(one)[0] <= until_ns]


def _limits(group: ArchivedGroup) -> StoreLimits:
    """Return room for whatever is made of a group's journal: address space, not disk."""
    return StoreLimits(map_bytes_max=max(MAP_BYTES_MAX, MAP_PER_BYTE * sum(part.bytes for part in group.parts)))


def _first_of(layout: Layout, cluster_id: str, group: int) -> DataFolder:
    """Open the folder in which a group's store is made."""
    name, folder = next(iter(layout[group].items()))
    return open_folder(folder, Identity(cluster_id, group, name))


def _copy_store(made: DataFolder, cluster_id: str, group: int, folders: Mapping[str, Path]) -> None:
    """Copy a group's store into the folders of its other replicas, whatever they hold."""
    for name, folder in folders.items():
        if folder != made.path:
            shutil.rmtree(folder, ignore_errors=True)
            with open_folder(folder, Identity(cluster_id, group, name)) as opened:
                _copy(made.store / DATA_FILE, opened.store / DATA_FILE)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir()
    shutil.copyfile(source, target)
    with target.open("rb") as file:
        sync_descriptor(file.fileno(), target)
    sync_folder(target.parent)
    sync_folder(target.parent.parent)

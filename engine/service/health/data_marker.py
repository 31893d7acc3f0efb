"""Keeps marker files outside the data folder, so that a replica refuses to start if its data has disappeared.

An unmounted disk must not become an empty ledger, because that would post acknowledged transfers again. Every replica
keeps a marker next to its data folder, but that marker may be lost with the volume. Peers would still notice the loss.
A group's only replica has no peers, so it keeps a second marker next to cluster.yml. If it cannot write there,
it cannot distinguish a new volume from a new cluster, and starts only in a folder that `node --prepare` has created.
"""

import contextlib
import os
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from engine.config import group_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.storage.files import write_durably
from engine.storage.folder import IDENTITY_FILE, STORE_FOLDER, FolderIdentity, open_folder

if TYPE_CHECKING:
    from engine.service.replica_identity import ReplicaIdentity

MARKER_SUFFIX: Final = ".begun"
_DATA_ENTRIES: Final = (IDENTITY_FILE, STORE_FOLDER, "log")


def marker_path(folder: Path) -> Path:
    """Return the path of a data folder's marker file.

    It is outside the folder, because the folder may be a mount point.
    """
    return folder.with_name(folder.name + MARKER_SUFFIX)


def write_data_markers(place: ReplicaIdentity) -> None:
    """Durably record that this replica has data. A failure does not stop the replica."""
    paths = _list_marker_paths(place)
    for path in paths if _is_only_replica(place) else paths[:1]:
        if not _is_own_marker(path, place):
            with contextlib.suppress(OSError, EngineStopped):
                write_durably(path, msgspec.json.encode(folder_identity(place)))


def require_data_present(place: ReplicaIdentity) -> None:
    """Raise `EngineStopped(DATA_MISSING)` if the replica's folder is empty, and the replica may once have had data."""
    if place.config.standby is not None or has_data(Path(place.replica.folder)):
        return
    _require_no_marker(place)
    if _is_only_replica(place) and place.config_path is not None and not _can_keep_marker(place.config_path):
        options = f"--config {place.config_path} --group {place.group} --replica {place.replica.id}"
        message = (
            f"the only replica of group {place.group} has no data in {place.replica.folder}, and cannot tell whether "
            f"it has lost its volume, because it cannot keep a marker next to {place.config_path}: if the group has "
            "served before, mount its disk again or restore a backup; if the group is new, run "
            f"`posting-engine node {options} --prepare` once"
        )
        raise EngineStopped(ExitCode.DATA_MISSING, message)


def prepare_folder(place: ReplicaIdentity) -> None:
    """Create a new replica's data folder. Raises `EngineStopped` if the replica has data, or is known to have had it.

    The refusal for existing data keeps this step out of scripts that run before every start.
    """
    folder = Path(place.replica.folder)
    if has_data(folder):
        raise EngineStopped(ExitCode.REFUSED, f"{folder} is already prepared: start the replica without --prepare")
    _require_no_marker(place)
    open_folder(folder, folder_identity(place)).close()


def _can_keep_marker(config_path: Path) -> bool:
    """Return whether a marker can be stored with cluster.yml. A file that is mounted alone is on another device."""
    try:
        with tempfile.TemporaryFile(dir=config_path.parent) as probe:
            return os.fstat(probe.fileno()).st_dev == config_path.stat().st_dev
    except OSError:
        return False


def _require_no_marker(place: ReplicaIdentity) -> None:
    folder, identity = Path(place.replica.folder), folder_identity(place)
    markers = [str(path) for path in _list_marker_paths(place) if _is_own_marker(path, place)]
    if _is_declared_bootstrapped(place):
        markers.append("the key `begun` from cluster.yml")
    if not markers:
        return
    problem = f"the data of replica {identity.replica} of group {identity.group} is missing from {folder}"
    remedy = f"mount its disk again, or, if that is lost, {format_recovery_advice(place)}"
    if _is_only_replica(place):  # in a larger group, the peers would reject a replica that starts empty
        remedy += f"; to begin with no data, remove {' and '.join(markers)}"
    raise EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}")


def format_recovery_advice(place: ReplicaIdentity) -> str:
    """Return the recovery instructions for a replica whose data is lost."""
    if _is_only_replica(place):
        return "restore a backup"
    others = len(group_config(place.config, place.group).replicas) - 1
    if others == 1:  # The other replica cannot elect a leader alone, so `replace` would refuse.
        return "run `posting-engine backup ARCHIVE` while the other replica runs, and restore that backup"
    options = f"--config {place.config_path or 'cluster.yml'} --group {place.group} --replica {place.replica.id}"
    return f"run `posting-engine replace {options}`, and start it"


def folder_identity(place: ReplicaIdentity) -> FolderIdentity:
    """Return the cluster, group and replica that the data folder must belong to."""
    return FolderIdentity(place.config.cluster_id, place.group, place.replica.id)


def _is_only_replica(place: ReplicaIdentity) -> bool:
    return len(group_config(place.config, place.group).replicas) == 1


def _is_added_group(place: ReplicaIdentity) -> bool:
    return group_config(place.config, place.group).splits is not None


def _is_declared_bootstrapped(place: ReplicaIdentity) -> bool:
    """Return whether `begun` covers this replica. A group that is added later must be able to start without data."""
    return place.config.begun and _is_only_replica(place) and not _is_added_group(place)


def _list_marker_paths(place: ReplicaIdentity) -> list[Path]:
    """Return the marker next to the data folder, followed by the marker next to cluster.yml."""
    paths = [marker_path(Path(place.replica.folder))]
    if place.config_path is not None:
        paths.append(Path(f"{place.config_path}.group-{place.group}{MARKER_SUFFIX}"))
    return paths


def _is_own_marker(path: Path, place: ReplicaIdentity) -> bool:
    """Return whether this replica wrote a marker at `path`. A group's only replica may have had another name then."""
    try:
        writer = msgspec.json.decode(path.read_bytes(), type=FolderIdentity)
    except OSError, msgspec.DecodeError:
        return False
    replica = writer.replica if _is_only_replica(place) else place.replica.id
    return writer == FolderIdentity(place.config.cluster_id, place.group, replica)


def has_data(folder: Path) -> bool:
    """Return whether a data folder has been used or prepared by `replace`.

    An unreadable folder counts too, so that opening it reports the real error.
    """
    try:
        return any(exists(folder / name) for name in _DATA_ENTRIES)
    except OSError:
        return True

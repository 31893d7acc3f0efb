"""Keeps a marker file next to the data folder, so that a replica refuses to start if its data has disappeared.

An unmounted disk must not become an empty ledger, because that would post acknowledged transfers again. Other replicas
would notice, but a group may have only one, or all may have lost their data. If the marker is lost with the data, as
with a container volume, `begun` in cluster.yml gives a single-replica group the same protection.
"""

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from engine.config import group_config
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.paths import exists
from engine.storage.files import write_durably
from engine.storage.folder import IDENTITY_FILE, STORE_FOLDER, FolderIdentity

if TYPE_CHECKING:
    from engine.service.replica_identity import ReplicaIdentity

MARKER_SUFFIX: Final = ".begun"
_DATA_ENTRIES: Final = (IDENTITY_FILE, STORE_FOLDER, "log")


def marker_path(folder: Path) -> Path:
    """Return the path of a data folder's marker file.

    It is outside the folder, because the folder may be a mount point.
    """
    return folder.with_name(folder.name + MARKER_SUFFIX)


def write_data_marker(place: "ReplicaIdentity") -> None:
    """Write the marker file that records that this replica once had data in its folder.

    A failure to write it is ignored.
    """
    folder, identity = Path(place.replica.folder), folder_identity(place)
    if _read_marker(folder) != identity:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(marker_path(folder), msgspec.json.encode(identity))


def require_data_present(place: "ReplicaIdentity") -> None:
    """Raise `EngineStopped(DATA_MISSING)` if the replica once had data and its folder is now empty."""
    folder, identity = Path(place.replica.folder), folder_identity(place)
    group = group_config(place.config, place.group)
    is_bootstrapped = place.config.begun and len(group.replicas) == 1 and group.splits is None
    if (
        place.config.standby is not None
        or has_data(folder)
        or not (is_bootstrapped or _read_marker(folder) == identity)
    ):
        return
    problem = f"the data of replica {identity.replica} of group {identity.group} is missing from {folder}"
    remedy = f"mount its disk again, or, if that is lost, {format_recovery_advice(place)}"
    if len(group.replicas) == 1:  # in a larger group, the peers would reject a replica that starts empty
        override = "remove the key `begun` from cluster.yml" if is_bootstrapped else f"remove {marker_path(folder)}"
        remedy += f"; to begin with no data, {override}"
    raise EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}")


def format_recovery_advice(place: "ReplicaIdentity") -> str:
    """Return the recovery instructions for a replica whose data is lost."""
    if len(group_config(place.config, place.group).replicas) == 1:
        return "restore a backup"
    options = f"--config {place.config_path or 'cluster.yml'} --group {place.group} --replica {place.replica.id}"
    return f"run `posting-engine replace {options}`, and start it"


def folder_identity(place: "ReplicaIdentity") -> FolderIdentity:
    """Return the cluster, group and replica that the data folder must belong to."""
    return FolderIdentity(place.config.cluster_id, place.group, place.replica.id)


def _read_marker(folder: Path) -> FolderIdentity | None:
    try:
        return msgspec.json.decode(marker_path(folder).read_bytes(), type=FolderIdentity)
    except (OSError, msgspec.DecodeError):
        return None


def has_data(folder: Path) -> bool:
    """Return whether a data folder has been used or prepared by `replace`.

    An unreadable folder counts too, so that opening it reports the real error.
    """
    try:
        return any(exists(folder / name) for name in _DATA_ENTRIES)
    except OSError:
        return True

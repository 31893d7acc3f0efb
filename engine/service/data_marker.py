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
from engine.storage.files import write_durably
from engine.storage.folder import IDENTITY_FILE, STORE_FOLDER, Identity

if TYPE_CHECKING:
    from engine.service.replica_identity import Place

SUFFIX: Final = ".begun"
_HELD: Final = (IDENTITY_FILE, STORE_FOLDER, "log")


def note_of(folder: Path) -> Path:
    """Return the path of a data folder's marker file.

    It is outside the folder, because the folder may be a mount point.
    """
    return folder.with_name(folder.name + SUFFIX)


def note_data(place: "Place") -> None:
    """Write the marker file for a replica's data folder. A failure to write it is ignored."""
    folder, identity = Path(place.replica.folder), identity_of(place)
    if _noted(folder) != identity:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(note_of(folder), msgspec.json.encode(identity))


def require_kept(place: "Place") -> None:
    """Raise `EngineStopped(DATA_MISSING)` if the replica once had data and its folder is now empty."""
    folder, identity = Path(place.replica.folder), identity_of(place)
    group = group_config(place.config, place.group)
    is_bootstrapped = place.config.begun and len(group.replicas) == 1 and group.splits is None
    if place.config.standby is not None or has_data(folder) or not (is_bootstrapped or _noted(folder) == identity):
        return
    problem = f"the data of replica {identity.replica} of group {identity.group} is gone, which was in {folder}"
    remedy = f"mount its disk again, or, if that is lost, {mend_of(place)}"
    if len(group.replicas) == 1:  # in a larger group, the peers would reject a replica that starts empty
        override = "take `begun` out of cluster.yml" if is_bootstrapped else f"remove {note_of(folder)}"
        remedy += f"; to begin with no data, {override}"
    raise EngineStopped(ExitCode.DATA_MISSING, f"{problem}: {remedy}")


def mend_of(place: "Place") -> str:
    """Return the recovery instructions for a replica whose data is lost."""
    if len(group_config(place.config, place.group).replicas) == 1:
        return "restore a backup"
    options = f"--config {place.file or 'cluster.yml'} --group {place.group} --replica {place.replica.id}"
    return f"run `posting-engine replace {options}`, and start it"


def identity_of(place: "Place") -> Identity:
    """Return the cluster, group and replica that the data folder must belong to."""
    return Identity(place.config.cluster_id, place.group, place.replica.id)


def _noted(folder: Path) -> Identity | None:
    try:
        return msgspec.json.decode(note_of(folder).read_bytes(), type=Identity)
    except (OSError, msgspec.DecodeError):
        return None


def has_data(folder: Path) -> bool:
    """Return whether a data folder has been used or prepared by `replace`.

    An unreadable folder counts too, so that opening it reports the real error.
    """
    try:
        return any((folder / name).exists() for name in _HELD)
    except OSError:
        return True

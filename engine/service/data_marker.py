"""Remembers beside a data folder that there is data in it: one that is empty since, as where its disk is not mounted,
must not become an empty ledger, which would post again what was acknowledged.

Other replicas would notice, but a group may have none, or all of them may have lost theirs. Where the note is lost with
the data, as with the volume of a container, `begun` in cluster.yml says it for a group of one.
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
    """Return where it is noted that a replica has served with a data folder: outside of the disk that may be mounted
    there."""
    return folder.with_name(folder.name + SUFFIX)


def note_data(place: "Place") -> None:
    """Note that a replica's folder holds data; without a place to write that, go on."""
    folder, identity = Path(place.replica.folder), identity_of(place)
    if _noted(folder) != identity:
        with contextlib.suppress(OSError, EngineStopped):
            write_durably(note_of(folder), msgspec.json.encode(identity))


def require_kept(place: "Place") -> None:
    """Raise `EngineStopped(DATA_MISSING)` if a replica had data of which its folder holds nothing any more."""
    folder, identity = Path(place.replica.folder), identity_of(place)
    group = group_config(place.config, place.group)
    begun = place.config.begun and len(group.replicas) == 1 and group.splits is None
    if place.config.standby is not None or has_data(folder) or not (begun or _noted(folder) == identity):
        return
    words = f"the data of replica {identity.replica} of group {identity.group} is gone, which was in {folder}"
    mend = f"mount its disk again, or, if that is lost, {mend_of(place)}"
    if len(group.replicas) == 1:  # of others, each would refuse a replica that begins with no data
        mend += (
            f"; to begin with no data, {'take `begun` out of cluster.yml' if begun else f'remove {note_of(folder)}'}"
        )
    raise EngineStopped(ExitCode.DATA_MISSING, f"{words}: {mend}")


def mend_of(place: "Place") -> str:
    """Say what to do about a replica whose data is lost."""
    if len(group_config(place.config, place.group).replicas) == 1:
        return "restore a backup"
    named = f"--config {place.file or 'cluster.yml'} --group {place.group} --replica {place.replica.id}"
    return f"run `posting-engine replace {named}`, and start it"


def identity_of(place: "Place") -> Identity:
    """Return whose data a replica's folder holds."""
    return Identity(place.config.cluster_id, place.group, place.replica.id)


def _noted(folder: Path) -> Identity | None:
    try:
        return msgspec.json.decode(note_of(folder).read_bytes(), type=Identity)
    except (OSError, msgspec.DecodeError):
        return None


def has_data(folder: Path) -> bool:
    """Whether a data folder was used, or prepared by `replace`, or cannot be looked into: then opening it says why."""
    try:
        return any((folder / name).exists() for name in _HELD)
    except OSError:
        return True

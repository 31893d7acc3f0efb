"""An archive: a folder with the journals of all groups of one cluster, and what is there of them.

``archive.json``
    the manifest, replaced whole: what it does not name does not count. Whoever carries an archive elsewhere carries it
    last.
``group-N/blocks-000001`` and so on
    the journal of group N: its blocks behind one another, as they are in the store. Only the last file grows.
``group-N/tail``
    what a group logged last that lost its majority (`tail.py`).
``secure``
    there once the cluster's ports speak TLS, so that a cluster that is made of the archive stays closed. Not in the
    manifest, which earlier versions refuse if it says more.
``lock``
    held while somebody writes.
"""

import calendar
import time
from collections.abc import Collection
from pathlib import Path
from typing import Final

import msgspec
from blake3 import blake3

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.storage.files import write_durably
from engine.storage.journal.block import GENESIS_HASH

MANIFEST_FILE: Final = "archive.json"
SECURE_FILE: Final = "secure"
MANIFEST_VERSION: Final = 1


class Part(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One file of blocks."""

    name: str
    bytes: int
    """That count; what follows was being written when a backup ended early."""


class ArchivedGroup(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The journal of one group, from its first block on."""

    group: int
    parts: tuple[Part, ...] = ()
    log_index: int = 0
    """Of the last block; likewise what follows."""
    term: int = 0
    position: int = 0
    """Behind its last row."""
    hash: str = GENESIS_HASH.hex()
    first_ns: int = 0
    """Time of the first block."""
    last_ns: int = 0
    ahead: tuple[tuple[int, int], ...] = ()
    """Spans of time, first and end, within which this group had obeyed what other groups logged at their end only, as
    their clocks were ahead: no moment within them is whole over all groups. Ascending, and apart."""
    path: tuple[int, ...] = ()
    """Of a group that was added: with whose journals its own begins (`engine.core.reshard_history`), in order, and
    itself;"""
    own_ns: int = 0
    """since when it has accounts."""


class Manifest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What an archive holds."""

    cluster_id: str
    groups: tuple[ArchivedGroup, ...] = ()
    """By ascending number; none before the first backup has ended."""
    version: int = MANIFEST_VERSION

    @property
    def first_ns(self) -> int:
        """The first moment at which all groups had begun."""
        return max((one.first_ns for one in self.groups), default=0)

    @property
    def last_ns(self) -> int:
        """The last moment up to which all is there that any group logged."""
        return min((one.last_ns for one in self.groups), default=0)

    def serving_at(self, time_ns: int) -> "Manifest":
        """Return the same without groups that had no accounts yet at a moment."""
        return self.of([one.group for one in self.groups if one.own_ns <= time_ns])

    def of(self, groups: Collection[int]) -> "Manifest":
        """Return the same with these groups alone."""
        return msgspec.structs.replace(self, groups=tuple(one for one in self.groups if one.group in groups))

    def added_to(self, known: Collection[int]) -> ArchivedGroup | None:
        """Return the first group that was added and is not among those that somebody knows; None if there is none."""
        added = [one for one in self.groups if one.path and one.group not in known]
        return min(added, key=lambda one: one.own_ns, default=None)

    def whole_at(self, time_ns: int) -> int:
        """Return the last moment up to `time_ns` at which what any group had obeyed was there in the others; before
        `first_ns` if there is none."""
        while True:
            spans = (span for one in self.groups for span in one.ahead)
            first_ns = min((first for first, end in spans if first <= time_ns < end), default=None)
            if first_ns is None:
                return time_ns
            time_ns = first_ns - 1


class _Sealed(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    blake3: str
    archive: msgspec.Raw


def is_archive(folder: Path) -> bool:
    """Whether a folder holds an archive."""
    return (folder / MANIFEST_FILE).is_file()


def is_secure(folder: Path) -> bool:
    """Whether an archive is of a cluster whose ports spoke TLS."""
    return (folder / SECURE_FILE).exists()


def read_manifest(folder: Path) -> Manifest:
    """Read what an archive holds; raises `EngineStopped`."""
    path = folder / MANIFEST_FILE
    require(path.is_file(), ExitCode.DATA_MISSING, f"{folder} holds no archive: name the folder given to `backup`")
    try:
        sealed = msgspec.json.decode(path.read_bytes(), type=_Sealed)
        if sealed.blake3 == blake3(sealed.archive).hexdigest():
            return msgspec.json.decode(sealed.archive, type=Manifest)
        why = "its digest does not fit"
    except (msgspec.MsgspecError, UnicodeDecodeError, OSError) as error:
        why = str(error)
    raise EngineStopped(ExitCode.DATA_DAMAGED, f"{path} is damaged or of a later version ({why}): use another copy")


def write_manifest(folder: Path, manifest: Manifest) -> None:
    """Let this count from now on, durably."""
    data = msgspec.json.encode(manifest)
    write_durably(folder / MANIFEST_FILE, msgspec.json.encode(_Sealed(blake3(data).hexdigest(), msgspec.Raw(data))))


def joined(spans: tuple[tuple[int, int], ...], new: tuple[int, int] | None) -> tuple[tuple[int, int], ...]:
    """Add a span that begins no earlier than the others."""
    if new is None:
        return spans
    if spans and new[0] <= spans[-1][1]:
        return (*spans[:-1], (spans[-1][0], max(spans[-1][1], new[1])))
    return (*spans, new)


def folder_of(archive: Path, group: int) -> Path:
    """Return where the files of a group are."""
    return archive / f"group-{group}"


# Several archives of one cluster in one folder, each named after the time at which it was begun: which is to be read.
#
# Each holds the whole journal, since a restore needs all of it: so an older one brings no moment that a newer one
# lacks, but a copy that shares no file with it.

NS_PER_S: Final = 10**9
NAME: Final = "%Y-%m-%dT%H%M%SZ"


def archives_in(folder: Path) -> dict[Path, int]:
    """Return the archives of a folder that keeps several, the oldest first, and when each was begun, ns UTC."""
    found = {}
    for path in sorted(folder.iterdir()) if folder.is_dir() else ():
        try:
            begun = time.strptime(path.name, NAME)
        except ValueError:
            continue
        if is_archive(path):
            found[path] = calendar.timegm(begun) * NS_PER_S
    return found


def newest_archive(folder: Path) -> Path:
    """Return the archive to read: the folder itself, or the newest one in it that a backup has ended. Raises
    `EngineStopped`."""
    if is_archive(folder):
        return folder
    return next((one for one in reversed(archives_in(folder)) if read_manifest(one).groups), folder)

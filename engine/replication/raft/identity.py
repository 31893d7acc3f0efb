"""Who this replica is, which peers it knows, and whether it may vote. One small file, replaced atomically.

A replica that lost its disk forgot its votes and its acks; under its old name it could help to elect a leader that
lacks acknowledged records. So:

* A data folder draws an **incarnation** when it is made. Peers remember it durably with their first greeting and
  refuse another one under the same name, unless its folder was made by the operator's `replace` step
  (`make_replacement`) and is younger than the one that they know. Such a successor is **on trial** while no leader is
  known and it shows no record: until then it has helped to decide nothing, and the folder before it may come back.
* A new folder is a **learner**: its acks steer the flow of records but count towards no quorum, and it neither votes
  nor campaigns. It becomes a voter durably in one of two ways. All peers greet it as blank (no term, no record ever):
  then this is the birth of the group, and nothing can be forgotten. Or a leader promotes it: the leader has committed a
  record of its own term by a quorum that the learner was no part of, and the learner holds everything up to there, thus
  all that was ever committed with the help of the folder that it stands in for.
* A snapshot's installation is noted here before it begins, so that a crash in the midst of it is told at the next
  start from a log that lost its tail.
"""

import secrets
from collections.abc import Awaitable, Callable, Collection
from itertools import accumulate
from pathlib import Path
from typing import Final, Protocol

import msgspec
from blake3 import blake3
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.transport.messages import (
    CHANGES_VOTERS,
    COMPARES_CLOCKS,
    HELLO_TEXT_MAX,
    PROTOCOL_VERSION,
    TELLS_ADDRESSES,
    TELLS_APPLIED,
    Hello,
    Refusal,
)
from engine.replication.wal.disk import Bytes, Disk

IDENTITY_FILE: Final = "identity"
IDENTITY_VERSION: Final = 1
KNOWS: Final = (COMPARES_CLOCKS, CHANGES_VOTERS, TELLS_ADDRESSES, TELLS_APPLIED)
"""What this release says of itself, from the end of `Hello.boot` on: each release knows what those before it do."""
_ENDS: Final = tuple(accumulate(KNOWS, lambda end, word: word + end))
CHECKSUM_BYTES: Final = 4
_WRONG_PLACE: Final = "correct the peer addresses in the cluster.yml of one of them"


class Peer(msgspec.Struct, array_like=True, frozen=True):
    """A peer's data folder, as it greeted us first."""

    incarnation: bytes
    made_at_ns: int
    knows: int = 0
    """How many of `KNOWS` it greeted with last. Earlier releases pass over it, and do not write it."""
    format_level: int = 0
    """The `interface.FORMAT_LEVEL` that it reported last. Earlier releases ignore it, and do not write it."""


class Installation(msgspec.Struct, array_like=True, frozen=True):
    """A snapshot that is being installed: the record it stands at."""

    index: int
    term: int


class Identity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """What the file holds."""

    cluster: str
    group: int
    replica: str
    incarnation: bytes
    made_at_ns: int
    voter: bool = False
    replaces: bool = False
    peers: dict[str, Peer] = {}
    installing: Installation | None = None
    version: int = IDENTITY_VERSION


class IdentityStorage(Protocol):
    """Where the file lives; the simulation keeps it on its own disk."""

    def read_file(self, name: str) -> bytes | None:
        """The file's bytes, or None if there is none."""

    def replace_file(self, name: str, data: bytes) -> None:
        """Write, sync, rename, sync the directory: the old bytes or the new ones, never a mixture."""


def make_identity(
    cluster: str, group: int, replica: str, *, now_ns: int, replaces: bool = False, nonce: bytes | None = None
) -> Identity:
    """Draw the identity of a new data folder."""
    return Identity(cluster, group, replica, nonce or secrets.token_bytes(16), now_ns, replaces=replaces)


def encode_identity(identity: Identity) -> bytes:
    """Checksum and msgpack."""
    body = msgspec.msgpack.encode(identity)
    return crc32c(body).to_bytes(CHECKSUM_BYTES, "little") + body


def decode_identity(data: bytes) -> Identity:
    """Inverse of `encode_identity`; raises `EngineStopped(DATA_DAMAGED)` on anything else."""
    body = data[CHECKSUM_BYTES:]
    try:
        require(crc32c(body) == int.from_bytes(data[:CHECKSUM_BYTES], "little"), ExitCode.DATA_DAMAGED, "checksum")
        return msgspec.msgpack.decode(body, type=Identity)
    except (msgspec.DecodeError, EngineStopped) as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the replica's identity file is damaged ({error}): replace this replica, or restore its folder",
        ) from error


def make_replacement(storage: IdentityStorage, cluster: str, group: int, replica: str, now_ns: int) -> None:
    """The operator's step for a lost replica: mark an empty folder as its successor. Refuses a folder in use."""
    require(
        storage.read_file(IDENTITY_FILE) is None,
        ExitCode.REFUSED,
        f"the folder already belongs to a replica: to replace {replica}, name an empty folder",
    )
    identity = make_identity(cluster, group, replica, now_ns=now_ns, replaces=True)
    storage.replace_file(IDENTITY_FILE, encode_identity(identity))


class Membership:
    """This replica's identity and its judgement of peers: the transport's `Handshake`."""

    def __init__(
        self,
        storage: IdentityStorage,
        identity: Identity,
        members: Collection[str],
        *,
        blank: Callable[[], bool],
        stop: Callable[[EngineStopped], None],
    ) -> None:
        """`blank` tells whether the log never had a term or a record; `stop` ends the process."""
        self._storage = storage
        self._identity = identity
        self._members = frozenset(members)
        self._blank = blank
        self._stop = stop
        self._boot = _ENDS[-1]
        self._boots: dict[str, bytes] = {}
        """Of peers' last greetings: it says what they know."""
        self._blank_peers: set[str] = set()
        self.on_trial: dict[str, Hello] = {}
        """Successors that are let in, and not remembered yet."""
        if len(self._members) == 1 and not identity.voter:
            self._become_voter()

    @property
    def identity(self) -> Identity:
        """What the file holds now."""
        return self._identity

    @property
    def voter(self) -> bool:
        """Whether this replica's votes and acks count."""
        return self._identity.voter

    def compares_clocks(self, peer: str) -> bool:
        """Whether a peer, by its last greeting, knows the messages about clocks."""
        return self._knows(peer, COMPARES_CLOCKS)

    def changes_voters(self, peer: str) -> bool:
        """Whether it knows those about voters."""
        return self._knows(peer, CHANGES_VOTERS)

    def tells_addresses(self, peer: str) -> bool:
        """Whether it knows the one about addresses."""
        return self._knows(peer, TELLS_ADDRESSES)

    def tells_applied(self, peer: str) -> bool:
        """Whether it knows the one about what is applied."""
        return self._knows(peer, TELLS_APPLIED)

    def is_earlier(self, peer: str) -> bool:
        """Whether it greeted last as a release before this one, also if that was before this process started."""
        if peer in self._boots:
            return not self.tells_applied(peer)
        known = self._identity.peers.get(peer)
        return known is not None and known.knows < len(KNOWS)

    def format_level(self, peer: str) -> int:
        """Return the format level that a peer reported last, or 0 if it never reported one."""
        known = self._identity.peers.get(peer)
        return 0 if known is None or self.is_earlier(peer) else known.format_level

    def note_format_level(self, peer: str, level: int) -> None:
        """Store a peer's format level, so that new features stay usable if this replica restarts while it is down."""
        known = self._identity.peers.get(peer)
        if known is not None and known.format_level != level:
            peers = {**self._identity.peers, peer: msgspec.structs.replace(known, format_level=level)}
            self._save(msgspec.structs.replace(self._identity, peers=peers))

    def hello(self) -> Hello:
        """See `transport.Handshake`."""
        me = self._identity
        return Hello(
            PROTOCOL_VERSION,
            me.cluster,
            me.group,
            me.replica,
            me.incarnation,
            me.made_at_ns,
            self._boot,
            me.replaces,
            self._blank(),
        )

    def judge(self, hello: Hello) -> Refusal | None:
        """See `transport.Handshake`. An accepted peer's folder is remembered before this returns, or on trial."""
        reason = self._stranger(hello)
        if reason is not None:
            return Refusal(reason[:HELLO_TEXT_MAX], hello.incarnation, wiped=False)
        known = self._identity.peers.get(hello.replica)
        if known is not None and known.incarnation != hello.incarnation:
            if not hello.replaces or hello.made_at_ns <= known.made_at_ns:
                return Refusal(_another_folder(hello)[:HELLO_TEXT_MAX], hello.incarnation, wiped=True)
            self.on_trial[hello.replica] = hello
        else:
            self.on_trial.pop(hello.replica, None)
        if hello.replica not in self.on_trial and (known is None or known.knows != _known_by(hello.boot)):
            self._remember(hello)
        self._note_blank(hello)
        self._boots[hello.replica] = hello.boot
        if not self.tells_applied(hello.replica):
            self.end_trial(hello.replica)
        return None

    def end_trial(self, peer: str) -> None:
        """If the peer is a successor on trial, remember it durably: the folder before it is refused from now on."""
        if (hello := self.on_trial.pop(peer, None)) is not None:
            self._remember(hello)

    def refused(self, peer: str, refusal: Refusal) -> None:
        """A peer knows another folder under our name: ours was wiped, or another has replaced it."""
        if refusal.wiped and refusal.incarnation == self._identity.incarnation:
            self._stop(
                EngineStopped(
                    ExitCode.DATA_MISSING,
                    f"replica {peer} remembers another folder of {self._identity.replica}: bring that folder back, "
                    f"or, if it is lost, run `posting-engine replace --group {self._identity.group} --replica "
                    f"{self._identity.replica}` with its cluster.yml, and start it",
                )
            )

    def promote(self) -> None:
        """A leader found that this learner holds all it must: remember it durably, then vote."""
        if not self._identity.voter:
            self._become_voter()

    def note_installation(self, installing: Installation | None) -> None:
        """Remember durably that a snapshot is being installed, or (None) that none is."""
        if self._identity.installing != installing:
            self._save(msgspec.structs.replace(self._identity, installing=installing))

    # Within.

    def _knows(self, peer: str, word: bytes) -> bool:
        return KNOWS.index(word) < _known_by(self._boots.get(peer, b""))

    def _stranger(self, hello: Hello) -> str | None:
        me = self._identity
        if hello.protocol != PROTOCOL_VERSION:
            return f"it speaks protocol {hello.protocol}, this replica {PROTOCOL_VERSION}: run the same release on both"
        if hello.cluster != me.cluster:
            return f"it belongs to cluster {hello.cluster[:40]}, this replica to {me.cluster}: {_WRONG_PLACE}"
        if hello.group != me.group:
            return f"it belongs to group {hello.group}, this replica to group {me.group}: {_WRONG_PLACE}"
        if hello.replica == me.replica or hello.replica not in self._members:
            return (
                f"{hello.replica[:80]!r} is not a peer of {me.replica} in group {me.group}: check cluster.yml on both"
            )
        return None

    def _remember(self, hello: Hello) -> None:
        peers = {
            **self._identity.peers,
            hello.replica: Peer(
                hello.incarnation, hello.made_at_ns, _known_by(hello.boot), self.format_level(hello.replica)
            ),
        }
        self._save(msgspec.structs.replace(self._identity, peers=peers))

    def _note_blank(self, hello: Hello) -> None:
        if not hello.blank:
            self._blank_peers.discard(hello.replica)
            return
        self._blank_peers.add(hello.replica)
        newborn = len(self._blank_peers) == len(self._members) - 1 and self._blank()
        if newborn and not self._identity.voter and not self._identity.replaces:
            self._become_voter()

    def _become_voter(self) -> None:
        self._save(msgspec.structs.replace(self._identity, voter=True))

    def _save(self, identity: Identity) -> None:
        self._storage.replace_file(IDENTITY_FILE, encode_identity(identity))
        self._identity = identity


def _known_by(boot: bytes) -> int:
    """Return how many of `KNOWS` a greeting ends with."""
    return sum(map(boot.endswith, _ENDS))


def _another_folder(hello: Hello) -> str:
    return (
        f"{hello.replica} came with another data folder than the one known here; if it lost its disk, it is let in by "
        f"`posting-engine replace --group {hello.group} --replica {hello.replica}`: by itself it may not vote"
    )


# Small files beside the log: the identity and snapshots, through the log's own `Disk`.

DIGEST_PIECE_BYTES: Final = 1 << 20
RunBlocking = Callable[[Callable[[], bytes]], Awaitable[bytes]]
"""`asyncio.to_thread`, or at once in a simulation."""


class DiskFiles:
    """The `IdentityStorage` and `SnapshotFiles` of one data folder."""

    def __init__(self, disk: Disk, folder: Path, run_blocking: RunBlocking) -> None:
        """`folder` exists and holds the identity; snapshots are named by their whole path."""
        self._disk = disk
        self._folder = folder
        self._run_blocking = run_blocking

    def read_file(self, name: str) -> bytes | None:
        """See `identity.IdentityStorage`."""
        if name not in self._disk.names(self._folder):
            return None
        descriptor = self._disk.open(self._folder / name)
        try:
            return self._disk.pread(descriptor, self._disk.size(descriptor), 0)
        finally:
            self._disk.close(descriptor)

    def replace_file(self, name: str, data: bytes) -> None:
        """See `identity.IdentityStorage`."""
        new = self._folder / f"{name}.new"
        if new.name in self._disk.names(self._folder):
            self._disk.remove(new)
        descriptor = self._disk.open(new, create=True)
        try:
            self._disk.pwrite(descriptor, [data], 0)
            self._disk.sync(descriptor)
        finally:
            self._disk.close(descriptor)
        self._disk.rename(new, self._folder / name)
        self._disk.sync_folder(self._folder)

    def read(self, path: Path, offset: int, size: int) -> bytes:
        """See `snapshot.SnapshotFiles`."""
        descriptor = self._disk.open(path)
        try:
            return self._disk.pread(descriptor, size, offset)
        finally:
            self._disk.close(descriptor)

    def write(self, path: Path, offset: int, data: Bytes) -> None:
        """See `snapshot.SnapshotFiles`."""
        if offset == 0 and path.name in self._disk.names(path.parent):
            self._disk.remove(path)
        descriptor = self._disk.open(path, create=offset == 0)
        try:
            self._disk.pwrite(descriptor, [data], offset)
        finally:
            self._disk.close(descriptor)

    def remove(self, path: Path) -> None:
        """See `snapshot.SnapshotFiles`."""
        if path.name in self._disk.names(path.parent):
            self._disk.remove(path)

    async def finish(self, path: Path) -> bytes:
        """See `snapshot.SnapshotFiles`."""
        return await self._run_blocking(lambda: self._sync_and_digest(path))

    def _sync_and_digest(self, path: Path) -> bytes:
        descriptor = self._disk.open(path)
        try:
            self._disk.sync(descriptor)
            digest, offset = blake3(), 0
            while piece := self._disk.pread(descriptor, DIGEST_PIECE_BYTES, offset):
                digest.update(piece)
                offset += len(piece)
            return digest.digest()
        finally:
            self._disk.close(descriptor)

"""Stores a replica's identity, its known peers and its right to vote in one atomically replaced file.

A replica that lost its disk has forgotten its votes and acknowledgements. If it rejoined under its old name, it could
help elect a leader that is missing acknowledged records. These rules prevent that:

* Each data folder gets a random **incarnation** when it is created. Peers store it durably at the first handshake. They
  refuse a different incarnation under the same name, unless the operator's `replace` command created it
  (`make_replacement`) and it is newer than the stored one. A wrong clock may have dated the stored folder in the
  future, so a refused replacement that has never stored anything dates itself after that folder and connects again.
* A replacement is **provisional** while no leader is known and it shows no record. It has not taken part in any
  decision by then, so the previous folder may still return.
* A new folder is a **learner**. It receives records, but it does not vote, campaign or count towards a quorum.
* A learner becomes a voter at bootstrap if it and all its peers are blank (they never stored a term or a record),
  because no replica can have forgotten anything.
* Otherwise a leader promotes the learner. The leader must have committed a record of its own term without the learner,
  and the learner must have every record up to that one. This includes all records that the lost folder helped to
  commit.

A snapshot installation is recorded in this file before it begins, so that the next start can distinguish an interrupted
installation from a log that lost its tail.
"""

import secrets
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Protocol

import msgspec
from blake3 import blake3
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode, require
from engine.replication.transport.messages import (
    FEATURE_TAG_COUNT,
    FEATURE_TAGS,
    HELLO_TEXT_MAX,
    PROTOCOL_VERSION,
    Hello,
    HelloRefusal,
    ReplacementRefusal,
    build_too_old_refusal,
)
from engine.replication.wal.disk import BytesLike, Disk

IDENTITY_FILE: Final = "identity"
IDENTITY_VERSION: Final = 1
CHECKSUM_BYTES: Final = 4
_WRONG_ADDRESS_ADVICE: Final = "correct the peer addresses in the cluster.yml of the misconfigured replica"


class KnownPeer(msgspec.Struct, array_like=True, frozen=True):
    """The stored identity of a peer's data folder."""

    incarnation: bytes
    made_at_ns: int
    knows: int = 0
    """The number of `FEATURE_TAGS` in the peer's last handshake. Only the previous release needs it."""
    format_level: int = 0
    """The log format version (`FORMAT_LEVEL`) that the peer last reported."""


class SnapshotInstallation(msgspec.Struct, array_like=True, frozen=True):
    """The log index and term of a snapshot that is being installed."""

    index: int
    term: int


class ReplicaIdentity(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of a replica's identity file."""

    cluster: str
    group: int
    replica: str
    incarnation: bytes
    made_at_ns: int
    voter: bool = False
    replaces: bool = False
    peers: dict[str, KnownPeer] = {}
    installing: SnapshotInstallation | None = None
    version: int = IDENTITY_VERSION


class IdentityStorage(Protocol):
    """Storage for the identity and voter files. The simulation provides its own implementation."""

    def read_file(self, name: str) -> bytes | None:
        """Return the file's contents, or None if it does not exist."""

    def replace_file(self, name: str, data: bytes) -> None:
        """Replace the file atomically and durably, so that a crash leaves either the old or the new contents."""


def make_identity(
    cluster: str, group: int, replica: str, *, now_ns: int, replaces: bool = False, nonce: bytes | None = None
) -> ReplicaIdentity:
    """Create the identity of a replica's new data folder.

    Its incarnation, the id that distinguishes it from the replica's earlier folders, is random unless `nonce` is given.
    """
    return ReplicaIdentity(cluster, group, replica, nonce or secrets.token_bytes(16), now_ns, replaces=replaces)


def encode_identity(identity: ReplicaIdentity) -> bytes:
    """Encode an identity as a CRC-32C followed by msgpack."""
    body = msgspec.msgpack.encode(identity)
    return crc32c(body).to_bytes(CHECKSUM_BYTES, "little") + body


def decode_identity(data: bytes) -> ReplicaIdentity:
    """Decode an identity file. Raises `EngineStopped(DATA_DAMAGED)` if it is corrupt."""
    body = data[CHECKSUM_BYTES:]
    try:
        require(crc32c(body) == int.from_bytes(data[:CHECKSUM_BYTES], "little"), ExitCode.DATA_DAMAGED, "checksum")
        return msgspec.msgpack.decode(body, type=ReplicaIdentity)
    except (msgspec.DecodeError, EngineStopped) as error:
        raise EngineStopped(
            ExitCode.DATA_DAMAGED,
            f"the replica's identity file is damaged ({error}): replace this replica, or restore its folder",
        ) from error


def make_replacement(storage: IdentityStorage, cluster: str, group: int, replica: str, now_ns: int) -> None:
    """Mark an empty folder as the replacement for a lost replica. Raises `EngineStopped` if the folder is in use."""
    require(
        storage.read_file(IDENTITY_FILE) is None,
        ExitCode.REFUSED,
        f"the folder already belongs to a replica: to replace {replica}, name an empty folder",
    )
    identity = make_identity(cluster, group, replica, now_ns=now_ns, replaces=True)
    storage.replace_file(IDENTITY_FILE, encode_identity(identity))


class Membership:
    """Holds this replica's identity and decides which peers may connect. Implements `transport.Handshake`."""

    def __init__(
        self,
        storage: IdentityStorage,
        identity: ReplicaIdentity,
        members: Collection[str],
        *,
        blank: Callable[[], bool],
        stop: Callable[[EngineStopped], None],
    ) -> None:
        """Start from the replica's stored identity.

        `blank()` returns whether the log never stored a term or a record. `stop` stops the process.
        """
        self._storage = storage
        self._identity = identity
        self._members = frozenset(members)
        self._blank = blank
        self._stop = stop
        self._blank_peers: set[str] = set()
        self.provisional_peers: dict[str, Hello] = {}
        """The handshakes of peers whose replacement data folder is accepted only provisionally.

        The replacement is not yet stored in this replica's identity file, so the peer may still return with its
        previous folder.
        """
        if len(self._members) == 1 and not identity.voter:
            self._become_voter()

    @property
    def identity(self) -> ReplicaIdentity:
        """The current contents of the identity file."""
        return self._identity

    @property
    def voter(self) -> bool:
        """Whether this replica's votes and acknowledgements count towards a quorum."""
        return self._identity.voter

    def format_level(self, peer: str) -> int:
        """Return the log format version that a peer last reported, or 0 if it never reported one."""
        stored_peer = self._identity.peers.get(peer)
        return 0 if stored_peer is None else stored_peer.format_level

    def note_format_level(self, peer: str, level: int) -> None:
        """Durably store the log format version that a peer reported.

        New features then stay usable if this replica restarts while the peer is down.
        """
        stored_peer = self._identity.peers.get(peer)
        if stored_peer is not None and stored_peer.format_level != level:
            peers = {**self._identity.peers, peer: msgspec.structs.replace(stored_peer, format_level=level)}
            self._save(msgspec.structs.replace(self._identity, peers=peers))

    def hello(self) -> Hello:
        """Build the handshake message that introduces this replica to a peer."""
        identity = self._identity
        return Hello(
            PROTOCOL_VERSION,
            identity.cluster,
            identity.group,
            identity.replica,
            identity.incarnation,
            identity.made_at_ns,
            FEATURE_TAGS,
            identity.replaces,
            self._blank(),
        )

    def validate_hello(self, hello: Hello) -> HelloRefusal | None:
        """Validate a peer's handshake message. Return a `HelloRefusal`, or None if the peer may connect.

        The id of an accepted peer's data folder (its incarnation) is stored durably before this returns, unless that
        folder is a provisionally accepted replacement.
        """
        reason = self._find_mismatch(hello)
        if reason is not None:
            return HelloRefusal(reason[:HELLO_TEXT_MAX], hello.incarnation, wiped=False)
        if hello.boot != FEATURE_TAGS:
            return build_too_old_refusal(hello.replica)
        stored_peer = self._identity.peers.get(hello.replica)
        if stored_peer is not None and stored_peer.incarnation != hello.incarnation:
            if not hello.replaces or hello.made_at_ns <= stored_peer.made_at_ns:
                reason = _format_wrong_folder_reason(hello)[:HELLO_TEXT_MAX]
                if hello.replaces and hello.blank:
                    return ReplacementRefusal(reason, hello.incarnation, True, stored_peer.made_at_ns)
                return HelloRefusal(reason, hello.incarnation, wiped=True)
            self.provisional_peers[hello.replica] = hello
        else:
            self.provisional_peers.pop(hello.replica, None)
        if hello.replica not in self.provisional_peers and (
            stored_peer is None or stored_peer.knows != FEATURE_TAG_COUNT or stored_peer.made_at_ns < hello.made_at_ns
        ):
            self._store_peer(hello)
        self._note_blank(hello)
        return None

    def confirm_replacement(self, peer: str) -> None:
        """Durably accept a peer's replacement data folder, so that its previous folder is refused from now on."""
        if (hello := self.provisional_peers.pop(peer, None)) is not None:
            self._store_peer(hello)

    def refused(self, peer: str, refusal: HelloRefusal) -> None:
        """Stop the process if a peer refused this replica because its folder was wiped or has been replaced.

        A new replacement whose predecessor has a later date takes a date after that one instead.
        """
        if not refusal.wiped or refusal.incarnation != self._identity.incarnation:
            return
        if isinstance(refusal, ReplacementRefusal):
            made_at_ns = max(self._identity.made_at_ns, refusal.predecessor_made_at_ns + 1)
            self._save(msgspec.structs.replace(self._identity, made_at_ns=made_at_ns))
        else:
            self._stop(
                EngineStopped(
                    ExitCode.DATA_MISSING,
                    f"replica {self._identity.replica} has a different data folder than when replica {peer} last saw "
                    "it: restore the original folder or, if it is lost, run `posting-engine replace --group "
                    f"{self._identity.group} --replica {self._identity.replica}` with its cluster.yml, and start the "
                    "replica",
                )
            )

    def promote(self) -> None:
        """Durably turn this non-voting replica into a voter, after the leader has confirmed that it has caught up."""
        if not self._identity.voter:
            self._become_voter()

    def note_installation(self, installing: SnapshotInstallation | None) -> None:
        """Durably record the snapshot that is being installed, or None after the installation has finished."""
        if self._identity.installing != installing:
            self._save(msgspec.structs.replace(self._identity, installing=installing))

    # Private methods.

    def _find_mismatch(self, hello: Hello) -> str | None:
        identity = self._identity
        if hello.protocol != PROTOCOL_VERSION:
            return (
                f"the peer speaks protocol {hello.protocol}, but this replica speaks {PROTOCOL_VERSION}: run the same "
                "release on both"
            )
        if hello.cluster != identity.cluster:
            return (
                f"the peer belongs to cluster {hello.cluster[:40]}, this replica to {identity.cluster}: "
                f"{_WRONG_ADDRESS_ADVICE}"
            )
        if hello.group != identity.group:
            return (
                f"the peer belongs to group {hello.group}, this replica to group {identity.group}: "
                f"{_WRONG_ADDRESS_ADVICE}"
            )
        if hello.replica == identity.replica or hello.replica not in self._members:
            return (
                f"{hello.replica[:80]!r} is not a peer of {identity.replica} in group {identity.group}: "
                "check cluster.yml on both"
            )
        return None

    def _store_peer(self, hello: Hello) -> None:
        peer = KnownPeer(hello.incarnation, hello.made_at_ns, FEATURE_TAG_COUNT, self.format_level(hello.replica))
        self._save(msgspec.structs.replace(self._identity, peers={**self._identity.peers, hello.replica: peer}))

    def _note_blank(self, hello: Hello) -> None:
        if not hello.blank:
            self._blank_peers.discard(hello.replica)
            return
        self._blank_peers.add(hello.replica)
        is_new_group = len(self._blank_peers) == len(self._members) - 1 and self._blank()
        if is_new_group and not self._identity.voter and not self._identity.replaces:
            self._become_voter()

    def _become_voter(self) -> None:
        self._save(msgspec.structs.replace(self._identity, voter=True))

    def _save(self, identity: ReplicaIdentity) -> None:
        self._storage.replace_file(IDENTITY_FILE, encode_identity(identity))
        self._identity = identity


def _format_wrong_folder_reason(hello: Hello) -> str:
    return (
        f"replica {hello.replica} connected with a different data folder than before, so it may not vote; if it lost "
        f"its disk, run `posting-engine replace --group {hello.group} --replica {hello.replica}`"
    )


# Access to the identity, voter and snapshot files, through the same `Disk` as the log.

DIGEST_PIECE_BYTES: Final = 1 << 20
RunBlocking = Callable[[Callable[[], bytes]], Awaitable[bytes]]
"""Runs a blocking function: `asyncio.to_thread` in production, or inline in a simulation."""


class DiskFiles:
    """Implements `IdentityStorage` and `SnapshotFiles` for one data folder."""

    def __init__(self, disk: Disk, folder: Path, run_blocking: RunBlocking) -> None:
        """Access the identity file in `folder`, which must exist. Snapshot files are addressed by their full path."""
        self._disk = disk
        self._folder = folder
        self._run_blocking = run_blocking

    def read_file(self, name: str) -> bytes | None:
        """Return the contents of a file in the folder, or None if it does not exist."""
        if name not in self._disk.list_names(self._folder):
            return None
        with self._open(self._folder / name) as descriptor:
            return self._disk.pread(descriptor, self._disk.size(descriptor), 0)

    def replace_file(self, name: str, data: bytes) -> None:
        """Replace a file atomically: write a temporary file, sync it, rename it and sync the folder."""
        temporary_path = self._folder / f"{name}.new"
        self.remove(temporary_path)
        with self._open(temporary_path, create=True) as descriptor:
            self._disk.pwrite(descriptor, [data], 0)
            self._disk.sync(descriptor)
        self._disk.rename(temporary_path, self._folder / name)
        self._disk.sync_folder(self._folder)

    def read(self, path: Path, offset: int, size: int) -> bytes:
        """Read up to `size` bytes of a snapshot file at `offset`."""
        with self._open(path) as descriptor:
            return self._disk.pread(descriptor, size, offset)

    def write(self, path: Path, offset: int, data: BytesLike) -> None:
        """Write part of a snapshot file. Writing at offset 0 starts a new file."""
        if offset == 0:
            self.remove(path)
        with self._open(path, create=offset == 0) as descriptor:
            self._disk.pwrite(descriptor, [data], offset)

    def remove(self, path: Path) -> None:
        """Delete a snapshot file if it exists."""
        if path.name in self._disk.list_names(path.parent):
            self._disk.remove(path)

    async def finish(self, path: Path) -> bytes:
        """Sync a snapshot file and return its BLAKE3 digest, without blocking the event loop."""
        return await self._run_blocking(lambda: self._sync_and_digest(path))

    def _sync_and_digest(self, path: Path) -> bytes:
        with self._open(path) as descriptor:
            self._disk.sync(descriptor)
            digest, offset = blake3(), 0
            while piece := self._disk.pread(descriptor, DIGEST_PIECE_BYTES, offset):
                digest.update(piece)
                offset += len(piece)
            return digest.digest()

    @contextmanager
    def _open(self, path: Path, *, create: bool = False) -> Iterator[int]:
        descriptor = self._disk.open(path, create=create)
        try:
            yield descriptor
        finally:
            self._disk.close(descriptor)

"""Injected bugs for the Raft simulation. Each removes one safeguard, and the simulation must detect it."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from engine.replication.raft.identity import Membership
from engine.replication.raft.log import PendingProposals, RaftLog
from engine.replication.raft.message_filter import AppendResponse, FilteredAppend, MessageFilter, _build_library_append
from engine.replication.raft.pysyncobj_log import PySyncObjLog
from engine.replication.raft.read_index import ReadIndex
from engine.replication.raft.sender import AppendSender
from engine.replication.raft.snapshot import IncomingSnapshot, SnapshotReceiver
from engine.replication.raft.voters import VoterRegistry
from engine.replication.wal.disk import Disk
from tests.simulation.replica import Replica
from tests.simulation.store import SimulatedStore


@contextmanager
def patched(owner: type, name: str, value: Any) -> Iterator[None]:
    """Replace a class attribute inside the block."""
    before = owner.__dict__[name]
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def no_flush() -> AbstractContextManager[None]:
    """Treat written log records as durable before they are synced."""
    return patched(PySyncObjLog, "durable_index", property(lambda self: self.last_index))


def short_write_unsynced() -> AbstractContextManager[None]:
    """Make the short path write a record without syncing it."""

    def write_without_sync(self: Disk, descriptor: int, data: bytes, offset: int) -> None:
        self.pwrite(descriptor, (data,), offset)

    return patched(Disk, "write_and_sync", write_without_sync)


def short_commit_without_quorum() -> AbstractContextManager[None]:
    """Make the short path commit its record as soon as the leader has synced it."""
    propose = AppendSender.propose_single

    def propose_and_commit(self: AppendSender, record: bytes) -> bool:
        is_proposed = propose(self, record)
        if is_proposed:
            self._core.commit(self._wal.last_index)
        return is_proposed

    return patched(AppendSender, "propose_single", propose_and_commit)


def no_vote_sync() -> AbstractContextManager[None]:
    """Never persist the term and the vote (flaws 5 and 6, as they apply to votes)."""

    def save(self: PySyncObjLog, term: int, voted_for: str | None) -> None:
        self._log.term, self._log.voted_for = term, voted_for

    return patched(PySyncObjLog, "setCurrentTerm", save)


def no_guard() -> AbstractContextManager[None]:
    """Pass Append messages to the Raft library without the guard's checks."""

    def judge(self: MessageFilter, peer: str, append: Any, records: Any) -> FilteredAppend:
        if append.previous_index < self._log.base_index:
            return self._reduce_to_heartbeat(append, 0, AppendResponse(self._log.base_index + 1, False, True))
        return FilteredAppend(_build_library_append(append, append.previous_index, append.previous_term, records), None)

    return patched(MessageFilter, "filter_append", judge)


def no_term_in_acks() -> AbstractContextManager[None]:
    """Count acknowledgments from any term."""
    return patched(MessageFilter, "counts_ack", staticmethod(lambda ack, current_term: True))


def no_index_check() -> AbstractContextManager[None]:
    """Make the store apply records that it has already applied."""
    return patched(SimulatedStore, "checks_index", False)


def early_own_copy() -> AbstractContextManager[None]:
    """Make the leader count its own copy of a record before that copy is durable."""
    original = AppendSender.update_quorum_index

    def count_copies(self: AppendSender) -> None:
        journal = self._wal

        class Eager:
            durable_index = journal.last_index

        self._wal = Eager()  # type: ignore[assignment]
        try:
            original(self)
        finally:
            self._wal = journal

    return patched(AppendSender, "update_quorum_index", count_copies)


def stale_reads() -> AbstractContextManager[None]:
    """Make the leader complete a read barrier immediately, without a quorum."""

    def barrier(self: RaftLog, done: Callable[[int | None], None]) -> None:
        self._require_leading()
        done(self._core.applied_index)

    return patched(RaftLog, "barrier", barrier)


def lonely_reads() -> AbstractContextManager[None]:
    """Make the leader confirm reads without waiting for followers to confirm its leadership."""
    return patched(ReadIndex, "_is_confirmed", lambda self, read_round: True)


def lost_callbacks() -> AbstractContextManager[None]:
    """Make a deposed leader drop its waiting callbacks without calling them."""

    def give_up(self: PendingProposals) -> None:
        self._waiting.clear()
        self._barriers.clear()
        self._bytes = 0

    return patched(PendingProposals, "abandon_all", give_up)


def early_compaction() -> AbstractContextManager[None]:
    """Truncate the log up to the applied index, even if the store has not synced that far."""

    def forget(self: Replica, synced_index: int) -> None:
        if self.log is not None:
            self.log.truncate_below(self.store.log_index)
            self.loop.call_later(0.005, lambda: self.log and self.log.truncate_below(self.store.log_index))

    return patched(Replica, "forget", forget)


def wiped_may_vote() -> AbstractContextManager[None]:
    """Let a replica with a wiped disk vote as if it still had its data."""

    def judge(self: Membership, hello: Any) -> None:
        self._note_blank(hello)
        if not self.voter:
            self._become_voter()

    return patched(Membership, "validate_hello", judge)


@contextmanager
def unchecked_snapshot() -> Iterator[None]:
    """Accept snapshot pieces in any order, and install the snapshot without checking its digest."""

    def collect(self: SnapshotReceiver, piece: Any, payload: memoryview) -> None:
        incoming = IncomingSnapshot(piece.index, piece.index_term, piece.size, piece.digest)
        if incoming != self._incoming:
            self._incoming, self._next_offset = incoming, 0
        self._files.write(self._store.incoming_path(), self._next_offset, payload)
        self._next_offset += len(payload)
        if self._next_offset >= piece.size:
            self._install_task = asyncio.get_running_loop().create_task(self._finish(incoming))

    async def check_and_install(self: SnapshotReceiver, incoming: IncomingSnapshot) -> None:
        if self._begin_install(incoming.log_index, incoming.index_term):
            await self._store.install(self._store.incoming_path(), incoming.log_index, incoming.index_term)
            self._installed(incoming.log_index, incoming.index_term)

    with (
        patched(SnapshotReceiver, "_collect", collect),
        patched(SnapshotReceiver, "_check_and_install", check_and_install),
    ):
        yield


def unsettled_voters() -> AbstractContextManager[None]:
    """Allow a voter change before a majority has stored the previous change."""
    return patched(VoterRegistry, "is_settled", property(lambda self: self.voters.term == self._term()))


FAULTS: dict[str, Callable[[], AbstractContextManager[None]]] = {
    "no-flush": no_flush,
    "short-write-unsynced": short_write_unsynced,
    "short-commit-without-quorum": short_commit_without_quorum,
    "no-vote-sync": no_vote_sync,
    "no-guard": no_guard,
    "no-term-in-acks": no_term_in_acks,
    "no-index-check": no_index_check,
    "early-own-copy": early_own_copy,
    "stale-reads": stale_reads,
    "lonely-reads": lonely_reads,
    "lost-callbacks": lost_callbacks,
    "early-compaction": early_compaction,
    "wiped-may-vote": wiped_may_vote,
    "unchecked-snapshot": unchecked_snapshot,
    "unsettled-voters": unsettled_voters,
}

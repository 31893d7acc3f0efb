"""Tests snapshot transfer between replicas, including rejected snapshots and insufficient disk space."""

import asyncio
from itertools import pairwise

import pytest
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.interface import Role
from engine.replication.raft.settings import RaftSettings
from engine.replication.raft.snapshot import (
    DISK_CHECK_INTERVAL_S,
    FIRST_PIECE_TIMEOUT_S,
    FOLLOWER_SILENCE_S_MAX,
    SNAPSHOT_RETRY_DELAY_S,
)
from engine.replication.transport.messages import Ack, Append, SnapshotAck, SnapshotPiece
from tests.simulation.store import SNAPSHOT_FOLDER
from tests.support.replication.raft_harness import Bench

RECORDS = 10


@pytest.fixture
def leader(make_bench) -> Bench:
    """Its log keeps nothing for `c`, which is connected and says nothing."""
    bench = make_bench(settings=RaftSettings(retained_bytes_min=0, retained_bytes_max=0, leader_fallback_s=1e3))
    bench.elect()
    return bench


def go_on(bench: Bench) -> None:
    """Log records, which `b` has too, and forget them."""
    first = bench.log.status().last_index + 1
    for number in range(first, first + RECORDS):
        bench.log.propose((number - 2).to_bytes(8, "little") + bytes(100), lambda _: None)
        bench.run(0.001)
        bench.acknowledge("b", number)
        bench.run(0.01)
    for applied in bench.applied:
        if applied[0] > bench.store.log_index:
            bench.store.apply(*applied)
    bench.log.truncate_below(bench.store.save())
    bench.run()


def test_leader_polls_the_follower_until_it_confirms_the_snapshot_install(leader: Bench) -> None:
    """Until then the leader keeps the file, and the log behind it."""
    go_on(leader)
    leader.receive("c", Ack(leader.log.status().term, 1, True, False, False))
    leader.run(0.2)
    (whole,) = leader.list_sent(SnapshotPiece, "c")
    leader.receive("c", SnapshotAck(whole.term, whole.index, whole.size, False))
    leader.run(2.0)
    assert {piece.offset for piece in leader.list_sent(SnapshotPiece, "c")} == {0, whole.size - 1}
    leader.transport.sent.clear()
    leader.receive("c", SnapshotAck(whole.term, whole.index, 0, False))  # it was damaged there
    leader.run(0.01)
    assert [piece.offset for piece in leader.list_sent(SnapshotPiece, "c")] == [0]
    leader.receive("c", SnapshotAck(whole.term, whole.index, whole.size, True))
    go_on(leader)
    assert leader.log.status().first_index == leader.log.status().last_index + 1


@pytest.mark.parametrize("is_slow", [False, True])
def test_log_after_a_snapshot_is_retained_while_the_follower_catches_up(leader: Bench, is_slow: bool) -> None:
    """Else it would be behind the log again, as long as the load goes on; but the log does not grow without end."""
    go_on(leader)
    leader.receive("c", Ack(leader.log.status().term, 1, True, False, False))
    leader.run(0.2)
    (whole,) = leader.list_sent(SnapshotPiece, "c")
    for _ in range(2):
        go_on(leader)
    leader.receive("c", SnapshotAck(whole.term, whole.index, whole.size, True))
    go_on(leader)
    assert leader.log.status().first_index == whole.index + 1
    assert whole.index in {append.previous_index for append in leader.list_sent(Append, "c")}
    if is_slow:
        go_on(leader)
    else:
        leader.acknowledge("c", leader.log.status().last_index)
    go_on(leader)
    assert leader.log.status().first_index == leader.log.status().last_index + 1


@pytest.mark.parametrize(("missing_records", "retained_records"), [(1, 1), (3, 3), (4, 0)])
def test_retention_limit_applies_to_the_records_that_a_follower_is_missing(
    make_bench, missing_records: int, retained_records: int
) -> None:
    """If it applied to the whole log, a follower that is one record behind would need one snapshot after another."""
    record = bytes(100)
    bench = make_bench(settings=RaftSettings(retained_bytes_min=0, retained_bytes_max=350, leader_fallback_s=1e3))
    bench.elect()
    for _ in range(RECORDS):
        bench.log.propose(record, lambda _: None)
    bench.run(0.01)
    last_index = bench.log.status().last_index
    bench.acknowledge("b", last_index)
    bench.acknowledge("c", last_index - missing_records)
    bench.run(0.01)
    bench.log.truncate_below(last_index)
    assert bench.log.status().first_index == last_index + 1 - retained_records


def test_leader_without_disk_space_for_a_snapshot_keeps_leading_and_retries(
    leader: Bench, caplog: pytest.LogCaptureFixture
) -> None:
    made, tries = leader.store.make, []

    async def make():
        tries.append(leader.loop.time())
        if len(tries) == 1:
            raise EngineStopped(ExitCode.DISK_FULL, "free 7 MB")
        return await made()

    leader.store.make = make
    go_on(leader)
    leader.run(SNAPSHOT_RETRY_DELAY_S / 2)
    assert len(tries) == 1
    assert "replica c needs a snapshot, but this replica has no disk space to create it: free 7 MB" in caplog.text
    assert (leader.stopped, leader.log.status().role) == ([], Role.LEADER)
    leader.run(SNAPSHOT_RETRY_DELAY_S)
    assert len(tries) == 2
    assert leader.list_sent(SnapshotPiece, "c")


@pytest.mark.long
def test_unaccepted_snapshot_is_dropped_and_rebuilt_with_backoff(leader: Bench) -> None:
    made, made_at_s = leader.store.make, []

    async def make():
        made_at_s.append(leader.loop.time())
        return await made()

    leader.store.make = make
    go_on(leader)
    for _ in range(400):
        leader.run(1.0)
        (term, index) = next((one.term, one.index) for one in reversed(leader.list_sent(SnapshotPiece, "c")))
        leader.receive("c", SnapshotAck(term, index, 0, False))
    pauses = [later - earlier for earlier, later in pairwise(made_at_s)]
    assert len(pauses) >= 3
    assert all(later > 1.4 * earlier for earlier, later in pairwise(pauses))
    leader.run(FIRST_PIECE_TIMEOUT_S * 2)
    go_on(leader)
    assert leader.log.status().first_index == leader.log.status().last_index + 1


def test_follower_rejects_snapshot_chunks_until_it_has_disk_space(make_bench, caplog: pytest.LogCaptureFixture) -> None:
    bench, data = make_bench(), b"a store"
    piece = SnapshotPiece(2, 9, 1, 2 * len(data), bytes(32), 0, crc32c(data))
    bench.store.explain_missing_space = lambda size: f"free {size} bytes"
    for _ in range(2):
        bench.receive("b", piece, data)
        assert bench.list_sent(SnapshotAck)[-1].offset == 0
    assert caplog.text.count("has no disk space for a snapshot: free 14 bytes") == 1
    bench.store.explain_missing_space = lambda _: ""
    bench.receive("b", piece, data)
    assert bench.list_sent(SnapshotAck)[-1].offset == len(data)


@pytest.fixture
def small_pieces(make_bench) -> Bench:
    """A leader as `leader`, whose snapshot is sent to `c` in several pieces, of which the first two arrived."""
    settings = RaftSettings(retained_bytes_min=0, retained_bytes_max=1 << 20, leader_fallback_s=1e3)
    bench = make_bench(settings=settings._replace(snapshot_piece_bytes=16, snapshot_window_bytes=32))
    bench.elect()
    bench.log._settings = settings._replace(retained_bytes_max=0)  # the log lets go of what `c` lacks
    go_on(bench)
    bench.receive("c", Ack(bench.log.status().term, 1, True, False, False))
    bench.run(0.2)
    (piece,) = {one.offset: one for one in bench.list_sent(SnapshotPiece, "c") if not one.offset}.values()
    bench.receive("c", SnapshotAck(piece.term, piece.index, 32, False))
    bench.run()
    bench.transport.sent.clear()
    return bench


def test_leader_sends_a_snapshot_even_if_building_it_outlasts_the_follower_timeout(leader: Bench) -> None:
    """Its follower could answer nothing meanwhile: dropped for that, it would be made again and again."""
    made, tries = leader.store.make, []

    async def make():
        tries.append(leader.loop.time())
        await asyncio.sleep(FOLLOWER_SILENCE_S_MAX + 1.0)
        return await made()

    leader.store.make = make
    go_on(leader)
    leader.receive("c", Ack(leader.log.status().term, 1, True, False, False))
    leader.run(FOLLOWER_SILENCE_S_MAX + 2.0)
    assert leader.list_sent(SnapshotPiece, "c")
    assert len(tries) == 1


def test_follower_that_lost_a_partial_snapshot_receives_it_from_the_start(small_pieces: Bench) -> None:
    """It was started again, for example, long after the first piece was sent."""
    leader = small_pieces
    index = leader.log._snapshots_out.pinned_index()
    term = leader.log.status().term
    for _ in range(round(FIRST_PIECE_TIMEOUT_S) + 1):
        leader.run(1.0)
        leader.receive("c", SnapshotAck(term, index, 32, False))
    leader.transport.sent.clear()
    leader.receive("c", SnapshotAck(term, index, 0, False))
    leader.run(1.0)
    assert {(one.index, one.offset) for one in leader.list_sent(SnapshotPiece, "c")} == {(index, 0), (index, 16)}


def test_snapshot_transfer_resumes_at_the_acked_offset_after_a_reconnect(small_pieces: Bench) -> None:
    leader = small_pieces
    leader.transport.drop("c")
    leader.log._transport_listener.disconnected("c")
    leader.run(5.0)
    assert leader.log._snapshots_out.pinned_index() is not None
    leader.transport.connected.append("c")
    leader.log._transport_listener.connected("c")
    leader.run(1.0)
    assert min(one.offset for one in leader.list_sent(SnapshotPiece, "c")) == 32


def test_snapshot_for_a_long_disconnected_follower_is_deleted(small_pieces: Bench) -> None:
    small_pieces.transport.drop("c")
    small_pieces.log._transport_listener.disconnected("c")
    small_pieces.run(FOLLOWER_SILENCE_S_MAX + 1.0)
    assert small_pieces.log._snapshots_out.pinned_index() is None
    assert not small_pieces.disk.list_names(SNAPSHOT_FOLDER)


def test_outgoing_snapshot_is_deleted_on_low_disk_space_and_retried_later(small_pieces: Bench) -> None:
    small_pieces.store.explain_required_cleanup = lambda: "free 1 MB"
    small_pieces.run(DISK_CHECK_INTERVAL_S + 0.1)
    assert small_pieces.log._snapshots_out.pinned_index() is None
    assert not small_pieces.disk.list_names(SNAPSHOT_FOLDER)
    small_pieces.store.explain_required_cleanup = lambda: ""
    small_pieces.receive("c", Ack(small_pieces.log.status().term, 1, True, False, False))
    small_pieces.run(SNAPSHOT_RETRY_DELAY_S - 2.0)
    assert small_pieces.log._snapshots_out.pinned_index() is None
    small_pieces.run(3.0)
    assert small_pieces.log._snapshots_out.pinned_index() is not None


@pytest.mark.parametrize("gives_way", [False, True])
def test_abandoned_partial_snapshot_is_deleted(make_bench, gives_way: bool) -> None:
    bench, data = make_bench(), b"a store"
    pieces = [
        SnapshotPiece(2, 9, 1, 3 * len(data), bytes(32), offset, crc32c(data)) for offset in range(0, 14, len(data))
    ]
    bench.receive("b", pieces[0], data)
    assert bench.disk.list_names(SNAPSHOT_FOLDER)
    if gives_way:
        bench.store.explain_required_cleanup = lambda: "free 1 MB"
        bench.receive("b", pieces[1], data)
        assert bench.list_sent(SnapshotAck)[-1].offset == 0
    else:
        bench.run(2 * FOLLOWER_SILENCE_S_MAX + 1.0)
    assert not bench.disk.list_names(SNAPSHOT_FOLDER)

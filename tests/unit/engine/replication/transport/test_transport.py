"""Tests the peer transport's handshake checks and record delivery, over real loopback sockets."""

import asyncio
import socket
import ssl

import pytest
from crc32c import crc32c

from engine.exit_codes import EngineStopped, ExitCode
from engine.replication.transport.frames import FRAME_BYTES_MAX, PREFIX, FrameRefused, encode_frame, split_records
from engine.replication.transport.messages import (
    HELLO_TEXT_MAX,
    Ack,
    Append,
    Ping,
    ReplicaProgress,
    Vote,
    build_too_old_refusal,
)
from engine.replication.transport.transport import AsyncioTransport, PeerAddress, PeerSecurity
from engine.upgrade_gate.levels import PREVIOUS_LEVEL, describe_too_old
from tests.support.replication.frames import decode_frame
from tests.support.replication.peer_connections import Pair, Side, free_peer, until
from tests.support.security.certificates import certificate


def append_of(records: list[bytes]) -> Append:
    return Append(3, 1, 1, 1, [3] * len(records), [len(one) for one in records], [crc32c(one) for one in records])


@pytest.mark.parametrize("size", [1, 100, 40_000, 600_000])
async def test_records_of_any_size_are_delivered_intact(size):
    records = [bytes([number]) * size for number in range(3)]
    one, other = Side("a"), Side("b")
    async with Pair(one, other) as pair:
        await pair.met()
        pair.ends["b"].send("a", append_of(records), records)
        pair.ends["b"].send("a", Ack(3, 9, False, True, False))
        pair.ends["b"].flush()
        await until(lambda: len(one.messages) == 2)
    assert one.messages[0] == ("b", append_of(records), b"".join(records))
    assert one.messages[1][1] == Ack(3, 9, False, True, False)


async def test_peer_sockets_have_no_tcp_user_timeout():
    """A record that takes longer than its patience would never arrive. Pings tell who is gone."""
    async with Pair(Side("a"), Side("b")) as pair:
        await pair.met()
        raws = [one.raw_socket() for end in pair.ends.values() for one in end._connections.values()]
        assert [one.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) for one in raws] == [0, 0]


async def test_handshake_refusal_reaches_the_peer_and_is_logged_once_on_each_side(caplog):
    one, other = Side("a", "it belongs to another cluster"), Side("b")
    async with Pair(one, other):
        await until(lambda: bool(other.refusals))
        await asyncio.sleep(0.2)
    assert set(other.refusals) == {"it belongs to another cluster"}
    assert one.peers == other.peers == []
    assert len([record for record in caplog.records if "it belongs to another cluster" in record.message]) == 2


async def test_handshake_refusal_also_reaches_the_listening_peer():
    one, other = Side("a"), Side("b", "it came with another data folder")
    async with Pair(one, other):
        await until(lambda: bool(one.refusals))
    assert set(one.refusals) == {"it came with another data folder"}


@pytest.mark.parametrize(("sender", "receiver"), ["ab", "ba"])
async def test_peer_that_reports_a_level_before_the_previous_release_is_refused_before_it_can_vote(sender, receiver):
    sides = {name: Side(name) for name in "ab"}
    async with Pair(*sides.values()) as pair:
        await pair.met()
        for level in (PREVIOUS_LEVEL, PREVIOUS_LEVEL - 1):
            pair.ends[sender].send(receiver, ReplicaProgress(0, format_level=level))
            pair.ends[sender].send(receiver, Vote(level))
        pair.ends[sender].flush()
        await until(lambda: len(sides[sender].refusals) > 1)  # The next handshake is refused too.
    assert [message for _, message, _ in sides[receiver].messages][1:] == [Vote(PREVIOUS_LEVEL)]
    assert set(sides[sender].refusals) == {describe_too_old(f"replica {sender}")}


def test_refusal_of_an_old_replica_fits_into_a_frame_with_any_name():
    assert len(build_too_old_refusal("x" * HELLO_TEXT_MAX).reason) <= HELLO_TEXT_MAX


async def attack(address: PeerAddress, data: bytes) -> bytes:
    """Send something to the port; return what comes back before it is closed."""
    reader, writer = await asyncio.open_connection(*address)
    writer.write(data)
    try:
        async with asyncio.timeout(30):
            return await reader.read()
    except ConnectionResetError:
        return b""
    finally:
        writer.close()


@pytest.mark.parametrize(
    ("data", "sentence"),
    [
        (b"\x80\x04\x95" + bytes(200), "over the limit"),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "over the limit"),
        (PREFIX.pack(FRAME_BYTES_MAX + 1, 0, 10), "over the limit"),
        (PREFIX.pack(100_000, 0, 10), "over the limit"),  # allowed for a peer, not before the greeting
        (PREFIX.pack(20, 12345, 20) + bytes(20), "checksum is wrong"),
        (encode_frame(Ping()), "the peer's first message was not a handshake"),
        (PREFIX.pack(3, crc32c(b"abc", 3), 3) + b"abc", "not a message of this protocol"),
    ],
)
async def test_invalid_handshake_is_rejected_with_one_log_line(caplog, data, sentence):
    one = Side("a")
    end = AsyncioTransport("a", {"a": free_peer(), "b": free_peer()})
    await end.start(one, one)
    await attack(end._bind, data)
    await end.stop()
    assert one.peers == []
    (told,) = [record.message for record in caplog.records]
    assert sentence in told
    assert "restrict the peer port to this group's replicas" in told


async def test_connection_without_a_handshake_is_closed_after_the_timeout(monkeypatch):
    monkeypatch.setattr("engine.replication.transport.transport.HANDSHAKE_TIMEOUT_S", 0.05)
    one = Side("a")
    end = AsyncioTransport("a", {"a": free_peer(), "b": free_peer()})
    await end.start(one, one)
    assert await attack(end._bind, b"") == b""
    await end.stop()


async def test_corrupt_record_closes_the_connection_and_is_not_delivered(caplog):
    one, other = Side("a"), Side("b")
    async with Pair(one, other) as pair:
        await pair.met()
        pair.ends["b"].send("a", append_of([b"record"]), [b"rec0rd"])
        pair.ends["b"].flush()
        await until(lambda: "was damaged on the way" in caplog.text and "check the network" in caplog.text)
        assert one.messages == []
        await pair.met()  # and they meet again


async def test_restarted_peer_reconnects():
    one, other = Side("a"), Side("b")
    async with Pair(one, other) as pair:
        await pair.met()
        await pair.ends["b"].stop()
        await until(lambda: one.peers == [])
        again = AsyncioTransport("b", pair.ends["b"]._addresses)
        await again.start(other, other)
        pair.ends["b"] = again
        await until(lambda: one.peers == ["b"])


async def test_binding_a_used_port_fails_with_address_in_use():
    one = Side("a")
    end = AsyncioTransport("a", {"a": free_peer()})
    await end.start(one, one)
    with pytest.raises(EngineStopped) as stopped:
        await AsyncioTransport("a", {"a": end._bind}).start(one, one)
    assert stopped.value.code is ExitCode.ADDRESS_IN_USE
    await end.stop()


@pytest.mark.parametrize("position", range(0, 60, 3))
def test_any_flipped_byte_in_a_frame_is_detected(position):
    message = append_of([b"some record"])
    frame = bytearray(encode_frame(message, [b"some record"]) + b"some record")
    frame[position % len(frame)] ^= 0x10
    with pytest.raises(FrameRefused):
        split_records(*decode_frame(bytes(frame)))


# TLS


def security(own: tuple[str, str], trusted: list[tuple[str, str]]) -> PeerSecurity:
    """Both ends show a certificate; its DNS name is the replica's."""
    contexts = []
    for purpose in (ssl.Purpose.CLIENT_AUTH, ssl.Purpose.SERVER_AUTH):
        context = ssl.create_default_context(purpose)
        context.load_cert_chain(*own)
        for cert, _ in trusted:
            context.load_verify_locations(cert)
        context.verify_mode = ssl.CERT_REQUIRED
        contexts.append(context)

    def authorise(shown, replica):
        return ("DNS", replica) in shown.get("subjectAltName", ())

    return PeerSecurity(contexts[0], contexts[1], authorise)


async def test_transport_delivers_records_between_replicas_over_mutual_tls(tmp_path):
    made = {name: certificate(tmp_path, name) for name in "ab"}
    both = list(made.values())
    one, other = Side("a"), Side("b")
    record = bytes(300_000)
    async with Pair(one, other, {name: security(made[name], both) for name in "ab"}) as pair:
        await pair.met()
        pair.ends["b"].send("a", append_of([record]), [record])
        pair.ends["b"].flush()
        await until(lambda: len(one.messages) == 1)
    assert one.messages[0][2] == record


@pytest.mark.long
async def test_peer_that_presents_another_replicas_tls_certificate_is_rejected(tmp_path, caplog):
    made = {name: certificate(tmp_path, name) for name in ("a", "c")}
    both = list(made.values())
    one, other = Side("a"), Side("b")
    async with Pair(one, other, {"a": security(made["a"], both), "b": security(made["c"], both)}):
        await until(lambda: "was not issued for replica b" in caplog.text)
    assert one.peers == []


async def test_transport_applies_backpressure_until_a_stalled_peer_resumes_reading():
    one, other = Side("a"), Side("b")
    drained: list[str] = []
    other.drained = drained.append
    record = bytes(1 << 20)
    async with Pair(one, other) as pair:
        await pair.met()
        held = next(iter(pair.ends["a"]._connections.values()))
        held._socket.pause_reading()
        for _ in range(24):
            pair.ends["b"].send("a", append_of([record]), [record])
            pair.ends["b"].flush()
        assert not pair.ends["b"].writable("a")
        held._socket.resume_reading()
        await until(lambda: drained == ["a"])
        await until(lambda: len(one.messages) == 24)
        assert pair.ends["b"].writable("a")

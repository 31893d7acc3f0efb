"""Tests how a peer connection divides the received bytes into messages."""

from unittest.mock import Mock

import pytest

from engine.replication.transport.connection import PeerConnection
from engine.replication.transport.frames import encode_frame
from engine.replication.transport.messages import Ack, Append

ACK, OTHER = Ack(3, 8, False, True, False), Ack(3, 7, False, True, False)
FRAME = encode_frame(ACK)


def connect(peer="b"):
    """Return a connection, its owner and its socket."""
    owner, socket = Mock(), Mock()
    connection = PeerConnection(owner, peer)
    connection.connection_made(socket)
    connection.peer = peer
    return connection, owner, socket


def feed(connection, *chunks):
    for chunk in chunks:
        connection.get_buffer(-1)[: len(chunk)] = chunk
        connection.buffer_updated(len(chunk))


def list_received(owner):
    return [(call.args[1], bytes(call.args[2])) for call in owner.received.call_args_list]


@pytest.mark.quick_cases(1)
async def test_peer_messages_are_reassembled_intact_across_any_socket_read_boundaries():
    messages = [ACK, OTHER, ACK]
    data = b"".join(map(encode_frame, messages))
    for first_end in (1, len(FRAME) - 1, len(FRAME), len(FRAME) + 1):
        for second_end in range(first_end + 1, len(data)):
            connection, owner, _ = connect()
            feed(connection, data[:first_end], data[first_end:second_end], data[second_end:])
            assert list_received(owner) == [(message, b"") for message in messages]


async def test_peer_payload_that_looks_like_a_frame_is_not_parsed_as_a_separate_message():
    connection, owner, _ = connect()
    append = Append(3, 0, 0, 0, [3], [len(FRAME)], [0])
    feed(connection, encode_frame(append, [FRAME]), FRAME)
    assert list_received(owner) == [(append, FRAME)]


async def test_first_message_on_a_peer_connection_is_treated_as_the_handshake_and_not_delivered():
    connection, owner, _ = connect(None)
    feed(connection, FRAME)
    owner.on_handshake.assert_called_once_with(connection, ACK)
    owner.received.assert_not_called()


async def test_peer_connection_drops_incoming_messages_after_it_is_closed():
    connection, owner, _ = connect()
    connection.close()
    feed(connection, FRAME)
    owner.received.assert_not_called()


async def test_peer_connection_reports_progress_while_a_large_frame_is_still_arriving():
    connection, owner, _ = connect()
    append, part = Append(3, 0, 0, 0, [3], [90_000], [0]), bytes(30_000)
    feed(connection, FRAME, encode_frame(append, [part] * 3) + part, part)
    assert (owner.receiving.call_count, list_received(owner)) == (2, [(ACK, b"")])
    feed(connection, part)
    assert (owner.receiving.call_count, list_received(owner)[1:]) == (2, [(append, 3 * part)])

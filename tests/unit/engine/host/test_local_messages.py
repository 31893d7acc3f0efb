"""Tests that messages and their file descriptors stay paired, with and without `SOCK_SEQPACKET`."""

import os
import socket
from pathlib import Path

import pytest

from engine.host.local_messages import open_socket_pair, receive_message, send_message


@pytest.mark.parametrize("has_packet_sockets", [True, False])
def test_queued_messages_arrive_separately_and_then_the_end_is_reported(
    has_packet_sockets: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not has_packet_sockets:
        monkeypatch.delattr(socket, "SOCK_SEQPACKET")
    messages = {"short": b"a", "long": bytes(range(256)) * 256, "last": b"z"}
    sender, receiver = open_socket_pair()
    with sender:
        for name, message in messages.items():
            with (tmp_path / name).open("wb") as file:
                send_message(sender, message, file.fileno())
    with receiver:
        for name, expected_message in messages.items():
            message, descriptor = receive_message(receiver, 65_536)
            assert message == expected_message
            assert descriptor is not None
            assert os.fstat(descriptor).st_ino == (tmp_path / name).stat().st_ino
            os.close(descriptor)
        assert receive_message(receiver, 65_536) == (b"", None)

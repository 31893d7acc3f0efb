"""Sends messages, each with one file descriptor, between two processes on one machine.

Linux keeps the boundaries of messages on a `SOCK_SEQPACKET` socket. macOS has no such Unix sockets, so there each
message follows its length on a stream socket. Each end reads the format from the type of its socket.
"""

import socket
import struct
from typing import Final

_LENGTH: Final = struct.Struct("!I")


def open_socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return two connected sockets for `send_message` and `receive_message`."""
    try:
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    except AttributeError, OSError:
        return socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)


def send_message(connection: socket.socket, message: bytes, descriptor: int) -> None:
    """Send a message that is not empty, and a copy of a file descriptor. Raises `OSError`."""
    if connection.type != socket.SOCK_STREAM:
        socket.send_fds(connection, [message], [descriptor])
        return
    frame = _LENGTH.pack(len(message)) + message
    sent_bytes = socket.send_fds(connection, [frame], [descriptor])
    if sent_bytes < len(frame):
        connection.sendall(frame[sent_bytes:])


def receive_message(connection: socket.socket, bytes_max: int) -> tuple[bytes, int | None]:
    """Wait for a message of at most `bytes_max` bytes on a blocking socket, and return it with its file descriptor.

    The message is empty if the sender has closed its socket. The descriptor is None if this process had none free.
    """
    is_stream = connection.type == socket.SOCK_STREAM
    message, descriptors, _, _ = socket.recv_fds(connection, _LENGTH.size if is_stream else bytes_max, 1)
    if is_stream and message:
        header = message + _receive_exactly(connection, _LENGTH.size - len(message))
        message = _receive_exactly(connection, _LENGTH.unpack(header)[0]) if len(header) == _LENGTH.size else b""
    return message, next(iter(descriptors), None)


def _receive_exactly(connection: socket.socket, size: int) -> bytes:
    """Return the next `size` bytes of a stream, or no bytes if the stream ends first."""
    received = b""
    while len(received) < size:
        if not (chunk := connection.recv(size - len(received))):
            return b""
        received += chunk
    return received

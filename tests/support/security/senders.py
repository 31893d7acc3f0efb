"""Sends one request to a port of a secure test cluster as a given kind of sender, and classifies the response."""

import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from enum import StrEnum
from typing import NamedTuple

import grpc
from google.rpc.status_pb2 import Status

from engine.config import split_address
from engine.rpc.faults import DETAILS_KEY, Reason, fault_from_status
from engine.rpc.tcp_transport.frames import GREETING, Metadata
from postingengine.common.read_frames import FAILED, HEARTBEAT, decode_results
from postingengine.v1.posting_service_pb2 import StreamTransfersResponse
from tests.support.security.secure_cluster import Shown

WAIT_S = 30.0
_LENGTH = struct.Struct("<I")


class Sender(StrEnum):
    """The kinds of sender. "The role" is the role that the request needs."""

    MEMBER = "member"
    WITH_ROLE = "caller with the role"
    WITHOUT_ROLE = "caller with every other role"
    OTHER_LEDGER = "caller with every role in another ledger"
    TOKEN = "token with the role"
    TOKEN_WITHOUT_ROLE = "token with every other role"
    ANONYMOUS = "no credentials"


class Decision(StrEnum):
    """How a server treated a sender."""

    SERVED = "served"
    """The request passed access control. Its handler may still have found it invalid."""
    ROLE_MISSING = Reason.ROLE_MISSING
    NOT_A_MEMBER = Reason.NOT_A_MEMBER
    TOKEN_INVALID = Reason.TOKEN_INVALID
    DECLINED = "declined"
    """A leader redirected the read to a router."""
    CLOSED = "connection closed"
    UNIMPLEMENTED = "no such method"


class Credentials(NamedTuple):
    """A sender's optional certificate, and the metadata of its gRPC calls."""

    files: Shown
    metadata: Metadata = ()


def classify_status(status: Status) -> Decision:
    fault = fault_from_status(status)
    return Decision(fault.reason) if fault is not None and fault.reason in list(Decision) else Decision.SERVED


def classify_post(message: bytes) -> Decision:
    """Classify a serialized `StreamTransfersResponse`."""
    return classify_status(StreamTransfersResponse.FromString(message).fault)


def classify_read(frame: bytes) -> Decision:
    """Classify a frame with the result of one read."""
    ((number, result),) = decode_results(frame)
    if not number & FAILED:
        return Decision.SERVED
    return classify_status(Status.FromString(result)) if result else Decision.DECLINED


def call_grpc(channel: grpc.Channel, path: str, message: bytes, metadata: Metadata) -> bytes | Decision:
    """Send one message to an RPC of any shape. Return the first response message, or the decision if there is none."""
    call = channel.stream_stream(path)(iter([message]), timeout=WAIT_S, metadata=metadata)
    try:
        return next(call, Decision.SERVED)
    except grpc.RpcError:
        if details := dict(call.trailing_metadata() or ()).get(DETAILS_KEY):
            return classify_status(Status.FromString(details))
        codes = grpc.StatusCode
        return {codes.UNAVAILABLE: Decision.CLOSED, codes.UNIMPLEMENTED: Decision.UNIMPLEMENTED}[call.code()]
    finally:
        call.cancel()


@contextmanager
def connect_tls(address: str, files: Shown) -> Iterator[ssl.SSLSocket]:
    """Open a TLS connection. The block ends silently if the server closes the connection."""
    host, port = split_address(address)
    with (
        socket.create_connection((host, port), WAIT_S) as plain,
        suppress(ssl.SSLError, ConnectionError),
        files.context.wrap_socket(plain, server_hostname=host, do_handshake_on_connect=False) as connection,
    ):
        yield connection


def exchange_frames(address: str, files: Shown, greeting: bytes, body: bytes, skip: int = 0) -> bytes | Decision:
    """Send one frame over the binary transport, and return the body of the response that follows `skip` frames."""
    with connect_tls(address, files) as connection:
        connection.sendall(greeting + _LENGTH.pack(len(body)) + body)
        _receive(connection, GREETING.size)
        while True:
            frame = _receive(connection, _LENGTH.unpack(_receive(connection, _LENGTH.size))[0])
            if skip:
                skip -= 1
            elif HEARTBEAT not in (frame, frame[1:]):  # A shared connection puts a tag before each frame of reads.
                return frame
    return Decision.CLOSED


def _receive(connection: ssl.SSLSocket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := connection.recv(size - len(data))):
            raise ConnectionResetError
        data += part
    return data

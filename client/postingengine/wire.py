"""The client's wire protocol: the names of methods and headers, and the protobuf messages that are coded by hand.

Posts, frames of reads and batches of events bypass the generated classes, because those would copy the payload.
"""

import re
import struct
from collections.abc import Iterable
from typing import Final, TypeAlias

from postingengine.v1.event_pb2 import SubscribeResponse

SERVICE: Final = "/postingengine.v1.PostingService/"
POST_TRANSFERS: Final = SERVICE + "PostTransfers"
STREAM_TRANSFERS: Final = SERVICE + "StreamTransfers"
CREATE_ACCOUNTS: Final = SERVICE + "CreateAccounts"
UPDATE_ACCOUNTS: Final = SERVICE + "UpdateAccounts"
ANNOTATE_TRANSFERS: Final = SERVICE + "AnnotateTransfers"
POST_PAYMENTS: Final = SERVICE + "PostPayments"
GET_PAYMENT: Final = SERVICE + "GetPayment"
GET_ACCOUNTS: Final = SERVICE + "GetAccounts"
GET_TRANSFERS: Final = SERVICE + "GetTransfers"
GET_TRANSFER_HISTORY: Final = SERVICE + "GetTransferHistory"
GET_CHAIN: Final = SERVICE + "GetChain"
LIST_ENTRIES: Final = SERVICE + "ListEntries"
GET_BALANCE_AT: Final = SERVICE + "GetBalanceAt"
GET_TRANSFER_BALANCES: Final = SERVICE + "GetTransferBalances"
LIST_TRANSFERS: Final = SERVICE + "ListTransfers"
LIST_ACCOUNTS: Final = SERVICE + "ListAccounts"
LIST_ACCOUNT_CHANGES: Final = SERVICE + "ListAccountChanges"
GET_TOTALS: Final = SERVICE + "GetTotals"
LIST_LEDGERS: Final = SERVICE + "ListLedgers"
MAKE_IDS: Final = SERVICE + "MakeIds"
KEEP_PLACE: Final = SERVICE + "KeepPlace"
SUBSCRIBE: Final = SERVICE + "Subscribe"
ADMIN_SERVICE: Final = "/postingengine.v1.AdminService/"
DESCRIBE_CLUSTER: Final = ADMIN_SERVICE + "DescribeCluster"
READ_DAYS: Final = ADMIN_SERVICE + "ReadDays"
CLOSE_DAY: Final = ADMIN_SERVICE + "CloseDay"
READ_BOOK_SETTINGS: Final = ADMIN_SERVICE + "ReadBookSettings"
SET_CHART: Final = ADMIN_SERVICE + "SetChart"
LOCK_PERIOD: Final = ADMIN_SERVICE + "LockPeriod"
UNLOCK_PERIOD: Final = ADMIN_SERVICE + "UnlockPeriod"
PROPOSE: Final = ADMIN_SERVICE + "Propose"
DECIDE_PROPOSAL: Final = ADMIN_SERVICE + "DecideProposal"
LIST_PROPOSALS: Final = ADMIN_SERVICE + "ListProposals"
REPORT_DAY: Final = ADMIN_SERVICE + "ReportDay"
HEALTH_CHECK: Final = "/grpc.health.v1.Health/Check"
SERVING: Final = b"\x08\x01"
"""A serialized health check response with the status SERVING."""

PROCESS_KEY: Final = "postingengine-process"
"""Key of the response header with which a router identifies its process, in health checks and posting streams.

The value is the cluster id, the number of processes behind the port and the process's id, separated by spaces.
"""
PROCESS_QUERY: Final = b"\x00"
"""A first message on the binary transport, to which a router with several processes responds with its process id.

It is not valid protobuf, so it cannot be mistaken for a batch.
"""
ROUTES_KEY: Final = "postingengine-routes"
"""Key of the response header with which a router of several groups says where each group's leader accepts posts.

The value holds the cluster id, the placement epoch, the hash seed, the hash version and one entry per group, separated
by spaces. An entry such as `1/2048-3071,4000-4095/a:7301,b:7301` holds the group, its slots and its replicas.
"""
CLAIM_ROUTES_KEY: Final = "postingengine-claim-routes"
"""Replaces `ROUTES_KEY` with `unique_ids`. A leader then accepts only the ids that hash to its own slots."""
PLACEMENT_KEYS_KEY: Final = "postingengine-placement-keys"
"""Key of the response header which says that ids with a placement key are an exception to the hash in `ROUTES_KEY`."""
TURNS_KEY: Final = "postingengine-turns"
"""Key of the response header without which the Python client of release 0.5.0 ignores the announced routes."""
NEEDS_CLAIMS: Final = "this cluster has `unique_ids`, "
"""The start of the message with which a leader of any release rejects ids that a router must claim first."""
LOOKUPS_KEY: Final = "postingengine-lookups-by-id"
"""Accompanies the routes if ids have always been unique, so that a lookup may go to the leader of its id's group."""
ACCEPTS_KEY: Final = "postingengine-stream"
ACCEPTS: Final = "timeout_ms"
"""Initial metadata with which a server announces per-batch timeouts on its streams (see posting_service.proto)."""

_PACKED_TAG: Final = b"\x12"
"""PostTransfersRequest.packed: field 2, length-delimited."""
_ATTEMPT_TAG: Final = b"\x18"
"""PostTransfersRequest.attempt: field 3, varint."""
_SHARED: Final = b"\x20\x01"
"""PostTransfersRequest.shared: field 4, true."""
STRICT_ORDER: Final = b"\x38\x01"
"""The serialized field `PostTransfersRequest.strict_order`."""
BATCH_NUMBER_TAG: Final = b"\x08"
"""StreamTransfersRequest.batch_number: field 1, varint."""
_BATCH_TAG: Final = b"\x12"
"""StreamTransfersRequest.batch: field 2, length-delimited."""
_TIMEOUT_MS_TAG: Final = b"\x18"
"""StreamTransfersRequest.timeout_ms: field 3, varint."""
_TRACEPARENT_TAG: Final = b"\x22"
"""StreamTransfersRequest.traceparent: field 4, length-delimited."""
_IN_PARTS: Final = b"\x28\x01"
"""StreamTransfersRequest.in_parts: field 5, true."""
_SINGLE_HEAD: Final = _BATCH_TAG + b"\x85\x01" + _PACKED_TAG + b"\x80\x01"
"""The start of a batch of 133 bytes, whose packed field has 128 bytes."""
_SINGLE_TAIL: Final = _ATTEMPT_TAG + b"\x01" + _TIMEOUT_MS_TAG
_RESULTS_TAG: Final = b"\x12"
"""StreamTransfersResponse.results: field 2, length-delimited."""
_LOG_INDEX: Final = rb"\x22(.\x08[\x00-\x7f]\x10[\x80-\xff]{0,9}[\x00-\x7f])"
"""An entry of `log_indexes` for a group below 128. It captures the length, a tag, the group, a tag and the index."""
_SINGLE_RESULT: Final = re.compile(rb".\x12\x18(.{24})%b(?:%b)?" % (_LOG_INDEX, _LOG_INDEX), re.DOTALL)
"""The length and contents of a response with one packed result and the log indexes of one or two groups."""
_RESULT: Final = struct.Struct("<QQHHI")
_BYTE_VARINT_MAX: Final = 0x7F

DIRECT_POST: Final = struct.Struct("<16sH")
"""The id of a transfer that a client sent directly to a leader, and that leader's group."""
DIRECT_POSTS_TAG: Final = b"\xc2\x3e"
"""The tag of an optional first field of a `PostTransfersRequest` (number 1000), which holds `DIRECT_POST` entries.

It lets a router detect that one of those ids is reused. It is not part of the public API, and other servers ignore it.
"""

SingleResult: TypeAlias = tuple[tuple[int, int, int, int, int], list[tuple[int, int]]]
"""The fields of one transfer's packed result, with the number and log index of each group that applied it."""

SHARED_TAG: Final = b"\x7a"
"""The protobuf tag of field 15, which the messages of StreamTransfers must never use."""
SHARED_HEAD_BYTES: Final = 4
_EVENTS_TAG: Final = b"\x12"
"""Protobuf tag of `SubscribeResponse.packed`. Servers serialize this field first."""
_LENGTH_BYTES_MAX: Final = 5
_BYTES: Final = tuple(bytes((byte,)) for byte in range(256))


def leader_greeting_number(group: int, placement_epoch: int) -> int:
    """Return the number that binds a connection's greeting to one of several groups and to a placement epoch."""
    return 1 << 31 | placement_epoch << 10 | group


def varint(number: int) -> bytes:
    """Encode a non-negative integer as a protobuf varint."""
    if number <= 0x7F:
        return _BYTES[number]
    if number <= 0x3FFF:
        return _BYTES[number & 0x7F | 0x80] + _BYTES[number >> 7]
    encoded_bytes = b""
    while number > 0x7F:
        encoded_bytes += _BYTES[number & 0x7F | 0x80]
        number >>= 7
    return encoded_bytes + _BYTES[number]


def _locate_first_field(data: bytes) -> tuple[int, int]:
    """Return the offset and length of a message's first field, or zeros if the length is malformed."""
    size = 0
    for byte_index, byte in enumerate(data[1 : 1 + _LENGTH_BYTES_MAX]):
        size |= (byte & 0x7F) << 7 * byte_index
        if byte < 0x80:
            return 2 + byte_index, size
    return 0, 0


def packed_request(
    packed: bytes | bytearray, attempt: int, *, is_shared: bool = False, texts: Iterable[bytes] = ()
) -> bytes:
    """Serialize a `PostTransfersRequest` for packed transfers, copying them once instead of twice as protobuf does.

    `texts` holds their serialized descriptions and text references, as in `postingengine.texts.Record`.
    """
    shared_field = _SHARED if is_shared else b""
    return b"".join((_PACKED_TAG, varint(len(packed)), packed, _ATTEMPT_TAG, varint(attempt), shared_field, *texts))


def direct_posts_field(entries: bytes) -> bytes:
    """Serialize the field that announces direct posts to a router (see `DIRECT_POSTS_TAG`)."""
    return DIRECT_POSTS_TAG + varint(len(entries)) + entries


def single_request(number: int, record: bytes | bytearray, timeout_ms: int) -> bytes:
    """Serialize the `StreamTransfersRequest` for the first attempt of one transfer without texts."""
    return b"".join((BATCH_NUMBER_TAG, varint(number), _SINGLE_HEAD, record, _SINGLE_TAIL, varint(timeout_ms)))


def numbered_request(
    number: int, request: bytes, timeout_ms: int, traceparent: str = "", *, in_parts: bool = False
) -> bytes:
    """Wrap a serialized `PostTransfersRequest` in a serialized `StreamTransfersRequest`."""
    head, tail = BATCH_NUMBER_TAG + varint(number), _TIMEOUT_MS_TAG + varint(timeout_ms)
    if traceparent:
        tail += _TRACEPARENT_TAG + varint(len(traceparent)) + traceparent.encode()
    if in_parts:
        tail += _IN_PARTS
    return b"".join((head, _BATCH_TAG, varint(len(request)), request, tail))


def decode_single_result(message: bytes, number: int) -> SingleResult | None:
    """Decode the `StreamTransfersResponse` for a one-transfer batch, or return None if it has any other shape.

    The generated classes could decode it too, but would add about a sixth to the CPU time of a single post.
    """
    head = BATCH_NUMBER_TAG + varint(number) + _RESULTS_TAG
    start = len(head)
    shape = _SINGLE_RESULT.fullmatch(message, start)
    if shape is None or message[:start] != head or message[start] != len(message) - start - 1:
        return None
    packed_result, first, second = shape.groups()
    fields, log_indexes = _RESULT.unpack(packed_result), []
    for entry in (first,) if second is None else (first, second):
        if entry[0] != len(entry) - 1:
            return None
        log_index = 0
        for byte in entry[:3:-1]:
            log_index = log_index << 7 | byte & _BYTE_VARINT_MAX
        log_indexes.append((entry[2], log_index))
    return (fields, log_indexes) if fields[2] else None


def wrap_request(frame: bytes) -> bytes:
    """Wrap a frame of reads as a field with a three-byte size, so that it can share a connection with posts."""
    size = len(frame)
    return b"%b%c%c%c%b" % (SHARED_TAG, size & 0x7F | 0x80, size >> 7 & 0x7F | 0x80, size >> 14, frame)


def read_answer(data: bytes) -> tuple[SubscribeResponse, bytes]:
    """Decode a `SubscribeResponse`, returning its packed records separately because protobuf would copy them twice.

    Raises `google.protobuf.message.DecodeError`.
    """
    response, packed = view_answer(data)
    return response, bytes(packed)


def view_answer(data: bytes) -> tuple[SubscribeResponse, bytes | memoryview]:
    """Do the work of `read_answer` without copying the packed records."""
    packed_offset, size = _locate_first_field(data) if data.startswith(_EVENTS_TAG) else (0, 0)
    if not packed_offset or (end := packed_offset + size) > len(data):
        response = SubscribeResponse.FromString(data)
        return response, response.packed
    return SubscribeResponse.FromString(data[end:]), memoryview(data)[packed_offset:end]

"""The names of methods and headers, and the protobuf fields that both the client and the servers code by hand."""

import struct
from typing import Final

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
PAYMENT_SERVICE: Final = "/postingengine.v1.PaymentService/"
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

DIRECT_POST: Final = struct.Struct("<16sH")
"""The id of a transfer that a client sent directly to a leader, and that leader's group."""
DIRECT_POSTS_TAG: Final = b"\xc2\x3e"
"""The tag of an optional first field of a `PostTransfersRequest` (number 1000), which holds `DIRECT_POST` entries.

It lets a router detect that one of those ids is reused. It is not part of the public API, and other servers ignore it.
"""

SHARED_TAG: Final = b"\x7a"
"""The protobuf tag of field 15, which the messages of StreamTransfers must never use."""
SHARED_HEAD_BYTES: Final = 4
_EVENTS_TAG: Final = b"\x12"
"""Protobuf tag of `SubscribeResponse.packed`. Servers serialize this field first."""
_LENGTH_BYTES_MAX: Final = 5


def leader_greeting_number(group: int, placement_epoch: int) -> int:
    """Return the number that binds a connection's greeting to one of several groups and to a placement epoch."""
    return 1 << 31 | placement_epoch << 10 | group


def _locate_first_field(data: bytes) -> tuple[int, int]:
    """Return the offset and length of a message's first field, or zeros if the length is malformed."""
    size = 0
    for byte_index, byte in enumerate(data[1 : 1 + _LENGTH_BYTES_MAX]):
        size |= (byte & 0x7F) << 7 * byte_index
        if byte < 0x80:
            return 2 + byte_index, size
    return 0, 0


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

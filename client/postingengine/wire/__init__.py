"""The names of methods and headers, and all protobuf encoding and decoding that the client does by hand.

The hot-path messages bypass the generated classes, because those would copy the payload.
"""

from typing import Final

from postingengine.wire.fields import varint as varint
from postingengine.wire.posts import DIRECT_POST as DIRECT_POST
from postingengine.wire.posts import DIRECT_POSTS_TAG as DIRECT_POSTS_TAG
from postingengine.wire.posts import STRICT_ORDER as STRICT_ORDER
from postingengine.wire.posts import SingleResult as SingleResult
from postingengine.wire.posts import decode_result_after as decode_result_after
from postingengine.wire.posts import decode_single_result as decode_single_result
from postingengine.wire.posts import direct_posts_field as direct_posts_field
from postingengine.wire.posts import encode_response_head as encode_response_head
from postingengine.wire.posts import numbered_request as numbered_request
from postingengine.wire.posts import packed_request as packed_request
from postingengine.wire.posts import single_request as single_request

SERVICE: Final = "/postingengine.v1.PostingService/"
POST_TRANSFERS: Final = SERVICE + "PostTransfers"
STREAM_TRANSFERS: Final = SERVICE + "StreamTransfers"
CREATE_ACCOUNTS: Final = SERVICE + "CreateAccounts"
UPDATE_ACCOUNTS: Final = SERVICE + "UpdateAccounts"
ANNOTATE_TRANSFERS: Final = SERVICE + "AnnotateTransfers"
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
"""Key of the response header which says that leaders hand back the transfers of a shared batch that must wait."""
NEEDS_CLAIMS: Final = "this cluster has `unique_ids`, "
"""The start of the message with which a leader of any release rejects ids that a router must claim first."""
LOOKUPS_KEY: Final = "postingengine-lookups-by-id"
"""Accompanies the routes if ids have always been unique, so that a lookup may go to the leader of its id's group."""
ACCEPTS_KEY: Final = "postingengine-stream"
ACCEPTS: Final = "timeout_ms"
"""Initial metadata with which a server announces per-batch timeouts on its streams (see posting_service.proto)."""


def leader_greeting_number(group: int, placement_epoch: int) -> int:
    """Return the number that binds a connection's greeting to one of several groups and to a placement epoch."""
    return 1 << 31 | placement_epoch << 10 | group

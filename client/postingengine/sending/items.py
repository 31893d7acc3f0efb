"""The kinds of batch calls: packed transfers, accounts to create and accounts to update."""

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import Message

from postingengine.common import wire
from postingengine.common.faults import invalid
from postingengine.common.rows import BATCH_TRANSFERS_MAX, RECORD_BYTES
from postingengine.messages import account_answers, post_answers
from postingengine.results import PackedIds
from postingengine.sending.bulk import AttemptResults
from postingengine.sending.endpoints import Endpoint
from postingengine.sending.routes import RecentPosts
from postingengine.sending.stream import REQUEST_BYTES_MAX
from postingengine.transfers import chain_of
from postingengine.v1 import account_pb2
from postingengine.v1 import posting_service_pb2 as api
from postingengine.wire import STRICT_ORDER, packed_request

PARTIAL_RECORD_REASON: Final = "BATCH_LENGTH_ODD"


class AccountRpc(NamedTuple):
    """An account RPC: its path, message types and the request field that holds the items."""

    path: str
    field: str
    request: Callable[..., Message]
    response: type[api.CreateAccountsResponse | api.UpdateAccountsResponse]


CREATE_ACCOUNTS_RPC: Final = AccountRpc(
    wire.CREATE_ACCOUNTS, "accounts", api.CreateAccountsRequest, api.CreateAccountsResponse
)
UPDATE_ACCOUNTS_RPC: Final = AccountRpc(
    wire.UPDATE_ACCOUNTS, "updates", api.UpdateAccountsRequest, api.UpdateAccountsResponse
)


class PackedTransfers:
    """A batch of 128-byte records. Raises `InvalidItem` if it is empty, too long or ends in a partial record."""

    def __init__(
        self,
        packed: bytes | bytearray,
        texts: Collection[bytes] = (),
        recent_posts: RecentPosts | None = None,
        *,
        strict_order: bool = False,
    ) -> None:
        count, remainder = divmod(len(packed), RECORD_BYTES)
        if remainder:
            raise invalid(
                f"a packed batch of {len(packed)} bytes is not a multiple of {RECORD_BYTES}"
                ": send only complete records",
                reason=PARTIAL_RECORD_REASON,
            )
        _require_count(count, "transfers")
        self._packed, self._texts, self._recent_posts = packed, texts, recent_posts
        self._options = STRICT_ORDER if strict_order else b""
        self.ids: Sequence[bytes] = PackedIds(packed, RECORD_BYTES)
        self.is_small_post = len(packed) < REQUEST_BYTES_MAX

    async def send(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> AttemptResults:
        """Post the transfers at these indexes of the batch, over the fastest available connection if the batch is
        small.
        """
        packed_transfers = self._packed
        if len(items) != len(self.ids):
            packed_transfers = b"".join(
                packed_transfers[item * RECORD_BYTES : (item + 1) * RECORD_BYTES] for item in items
            )
        request = packed_request(packed_transfers, attempt, texts=self._texts) + self._options
        if self._recent_posts is not None:
            request = self._recent_posts.announce(packed_transfers) + request
        return post_answers(await endpoint.post(request, timeout_s))

    def chain_of(self, item: int) -> range:
        """Return the indexes of all transfers that are linked into one chain with the transfer at index `item`."""
        return chain_of(self._packed, item)


class AccountItems:
    """A batch of accounts to create or of account updates."""

    def __init__(self, items: Sequence[account_pb2.Account | account_pb2.AccountUpdate], method: AccountRpc) -> None:
        _require_count(len(items), method.field)
        self._items, self._method = items, method
        self.ids: Sequence[bytes] = [item.id for item in items]
        self.is_small_post = False

    async def send(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> AttemptResults:
        """Send the accounts or updates with these indexes."""
        path, field, request_type, response_type = self._method
        selected_items = [self._items[item] for item in items]
        request = request_type(**{field: selected_items}, attempt=attempt).SerializeToString()
        response = response_type.FromString(await endpoint.call(path, request, timeout_s))
        return account_answers(selected_items, response.results, response.log_indexes)

    def chain_of(self, item: int) -> range:
        """Return a range that holds only the index `item`, because account requests are never linked into atomic
        chains.
        """
        return range(item, item + 1)


def _require_count(items: int, noun: str) -> None:
    if not 1 <= items <= BATCH_TRANSFERS_MAX:
        reason = "BATCH_TOO_LARGE" if items else "BATCH_EMPTY"
        raise invalid(f"a batch must have 1 to {BATCH_TRANSFERS_MAX} {noun}, not {items}", reason=reason)

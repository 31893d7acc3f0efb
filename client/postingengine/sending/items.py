"""What is asked item by item: packed transfers, accounts to create, accounts to update."""

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

from google.protobuf.message import Message

from postingengine import wire
from postingengine.faults import invalid
from postingengine.messages import account_answers, post_answers
from postingengine.results import PackedIds
from postingengine.sending.bulk import Answers
from postingengine.sending.endpoints import Endpoint
from postingengine.transfers import BATCH_TRANSFERS_MAX, RECORD_BYTES, chain_of
from postingengine.v1 import account_pb2
from postingengine.v1 import posting_service_pb2 as api

ODD: Final = "BATCH_LENGTH_ODD"


class Method(NamedTuple):
    """A call about accounts, and the field of its request that has the items."""

    path: str
    field: str
    request: Callable[..., Message]
    response: type[api.CreateAccountsResponse | api.UpdateAccountsResponse]


CREATE: Final = Method(wire.CREATE_ACCOUNTS, "accounts", api.CreateAccountsRequest, api.CreateAccountsResponse)
UPDATE: Final = Method(wire.UPDATE_ACCOUNTS, "updates", api.UpdateAccountsRequest, api.UpdateAccountsResponse)


class PackedTransfers:
    """A batch of n x 128 bytes; raises `InvalidItem` if it is empty, too long, or not whole records."""

    def __init__(self, packed: bytes | bytearray, texts: Collection[bytes] = ()) -> None:
        count, rest = divmod(len(packed), RECORD_BYTES)
        if rest:
            raise invalid(f"a packed batch of {len(packed)} bytes is not a multiple of {RECORD_BYTES}", reason=ODD)
        _require_count(count, "transfers")
        self._packed, self._texts = packed, texts
        self.ids: Sequence[bytes] = PackedIds(packed, RECORD_BYTES)

    async def ask(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> Answers:
        """Post these; small batches go by the quickest way that there is."""
        packed = self._packed
        if len(items) != len(self.ids):
            packed = b"".join(packed[item * RECORD_BYTES : (item + 1) * RECORD_BYTES] for item in items)
        request = wire.packed_request(packed, attempt, texts=self._texts)
        return post_answers(await endpoint.post(request, timeout_s))

    def chain_of(self, item: int) -> range:
        """Return the legs of the item's chain."""
        return chain_of(self._packed, item)


class AccountItems:
    """Accounts to create, or updates of accounts."""

    def __init__(self, items: Sequence[account_pb2.Account | account_pb2.AccountUpdate], method: Method) -> None:
        _require_count(len(items), method.field)
        self._items, self._method = items, method
        self.ids: Sequence[bytes] = [item.id for item in items]

    async def ask(self, endpoint: Endpoint, items: Sequence[int], attempt: int, timeout_s: float) -> Answers:
        """Ask for these."""
        path, field, asked, answered = self._method
        these = [self._items[item] for item in items]
        request = asked(**{field: these}, attempt=attempt).SerializeToString()
        response = answered.FromString(await endpoint.call(path, request, timeout_s))
        return account_answers(these, response.results, response.log_indexes)

    def chain_of(self, item: int) -> range:
        """Each item stands alone."""
        return range(item, item + 1)


def _require_count(items: int, noun: str) -> None:
    if not 1 <= items <= BATCH_TRANSFERS_MAX:
        reason = "BATCH_TOO_LARGE" if items else "BATCH_EMPTY"
        raise invalid(f"a batch has 1 to {BATCH_TRANSFERS_MAX} {noun}, not {items}", reason=reason)

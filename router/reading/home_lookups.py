"""Serves lookups of transfers that name an account from that account's home group alone.

The home's response is enough if the home has decided and posted every requested transfer of that account, because no
other group can contradict it. Any other lookup then goes to all groups, so a wrong account costs only time.
"""

import asyncio
from collections.abc import Callable, Container

from engine.rpc.faults import Fault, Reason, invalid
from engine.rpc.message_codec import ID_BYTES
from engine.rpc.reads.home_records import is_final_at_home
from engine.rpc.reads.queue import Read, ReadResult
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, GetTransfersResponse
from router.reading.read_batches import BatchRouter, GroupRequest
from router.reading.transfer_batches import BATCHED_IDS_MAX


class HomeLookups:
    """Routes one batch of GetTransfers requests. Use it only on the event loop."""

    def __init__(
        self, router: BatchRouter, search_all: Callable[[list[Read], list[GetTransfersRequest]], None]
    ) -> None:
        """`search_all` serves reads from all groups."""
        self._router, self._search_all = router, search_all
        self._unserved: dict[Read, GetTransfersRequest] = {}

    def start(self, reads: list[Read], queries: list[GetTransfersRequest], split_accounts: Container[bytes]) -> None:
        """Send each read to its account's home, or to all groups if it names no account or a split account."""
        requests = list[tuple[bytes, GroupRequest]]()
        for read, query in zip(reads, queries, strict=True):
            if len(account := query.account) not in (0, ID_BYTES):
                message = f"account must be {ID_BYTES} bytes, or omitted; got {len(account)} bytes"
                read.finish(invalid(Reason.ID_LENGTH_INVALID, message, field="account"))
            elif account and account not in split_accounts and len(query.ids) <= BATCHED_IDS_MAX:
                requests.append((account, (read, read.request, query)))
            else:
                self._unserved[read] = query
        self._flush_unserved()
        self._router.send_to_homes("GetTransfers", requests, self._finish)

    def _finish(self, read: Read, query: GetTransfersRequest, result: ReadResult) -> None:
        if not isinstance(result, Fault) and all(
            is_final_at_home(item.stored, query.account)
            for item in GetTransfersResponse.FromString(result).transfers[:]
        ):
            read.finish(result)
            return
        if not self._unserved:
            asyncio.get_running_loop().call_soon(self._flush_unserved)
        self._unserved[read] = query

    def _flush_unserved(self) -> None:
        unserved, self._unserved = self._unserved, {}
        self._search_all(list(unserved), list(unserved.values()))

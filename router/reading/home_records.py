"""Decides which transfers on the page of an account that is not split need no record from their coordinators.

The account's home group prepares every commit, release, adjustment and reversal on the account before the coordinator
decides it, and a page waits for those prepares. The home group therefore knows each posted transfer as of the page's
snapshot, with two exceptions. A reservation expires without a prepare. Only a coordinator has a complete index of
reversed amounts, so they are added up from the page if it shows all later transfers.
"""

from collections import Counter
from typing import Final

from engine.core.outcomes import Outcome
from engine.formatting import NS_PER_S
from postingengine.amounts import uint128, unsigned
from postingengine.v1 import transfer_pb2
from postingengine.v1.finding_pb2 import ListTransfersRequest, ListTransfersResponse
from postingengine.v1.transfer_pb2 import StoredTransfer
from router.reading.fan_out import has_passed

_POSTED: Final = int(Outcome.POSTED)
_ENDED_BY_CALLER: Final = (transfer_pb2.RESERVATION_STATE_COMMITTED, transfer_pb2.RESERVATION_STATE_RELEASED)


def is_known_at_home(listed: StoredTransfer, query: ListTransfersRequest, snapshot_ns: int) -> bool:
    """Return whether the coordinator could add nothing to a listed transfer, apart from its reversed amount.

    `snapshot_ns` is 0 if the page covers a past time range, and has therefore not waited for recent prepares. A list of
    open reservations has the times at which the home group learned of them, instead of their booking times.
    """
    if query.open_holds or listed.outcome != _POSTED or not listed.HasField("moved"):
        return False
    if listed.transfer.kind != transfer_pb2.TRANSFER_KIND_RESERVE or listed.reservation_state in _ENDED_BY_CALLER:
        return True
    if not snapshot_ns or listed.reservation_state != transfer_pb2.RESERVATION_STATE_OPEN:
        return False
    timeout_ns = listed.transfer.timeout_s * NS_PER_S
    expiry_ns = listed.adjusted_deadline or (timeout_ns and listed.timestamp + timeout_ns)
    return not expiry_ns or (expiry_ns > snapshot_ns and not has_passed(expiry_ns))


def add_reversed_amounts(query: ListTransfersRequest, page: ListTransfersResponse) -> None:
    """Fill in the missing reversed amounts, if the page has every reversal of its transfers."""
    is_filtered = query.kinds or query.codes or query.side or query.open_holds or query.to_time
    if is_filtered or unsigned(query.amount_min) or query.HasField("amount_max"):
        return
    if query.page_token if query.newest_first else page.next_page_token:
        return
    totals, originals = Counter[bytes](), list[StoredTransfer]()
    for listed in page.transfers[:]:
        if not listed.HasField("reversed"):
            originals.append(listed)
        elif listed.transfer.kind == transfer_pb2.TRANSFER_KIND_REVERSE:
            totals[listed.transfer.followed] += unsigned(listed.moved)
    for listed in originals:
        listed.reversed.CopyFrom(uint128(totals[listed.transfer.id]))

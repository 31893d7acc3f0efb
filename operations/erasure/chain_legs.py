"""Finds the legs that repeat a customer's texts without touching the customer's accounts.

A payment copies its description and metadata to every leg. For example, a buyer pays from a voucher and a wallet, and
only the wallet's leg touches the buyer. A later refund of the voucher's part may repeat those texts.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple

from engine.core.conditions import CONDITION_FLAGS
from engine.messages.payment_legs import is_payment
from operations.common.connection import Server, read_pages
from postingengine.v1.event_pb2 import EventKind
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.history_pb2 import GetTransferHistoryRequest
from postingengine.v1.posting_service_pb2 import GetChainRequest
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer, TransferKind

CALLS_IN_FLIGHT: Final = 8
HISTORY_EVENTS_MAX: Final = 1000
"""The number of events at which GetTransferHistory stops."""
_DEPENDENT_KINDS: Final = (
    TransferKind.TRANSFER_KIND_COMMIT,
    TransferKind.TRANSFER_KIND_RELEASE,
    TransferKind.TRANSFER_KIND_REVERSE,
    TransferKind.TRANSFER_KIND_ADJUST,
)

type Chain = Sequence[StoredTransfer]
type _Texts = tuple[str, frozenset[tuple[str, str]]]
_NO_TEXTS: Final[_Texts] = "", frozenset()


class OtherLegs(NamedTuple):
    """The ids of the legs that belong to a customer's payments, but not to the customer."""

    copies: list[bytes]
    """The legs that repeat the customer's texts, in the same chain or in a later commit, release or refund."""
    kept: list[bytes]
    """The legs that carry the customer's money, and have texts of their own."""


def find_other_legs(server: Server, leg_ids: Iterable[bytes], accounts: Set[bytes]) -> OtherLegs:
    """Search the chains of a customer's legs. Raises `EngineStopped`."""
    copies, kept_ids, texts = list[StoredTransfer](), list[bytes](), set[_Texts]()
    for chain in _read_chains(server, leg_ids):
        chain_copies, kept_legs = divide_other_legs(chain, accounts)
        copies += chain_copies
        kept_ids += (leg.transfer.id for leg in kept_legs)
        texts.update(_extract_texts(leg.transfer) for leg in chain_copies)
    copies += _find_later_copies(server, copies, texts, lambda transfer: _touches(transfer, accounts))
    copy_ids = dict.fromkeys(leg.transfer.id for leg in copies)
    return OtherLegs(list(copy_ids), [id for id in kept_ids if id not in copy_ids])


def find_payment_copies(server: Server, chain: Chain) -> list[bytes]:
    """Return the ids of the transfers that repeat the texts of a chain's first leg. Raises `EngineStopped`."""
    texts = {_extract_texts(chain[0].transfer)} - {_NO_TEXTS}
    legs = [leg for leg in chain if _extract_texts(leg.transfer) in texts]
    return [leg.transfer.id for leg in (*legs[1:], *_find_later_copies(server, legs, texts, lambda _: False))]


def _find_later_copies(
    server: Server, legs: Chain, texts: Set[_Texts], is_excluded: Callable[[Transfer], bool]
) -> list[StoredTransfer]:
    """Return the legs with one of `texts` in the chains that follow `legs`, directly or through other such chains."""
    seen_ids, copies = {leg.transfer.id for leg in legs}, list[StoredTransfer]()
    while legs:
        with ThreadPoolExecutor(CALLS_IN_FLIGHT) as pool:
            histories = pool.map(partial(_list_dependents, server), legs, buffersize=CALLS_IN_FLIGHT)
            later_ids = dict.fromkeys(id for ids in histories for id in ids if id not in seen_ids)
        legs = [leg for chain in _read_chains(server, later_ids) for leg in chain if leg.transfer.id not in seen_ids]
        seen_ids.update(later_ids, (leg.transfer.id for leg in legs))
        legs = [leg for leg in legs if not is_excluded(leg.transfer)]
        copies += (leg for leg in legs if _extract_texts(leg.transfer) in texts)
    return copies


def _list_dependents(server: Server, leg: StoredTransfer) -> list[bytes]:
    events = server.call(server.posting.GetTransferHistory, GetTransferHistoryRequest(id=leg.transfer.id)).events
    if len(events) < HISTORY_EVENTS_MAX:
        return [event.transfer_id for event in events if event.kind != EventKind.EVENT_KIND_EXPIRE]
    # The history may be incomplete. A dependent transfer names the accounts of its original.
    request = ListTransfersRequest(account=leg.transfer.debit_account, kinds=_DEPENDENT_KINDS, with_refusals=True)
    transfers = (
        stored.transfer
        for page in read_pages(server, server.posting.ListTransfers, request)
        for stored in page.transfers
    )
    return [transfer.id for transfer in transfers if transfer.followed == leg.transfer.id]


def _read_chains(server: Server, leg_ids: Iterable[bytes]) -> Iterator[Chain]:
    """Yield the legs of each chain that has one of these ids, once."""
    seen_ids = set[bytes]()

    def read(id: bytes) -> Chain:
        return server.call(server.posting.GetChain, GetChainRequest(id=id)).legs

    with ThreadPoolExecutor(CALLS_IN_FLIGHT) as pool:
        for legs in pool.map(read, (id for id in leg_ids if id not in seen_ids), buffersize=CALLS_IN_FLIGHT):
            if not seen_ids.issuperset(ids := [leg.transfer.id for leg in legs]):
                seen_ids.update(ids)
                yield legs


def divide_other_legs(chain: Chain, accounts: Set[bytes]) -> tuple[list[StoredTransfer], list[StoredTransfer]]:
    """Return the legs that repeat the texts of one of the customer's legs, and those that have texts of their own.

    Neither list has a leg that touches `accounts`. If the customer's leg of a payment is already redacted, all other
    legs count as its copies. The second list has only legs that carry the customer's money. Such a leg follows a leg
    that the customer pays, or belongs to a chain that pays nobody else. A reversal counts as its original does, because
    it names the same accounts.
    """
    is_partly_redacted = any(leg.redacted and _touches(leg.transfer, accounts) for leg in chain)
    first_ids = (leg.transfer.id for leg in chain if sum(leg.transfer.flags) & CONDITION_FLAGS != CONDITION_FLAGS)
    are_all_copies = is_partly_redacted and is_payment(next(first_ids, chain[0].transfer.id), chain)
    own_texts, payees = set[object](), defaultdict[bytes, set[bytes]](set)
    for transfer in (leg.transfer for leg in chain):
        payees[transfer.debit_account].add(transfer.credit_account)
        if _touches(transfer, accounts):
            own_texts.add(_extract_texts(transfer))
    final_payees, reached, pending = set[bytes]().union(*payees.values()) - payees.keys(), set(accounts), list(accounts)
    while pending:
        pending += (new_accounts := payees.get(pending.pop(), set()) - reached)
        reached |= new_accounts
    is_only_payee = bool(final_payees) and final_payees <= accounts
    copies, others = list[StoredTransfer](), list[StoredTransfer]()
    for leg in chain:
        transfer = leg.transfer
        if (texts := _extract_texts(transfer)) == _NO_TEXTS or _touches(transfer, accounts):
            continue
        if are_all_copies or texts in own_texts:
            copies.append(leg)
        elif is_only_payee or transfer.debit_account in reached:
            others.append(leg)
    return copies, others


def _touches(transfer: Transfer, accounts: Set[bytes]) -> bool:
    return transfer.debit_account in accounts or transfer.credit_account in accounts


def _extract_texts(transfer: Transfer) -> _Texts:
    return transfer.description, frozenset(transfer.metadata.items())

"""Finds the legs that pass a customer's money on without touching the customer's accounts.

A payment copies its description and metadata to every leg. For example, a buyer pays two merchants through an escrow
account, and only the first of the three legs touches the buyer. A payroll through a clearing account is different,
because its other legs pay other people, so one payee's erasure leaves them alone.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from operations.common.connection import Server
from postingengine.v1.posting_service_pb2 import GetChainRequest
from postingengine.v1.transfer_pb2 import StoredTransfer, Transfer

CALLS_IN_FLIGHT: Final = 8


def read_chains(server: Server, leg_ids: Iterable[bytes]) -> Iterator[Sequence[StoredTransfer]]:
    """Yield the legs of each chain that has one of these ids, once. Raises `EngineStopped`."""
    seen_ids = set[bytes]()

    def read(id: bytes) -> Sequence[StoredTransfer]:
        return server.call(server.posting.GetChain, GetChainRequest(id=id)).legs

    with ThreadPoolExecutor(CALLS_IN_FLIGHT) as pool:
        for legs in pool.map(read, (id for id in leg_ids if id not in seen_ids), buffersize=CALLS_IN_FLIGHT):
            if not seen_ids.issuperset(ids := [leg.transfer.id for leg in legs]):
                seen_ids.update(ids)
                yield legs


def divide_other_legs(
    chain: Sequence[StoredTransfer], accounts: Set[bytes]
) -> tuple[list[StoredTransfer], list[StoredTransfer]]:
    """Return the legs that repeat the texts of one of the customer's legs, and those that have texts of their own.

    Both lists have only legs that do not touch `accounts`, but carry the customer's money. Such a leg follows a leg
    that the customer pays, or belongs to a chain that pays nobody else. A reversal counts as its original does, because
    it names the same accounts.
    """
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
        has_texts, carries_money = transfer.description or transfer.metadata, transfer.debit_account in reached
        if has_texts and (carries_money or is_only_payee) and not _touches(transfer, accounts):
            (copies if _extract_texts(transfer) in own_texts else others).append(leg)
    return copies, others


def _touches(transfer: Transfer, accounts: Set[bytes]) -> bool:
    return transfer.debit_account in accounts or transfer.credit_account in accounts


def _extract_texts(transfer: Transfer) -> tuple[str, frozenset[tuple[str, str]]]:
    return transfer.description, frozenset(transfer.metadata.items())

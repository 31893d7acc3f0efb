"""Removes the data of other ledgers from the responses to a caller whose role covers only some ledgers.

Each filter changes a response in place. Pages of accounts and transfers need none, because replicas leave other
ledgers out of a search before they divide it into pages (`visible_ledgers`).

State hashes are removed, because a caller could use them to test guesses about the transfers of other ledgers.
"""

from collections.abc import Callable, Collection

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer
from google.protobuf.message import Message

from postingengine.v1.admin_service_pb2 import AuditResponse, ListOpenResponse
from postingengine.v1.history_pb2 import GetTransferHistoryResponse
from postingengine.v1.posting_service_pb2 import GetTransfersResponse
from postingengine.v1.totals_pb2 import GetTotalsResponse


def filter_totals(totals: GetTotalsResponse, ledgers: Collection[int]) -> None:
    """Keep the totals and accounts of `ledgers`."""
    retain(totals.ledgers, lambda total: total.ledger.ledger in ledgers)
    retain(totals.accounts, lambda account: account.ledger in ledgers)
    retain(totals.statements, lambda statements: statements.ledger.ledger in ledgers)
    for lines in (totals.codes, totals.levels, totals.metadata_values):
        retain(lines, lambda line: line.total.ledger.ledger in ledgers)


def filter_duplicates(response: GetTransfersResponse, ledgers: Collection[int]) -> None:
    """Keep only a reused id's transfers in `ledgers`. If no transfer matches, keep the first transfer."""
    for result in response.transfers:
        retain(result.duplicates, lambda stored: stored.transfer.ledger in ledgers)
        if result.duplicates and result.stored.transfer.ledger not in ledgers:
            result.stored.CopyFrom(result.duplicates.pop(0))


def filter_history(history: GetTransferHistoryResponse, ledgers: Collection[int]) -> None:
    """Keep the steps of `ledgers`. A refused transfer of any ledger can name this transfer as its original."""
    retain(history.events, lambda event: event.ledger in ledgers)
    for event in history.events:
        event.ClearField("block_hash")


def filter_audit(audit: AuditResponse, ledgers: Collection[int]) -> None:
    """Keep the balances of `ledgers`, and the reused ids whose transfers are both in `ledgers`."""
    for group in audit.groups:
        retain(group.trial_balances, lambda balance: balance.ledger in ledgers)
        retain(group.transit_balances, lambda balance: balance.ledger in ledgers)
        retain(group.reused_ids, lambda pair: all(side.transfer.ledger in ledgers for side in (pair.own, pair.other)))
        group.ClearField("state_hash")


def filter_open_page(page: ListOpenResponse, ledgers: Collection[int]) -> None:
    """Keep the reservations of `ledgers`, and the transactions whose legs are all in `ledgers`."""
    retain(page.reservations, lambda reservation: reservation.ledger in ledgers)
    retain(page.chains, lambda transaction: all(leg.ledger in ledgers for leg in transaction.legs))


def retain[M: Message](items: RepeatedCompositeFieldContainer[M], is_visible: Callable[[M], bool]) -> None:
    """Delete the items of a repeated field that are not visible."""
    for index in reversed(range(len(items))):
        if not is_visible(items[index]):
            del items[index]

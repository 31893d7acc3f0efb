"""Finds the transactions that earlier Beancount imports posted, by following transfers from account to account.

No list of imported transactions is stored. An imported transfer identifies itself, because its reference is a hash of
its transaction and its id is derived from that hash.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import batched
from typing import Final, NamedTuple

from apps.beancount.connection import call_engine
from apps.beancount.plan import PlannedTransfer, derive_child_id
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.transfer_display import explain_unknown_reversed_amount
from operations.common.values import id_text
from postingengine.common import wire
from postingengine.common.amounts import unsigned
from postingengine.sending.balancer import Endpoints
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import (
    GetTransfersRequest,
    GetTransfersResponse,
    ListEntriesRequest,
    ListEntriesResponse,
)
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferFlag, TransferKind

CONCURRENT_READS_MAX: Final = 16
IDS_PER_READ_MAX: Final = 1000
ENTRIES_PER_PAGE: Final = 8190


class ImportedLeg(NamedTuple):
    """A transfer that an earlier import posted."""

    id: bytes
    debit: bytes
    credit: bytes
    ledger: int
    remaining: int
    """The amount that was moved and not reversed, in minor units. It is 0 if the transfer was refused."""
    effective_at_ns: int
    linked: bool
    """Whether another leg of the same transaction follows."""
    description: str
    late: bool
    """Whether the transfer was allowed to post into a closed business day."""


ImportedLegs = tuple[ImportedLeg, ...]


class ReachableImports(NamedTuple):
    """The accounts and previously imported Beancount transactions that are found by following transfers from some
    starting accounts.
    """

    accounts: set[bytes]
    live: dict[bytes, ImportedLegs]
    """The transactions that are not fully reversed, by reference."""


class PreviousImports:
    """Looks up previously imported transactions and caches the results."""

    def __init__(self, endpoints: Endpoints, shared: Collection[bytes]) -> None:
        """Create an empty cache of previously imported transactions.

        Searches do not follow transfers through the `shared` accounts, because unrelated Beancount ledgers all use
        them.
        """
        self._endpoints = endpoints
        self._permits = asyncio.Semaphore(CONCURRENT_READS_MAX)
        self._shared = frozenset(shared)
        self._legs_by_reference: dict[bytes, ImportedLegs] = {}
        self._references: dict[bytes, set[bytes]] = {}

    async def find_spent_references(self, references: Collection[bytes]) -> set[bytes]:
        """Return the references of transactions that were refused or reversed.

        Posting their ids again would only replay the old outcome.
        """
        await self._look_up(references)
        return {
            reference
            for reference in references
            if self._legs_by_reference[reference]
            and not any(leg.remaining for leg in self._legs_by_reference[reference])
        }

    def align_with_posted(
        self, parent: bytes, chain: Sequence[PlannedTransfer], *, late: bool
    ) -> tuple[PlannedTransfer, ...]:
        """Return the planned transfers, copying the description and the `late` flag from each one that is already
        posted.

        The engine would refuse the same id with different values. `late` applies only to transfers that are not posted
        yet. `parent` is the hash from which the transfers' ids are derived, and its transfers must already be in this
        cache.
        """
        posted_legs = {leg.id: leg for leg in self._legs_by_reference[parent]}
        return tuple(
            planned_transfer._replace(
                description=posted_legs[planned_transfer.id].description, late=posted_legs[planned_transfer.id].late
            )
            if planned_transfer.id in posted_legs
            else planned_transfer._replace(late=late)
            for planned_transfer in chain
        )

    async def explore(self, accounts: Iterable[bytes]) -> ReachableImports:
        """Find all imported transactions of these accounts and of every account that is connected to them."""
        reached_accounts, live_transactions = set[bytes](), dict[bytes, ImportedLegs]()
        frontier = set(accounts) - self._shared
        while frontier:
            reached_accounts |= frontier
            references = set[bytes]().union(
                *await asyncio.gather(*(self._get_references(account_id) for account_id in frontier))
            )
            await self._look_up(references)
            live_transactions |= {
                reference: self._legs_by_reference[reference]
                for reference in references
                if any(leg.remaining for leg in self._legs_by_reference[reference])
            }
            legs = [leg for reference in references for leg in self._legs_by_reference[reference]]
            frontier = (
                {account for leg in legs for account in (leg.debit, leg.credit)} - reached_accounts - self._shared
            )
        return ReachableImports(reached_accounts, live_transactions)

    async def _get_references(self, account: bytes) -> set[bytes]:
        """Return the references of the transfers on an account, reading them only once."""
        if account not in self._references:
            self._references[account] = await self._read_references(account)
        return self._references[account]

    async def _read_references(self, account: bytes) -> set[bytes]:
        request = ListEntriesRequest(account=account, page_size=ENTRIES_PER_PAGE)
        references: set[bytes] = set()
        while True:
            async with self._permits:
                page = await call_engine(self._endpoints, wire.LIST_ENTRIES, request, ListEntriesResponse)
            references |= {entry.reference for entry in page.entries if entry.kind == TransferKind.TRANSFER_KIND_POST}
            if not page.next_page_token:
                return references - {b""}
            request.page_token = page.next_page_token

    async def _look_up(self, references: Collection[bytes]) -> None:
        """Read and cache the transfers of each Beancount transaction, given its reference.

        A transaction that was never imported has none.
        """
        legs: dict[bytes, list[ImportedLeg]] = {
            reference: [] for reference in references if reference not in self._legs_by_reference
        }
        pending_references, first_index, count = list(legs), 0, 1
        while pending_references:
            ids = {
                reference: [
                    derive_child_id(reference, leg_index) for leg_index in range(first_index, first_index + count)
                ]
                for reference in pending_references
            }
            legs_by_id = await self._read_transfers([leg_id for members in ids.values() for leg_id in members])
            for reference, members in ids.items():
                legs[reference] += [legs_by_id[leg_id] for leg_id in members if leg_id in legs_by_id]
            pending_references = [
                reference
                for reference in pending_references
                if len(legs[reference]) == first_index + count and legs[reference][-1].linked
            ]
            first_index, count = first_index + count, 2 * count
        self._legs_by_reference |= {reference: tuple(members) for reference, members in legs.items()}

    async def _read_transfers(self, ids: list[bytes]) -> dict[bytes, ImportedLeg]:
        """Read the transfers with these ids, omitting those that do not exist."""
        batches = batched(ids, IDS_PER_READ_MAX, strict=False)
        results = await asyncio.gather(*map(self._read_transfer_batch, batches))
        return {leg.id: leg for batch in results for leg in batch}

    async def _read_transfer_batch(self, ids: Sequence[bytes]) -> list[ImportedLeg]:
        request = GetTransfersRequest(ids=ids)
        async with self._permits:
            response = await call_engine(
                self._endpoints, wire.GET_TRANSFERS, request, GetTransfersResponse, lambda reply: reply.transfers
            )
        return [to_imported_leg(result.stored) for result in response.transfers if result.HasField("stored")]


def to_imported_leg(stored: StoredTransfer) -> ImportedLeg:
    """Convert a stored transfer to an `ImportedLeg`. Raise `EngineStopped` if its reversed amount is not available."""
    transfer = stored.transfer
    # A cross-group transfer in progress has no outcome yet. Its import may have been interrupted.
    moved_amount = stored.moved if stored.outcome == Outcome.OUTCOME_POSTED else transfer.amount
    is_refused = stored.outcome not in (Outcome.OUTCOME_POSTED, Outcome.OUTCOME_UNSPECIFIED)
    if unavailable_reason := explain_unknown_reversed_amount(stored):
        message = f"the reversed amount of transfer {id_text(transfer.id)} is {unavailable_reason}"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{message}: start the import again after that group has recovered")
    remaining_amount = 0 if is_refused else unsigned(moved_amount) - unsigned(stored.reversed)
    return ImportedLeg(
        transfer.id,
        transfer.debit_account,
        transfer.credit_account,
        transfer.ledger,
        remaining_amount,
        transfer.effective_at,
        TransferFlag.TRANSFER_FLAG_LINKED in transfer.flags,
        transfer.description,
        TransferFlag.TRANSFER_FLAG_LATE in transfer.flags,
    )


def build_reversal_chain(
    reference: bytes, legs: ImportedLegs, parent: bytes, commodities: Mapping[int, str]
) -> tuple[PlannedTransfer, ...]:
    """Build the linked transfers that reverse the unreversed part of an imported transaction, at its original business
    date.

    The ids are derived from `parent`.
    """
    unreversed_legs = [leg for leg in legs if leg.remaining]
    return tuple(
        PlannedTransfer(
            id=derive_child_id(parent, leg_index),
            debit=leg.debit,
            credit=leg.credit,
            commodity=commodities[leg.ledger],
            amount=leg.remaining,
            effective_at_ns=leg.effective_at_ns,
            reference=reference,
            linked=leg_index + 1 < len(unreversed_legs),
            reverses=leg.id,
        )
        for leg_index, leg in enumerate(unreversed_legs)
    )

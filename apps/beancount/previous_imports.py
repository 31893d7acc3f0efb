"""What earlier imports left in the cluster: each transaction that is in the books, found from account to account.

An import keeps no notes of its own. Its transfers prove themselves: their reference is the digest of their transaction,
and their ids are derived from it, which nothing else does.
"""

import asyncio
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

import grpc

from apps.beancount.catalogue import ask
from apps.beancount.plan import PlannedTransfer, part_digest
from apps.common.transfer_display import reversed_not_told
from apps.common.values import id_text
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.amounts import unsigned
from postingengine.v1.outcome_pb2 import Outcome
from postingengine.v1.posting_service_pb2 import GetTransfersRequest, ListEntriesRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub
from postingengine.v1.transfer_pb2 import StoredTransfer, TransferFlag, TransferKind

READS_AT_ONCE_MAX: Final = 16
IDS_PER_READ_MAX: Final = 1000
ENTRIES_PER_PAGE: Final = 8190


class Leg(NamedTuple):
    """A transfer of an earlier import."""

    id: bytes
    debit: bytes
    credit: bytes
    ledger: int
    left: int
    """Minor units that it moved and nobody moved back; 0 if it was refused."""
    effective_at_ns: int
    linked: bool
    """Another one of the same transaction follows."""
    description: str
    late: bool
    """It was to be posted even where its business day was closed."""


Legs = tuple[Leg, ...]


class Explored(NamedTuple):
    """What is connected to some accounts."""

    accounts: set[bytes]
    live: dict[bytes, Legs]
    """By reference: transactions that move something still."""


class Earlier:
    """Looks up what was imported; remembers what it has seen."""

    def __init__(self, channel: grpc.aio.Channel, shared: Collection[bytes]) -> None:
        """shared: accounts that connect nothing, since ledgers that have nothing else in common all use them."""
        self._stub = PostingServiceStub(channel)
        self._permits = asyncio.Semaphore(READS_AT_ONCE_MAX)
        self._shared = frozenset(shared)
        self._known: dict[bytes, Legs] = {}
        self._references: dict[bytes, set[bytes]] = {}

    async def spent(self, references: Collection[bytes]) -> set[bytes]:
        """Return those that were refused or reversed: their ids would only give the old outcome again."""
        await self._look_up(references)
        return {one for one in references if self._known[one] and not any(leg.left for leg in self._known[one])}

    def as_posted(self, parent: bytes, chain: Sequence[PlannedTransfer], *, late: bool) -> tuple[PlannedTransfer, ...]:
        """Return a transaction, once it was looked up, with the descriptions and flags that it has in the books: with
        others the same ids would be refused.

        parent: of its ids; late: of what is not in the books.
        """
        posted = {leg.id: leg for leg in self._known[parent]}
        return tuple(
            one._replace(description=posted[one.id].description, late=posted[one.id].late)
            if one.id in posted
            else one._replace(late=late)
            for one in chain
        )

    async def explore(self, accounts: Iterable[bytes]) -> Explored:
        """See every imported transaction of these accounts, and of all accounts that these have to do with."""
        reached, live = set[bytes](), dict[bytes, Legs]()
        new = set(accounts) - self._shared
        while new:
            reached |= new
            references = set[bytes]().union(*await asyncio.gather(*(self._references_of(one) for one in new)))
            await self._look_up(references)
            live |= {one: self._known[one] for one in references if any(leg.left for leg in self._known[one])}
            legs = [leg for one in references for leg in self._known[one]]
            new = {account for leg in legs for account in (leg.debit, leg.credit)} - reached - self._shared
        return Explored(reached, live)

    async def _references_of(self, account: bytes) -> set[bytes]:
        """Return the references of the transfers on an account."""
        if account not in self._references:
            self._references[account] = await self._read_references(account)
        return self._references[account]

    async def _read_references(self, account: bytes) -> set[bytes]:
        request = ListEntriesRequest(account=account, page_size=ENTRIES_PER_PAGE)
        references: set[bytes] = set()
        while True:
            async with self._permits:
                page = await ask(self._stub.ListEntries, request)
            references |= {one.reference for one in page.entries if one.kind == TransferKind.TRANSFER_KIND_POST}
            if not page.next_page_token:
                return references - {b""}
            request.page_token = page.next_page_token

    async def _look_up(self, references: Collection[bytes]) -> None:
        """Read the legs of transactions: of one that nobody imported there are none."""
        legs: dict[bytes, list[Leg]] = {one: [] for one in references if one not in self._known}
        asked, first, count = list(legs), 0, 1
        while asked:
            ids = {one: [part_digest(one, number) for number in range(first, first + count)] for one in asked}
            found = await self._transfers([each for own in ids.values() for each in own])
            for one, own in ids.items():
                legs[one] += [found[each] for each in own if each in found]
            asked = [one for one in asked if len(legs[one]) == first + count and legs[one][-1].linked]
            first, count = first + count, 2 * count
        self._known |= {one: tuple(own) for one, own in legs.items()}

    async def _transfers(self, ids: list[bytes]) -> dict[bytes, Leg]:
        """Read those transfers that there are."""
        parts = [ids[first : first + IDS_PER_READ_MAX] for first in range(0, len(ids), IDS_PER_READ_MAX)]
        found = await asyncio.gather(*map(self._transfers_of, parts))
        return {leg.id: leg for part in found for leg in part}

    async def _transfers_of(self, ids: list[bytes]) -> list[Leg]:
        async with self._permits:
            answer = await ask(self._stub.GetTransfers, GetTransfersRequest(ids=ids), lambda found: found.transfers)
        return [leg_of(one.stored) for one in answer.transfers if one.HasField("stored")]


def leg_of(stored: StoredTransfer) -> Leg:
    """Return a transfer as imports compare it; raises `EngineStopped` where what was reversed of it is not known."""
    asked = stored.transfer
    # One that is on its way between groups has no outcome yet: whoever imported it may have been interrupted.
    moved = stored.moved if stored.outcome == Outcome.OUTCOME_POSTED else asked.amount
    refused = stored.outcome not in (Outcome.OUTCOME_POSTED, Outcome.OUTCOME_UNSPECIFIED)
    if not_told := reversed_not_told(stored):
        words = f"how much of transfer {id_text(asked.id)} was reversed is {not_told}"
        raise EngineStopped(ExitCode.UNREACHABLE, f"{words}: start the import again once it does")
    left = 0 if refused else unsigned(moved) - unsigned(stored.reversed)
    return Leg(
        asked.id,
        asked.debit_account,
        asked.credit_account,
        asked.ledger,
        left,
        asked.effective_at,
        TransferFlag.TRANSFER_FLAG_LINKED in asked.flags,
        asked.description,
        TransferFlag.TRANSFER_FLAG_LATE in asked.flags,
    )


def reversal(
    reference: bytes, legs: Legs, parent: bytes, commodities: Mapping[int, str]
) -> tuple[PlannedTransfer, ...]:
    """Return the chain that moves back what is left of a transaction, at its own business date; parent: of its ids."""
    moving = [leg for leg in legs if leg.left]
    return tuple(
        PlannedTransfer(
            id=part_digest(parent, number),
            debit=leg.debit,
            credit=leg.credit,
            commodity=commodities[leg.ledger],
            amount=leg.left,
            effective_at_ns=leg.effective_at_ns,
            reference=reference,
            linked=number + 1 < len(moving),
            reverses=leg.id,
        )
        for number, leg in enumerate(moving)
    )

"""What an import changes: compares the plan with what earlier imports left in the cluster."""

from collections.abc import Mapping, Sequence
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple

import grpc

from apps.beancount.catalogue import Catalogue, ask, connected
from apps.beancount.decompose import ROUNDING, TRADING, AccountKey
from apps.beancount.plan import Plan, PlannedTransfer, digest_of, make_plan, planned_account
from apps.beancount.previous_imports import Earlier, Legs, reversal
from apps.beancount.source import Source
from engine.core.bounds import BATCH_TRANSFERS_MAX
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.posting_service_pb2 import GetAccountsRequest
from postingengine.v1.posting_service_pb2_grpc import PostingServiceStub

CHOICES: Final = (
    "say --book NAME if these are other books, --gone reverse if they are the same ones edited, --gone keep if each "
    "file has a part of them"
)


class Gone(Enum):
    """What to do about transactions of earlier imports that the file no longer has."""

    REVERSE = "reverse"
    KEEP = "keep"


class Book(NamedTuple):
    """Which books an import is about."""

    name: str = ""
    gone: Gone | None = None
    """None: reverse them if the file is recognisably the one imported before."""
    late: bool = False
    """Post also into business days that are closed."""


class Changes(NamedTuple):
    """What an import is about to do."""

    plan: Plan
    new: int
    """Transactions that are not in the cluster yet."""
    reversals: tuple[tuple[PlannedTransfer, ...], ...]
    kept: tuple[Legs, ...]
    """What is not in the file and stays nevertheless."""
    apart: int
    """Transactions that once came from the same path, to accounts with which the file has nothing to do any more. They
    may be other books, and stay."""
    starts: tuple[bytes, ...]
    """Accounts to note in the catalogue."""


class Comparison:
    """Compares a file with the cluster."""

    def __init__(self, channel: grpc.aio.Channel, path: Path, book: Book, ledgers: Mapping[str, int]) -> None:
        """ledgers: the cluster's, their numbers by code."""
        self._channel, self._path, self._book, self._ledgers = channel, path, book, ledgers
        self.catalogue = Catalogue(channel, book.name, path, min(ledgers.values()))

    async def changes(self, source: Source, scales: Mapping[str, int], plan: Plan) -> Changes:
        """Return what is to do; raises `EngineStopped` where the file seems to be of other books.

        plan: as if nothing had been imported before.
        """
        exchanges = {AccountKey(one, code) for one in (TRADING, ROUNDING) for code in self._ledgers}
        shared = {planned_account(key, self._book.name).id for key in exchanges}
        earlier = Earlier(self._channel, shared)
        spent = set[bytes]()
        while more := await earlier.spent({chain[0].reference for chain in plan.chains} - spent):
            spent |= more
            plan = make_plan(source, scales, self._book.name, spent)
        late = self._book.late
        plan = plan._replace(chains=tuple(earlier.as_posted(one[0].reference, one, late=late) for one in plan.chains))
        opened = (AccountKey(one.account, code) for one in source.opened for code in self._ledgers)
        seeds = {one.id for one in plan.accounts} | {planned_account(key, self._book.name).id for key in opened}
        near = await earlier.explore(await self._existing(sorted(seeds)))
        noted = await earlier.explore(await self.catalogue.starts())
        wanted = {chain[0].reference for chain in plan.chains}
        live = near.live | (noted.live if self._book.gone == Gone.REVERSE else {})
        gone = {reference: legs for reference, legs in live.items() if reference not in wanted}
        if gone and self._book.gone is None:
            await self._require_same(live, gone)
        used = ({account for one in chain for account in (one.debit, one.credit)} - shared for chain in plan.chains)
        reversing = {} if self._book.gone == Gone.KEEP else gone
        return Changes(
            plan,
            new=len(wanted - live.keys()),
            reversals=await self._reversals(earlier, reversing),
            kept=tuple(legs for reference, legs in gone.items() if reference not in reversing),
            apart=len(noted.live.keys() - live.keys() - wanted),
            starts=tuple(min(accounts) for accounts in connected(used) if not accounts & noted.accounts),
        )

    async def _require_same(self, live: Mapping[bytes, Legs], gone: Mapping[bytes, Legs]) -> None:
        """Raise `EngineStopped` if the file may be of other books than what was imported before: it comes from another
        place, and lacks how these begin, or most of them."""
        from_here, from_several = await self.catalogue.origins()
        first_ns = min(legs[0].effective_at_ns for legs in live.values())
        begins = any(legs[0].effective_at_ns == first_ns for one, legs in live.items() if one not in gone)
        if from_several or not (from_here or (begins and 2 * len(gone) <= len(live))):
            words = f"{self._path} lacks {len(gone)} of the {len(live)} transactions that were imported to its accounts"
            raise EngineStopped(ExitCode.USAGE, f"{words}: {CHOICES}")

    async def _reversals(self, earlier: Earlier, gone: Mapping[bytes, Legs]) -> tuple[tuple[PlannedTransfer, ...], ...]:
        """Plan the reversal of transactions, under ids that were not refused before."""
        commodities = {number: code for code, number in self._ledgers.items()}
        parents = {reference: digest_of("reversal", reference.hex(), 0) for reference in gone}
        attempt = 0
        while refused := await earlier.spent(set(parents.values())):
            attempt += 1
            later = (reference for reference, parent in parents.items() if parent in refused)
            parents |= {reference: digest_of("reversal", reference.hex(), attempt) for reference in later}
        chains = ((parents[one], reversal(one, legs, parents[one], commodities)) for one, legs in gone.items())
        return tuple(earlier.as_posted(parent, one, late=self._book.late) for parent, one in chains)

    async def _existing(self, accounts: Sequence[bytes]) -> set[bytes]:
        """Return those accounts that are there."""
        stub, existing = PostingServiceStub(self._channel), set[bytes]()
        for first in range(0, len(accounts), BATCH_TRANSFERS_MAX):
            request = GetAccountsRequest(ids=accounts[first : first + BATCH_TRANSFERS_MAX])
            answer = await ask(stub.GetAccounts, request, lambda found: found.accounts)
            existing |= {one.state.account.id for one in answer.accounts if one.HasField("state")}
        return existing

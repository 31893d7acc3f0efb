"""The asyncio client: one object, one event loop, any number of tasks."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Final

import grpc

from postingengine.accounts import (
    LIMITED_SIDES,
    Account,
    AccountState,
    AccountUpdate,
    Balance,
    Ledger,
    Left,
    left_after,
)
from postingengine.amounts import AMOUNT_ALL, Amount, LedgerName
from postingengine.certificates import Pem, Shown, chosen
from postingengine.faults import Fault, NotFound, Told, each
from postingengine.finding import AsyncFinding
from postingengine.following import AsyncFollowing
from postingengine.ids import NO_ID, Id, IdBytes, as_id
from postingengine.messages import account_message, update_message
from postingengine.posting import Posting
from postingengine.reading import PAGE_ENTRIES, Consistency, Freshness, Reads
from postingengine.results import BatchResults, Result, results_of_chain
from postingengine.sending import forking
from postingengine.sending.batch import Batch, Waiter
from postingengine.sending.bulk import Items, Settling
from postingengine.sending.coalescer import CALLS_IN_FLIGHT_MAX, QUEUE_TRANSFERS_MAX, Coalescer
from postingengine.sending.endpoints import Endpoints, addresses_of
from postingengine.sending.items import CREATE, UPDATE, AccountItems, PackedTransfers
from postingengine.shared import items_of
from postingengine.statements import Basis, Entry, Listed, PostedBalance, StoredTransfer
from postingengine.subscriptions import Subscription
from postingengine.texts import Reference, texts_of
from postingengine.tracing import Tracer, Traces
from postingengine.transfers import Kind, Time, Transfer, follower, pack_transfer
from postingengine.v1.posting_service_pb2 import PostTransfersResponse

# What is to be said, or done, once an id was looked up.


def not_found(what: str, id: Id) -> NotFound:
    """Return the fault of an id under which nothing is stored."""
    words = f"there is no {what} {as_id(id).hex()}"
    told = Told(grpc.StatusCode.NOT_FOUND, words, f"{what.upper()}_NOT_FOUND", "no")
    return NotFound(told, outcome_unknown=False)


def original_of(stored: StoredTransfer, debit: Id | None, credit: Id | None, ledger: int | None) -> Transfer:
    """Return what is to be reversed: of several transfers under one id the one that the caller's words fit."""
    all_of_id = [stored.transfer, *(one.transfer for one in stored.duplicates)]
    wanted = [
        one
        for one in all_of_id
        if (debit is None or as_id(debit, "debit") == one.debit)
        and (credit is None or as_id(credit, "credit") == one.credit)
        and (ledger is None or ledger == one.ledger)
    ]
    if len(wanted) == 1 or not stored.duplicates:
        return stored.transfer if not wanted else wanted[0]
    accounts = [(IdBytes(as_id(one.debit)), IdBytes(as_id(one.credit))) for one in all_of_id]
    each = " and ".join(f"from {debits!s} to {credits!s}" for debits, credits in accounts)
    words = f"this id was used for {len(all_of_id)} transfers, {each}: name both accounts of the one to reverse"
    raise Fault(Told(grpc.StatusCode.FAILED_PRECONDITION, words, "ID_USED_TWICE", "no"), outcome_unknown=False)


TIMEOUT_S: Final = 10.0
"""How long a call may take where its caller does not say."""


class AsyncClient(Posting, AsyncFollowing, AsyncFinding):
    """Posts transfers and reads what became of them; belongs to the event loop that first uses it.

    Outcomes are values, refusals too; only faults are raised. Concurrent posts go together in packed calls. Whatever
    fails on the way is asked again, with the same ids, until `timeout_s` has passed; then the fault says whether the
    outcome is unknown.
    """

    def __init__(
        self,
        addresses: str | Sequence[str],
        *,
        ca: Pem | None = None,
        cert: Pem | None = None,
        key: Pem | None = None,
        credentials: grpc.ChannelCredentials | Shown | None = None,
        timeout_s: float = TIMEOUT_S,
        calls_in_flight_max: int = CALLS_IN_FLIGHT_MAX,
        queue_transfers_max: int = QUEUE_TRANSFERS_MAX,
        tracer: Tracer | None = None,
    ) -> None:
        """`addresses`: "host:port" of one router or node or more, asked in turn when one fails.

        `ca`, `cert`, `key`: for TLS, the authority to trust, this service's certificate and its key, in PEM, as paths
        or bytes; or `credentials`, gRPC's own. At most `calls_in_flight_max` batches of single posts are under way at a
        time; beyond `queue_transfers_max` unanswered posts, `post` waits. With an OpenTelemetry `tracer`, what is asked
        within a sampled span belongs to its trace.
        """
        self._traces = None if tracer is None else Traces(tracer)
        self._addresses, self._timeout_s = addresses_of(addresses), timeout_s
        self._shown = chosen(credentials, ca, cert, key)
        self._calls_max, self._queue_max = calls_in_flight_max, queue_transfers_max
        self._running: _Running | None = None

    async def __aenter__(self) -> "AsyncClient":
        """Bind to this event loop."""
        self._run()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Close."""
        await self.close()

    async def close(self) -> None:
        """Wait for what was submitted, at the latest until its deadline, and disconnect."""
        if self._running is not None:
            await self._running.coalescer.close()
            for kept in tuple(self._running.kept):  # the next instance need not wait then
                await kept.__aexit__(None, None, None)
            while self._running.batches:
                await asyncio.wait(self._running.batches)
            await self._running.endpoints.close()

    async def _post_lone(self, record: bytes, deadline_s: float) -> Result:
        running = self._run()
        if running.coalescer.is_full:
            await running.coalescer.room(deadline_s)
        answer: asyncio.Future[Result] = running.loop.create_future()
        running.coalescer.submit(record, answer, deadline_s)
        return await answer

    async def reverse(
        self,
        transfer: Id,
        debit: Id | None = None,
        credit: Id | None = None,
        amount: Amount = AMOUNT_ALL,
        *,
        ledger: LedgerName | None = None,
        id: Id | None = None,
        code: int = 0,
        reference: Reference = NO_ID,
        description: str = "",
        timeout_s: float | None = None,
    ) -> Result:
        """Move money of an earlier transfer back: an amount of it, or all that is left.

        The accounts, in the order of the original, and the ledger are looked up where they are left out. Raises `Fault`
        if two transfers have this id and it is not clear which one is meant.
        """
        deadline_s = self._deadline_s(timeout_s)
        if debit is None or credit is None or ledger is None:
            (stored,) = await self._run().reads.transfers([transfer], Consistency.LINEARIZABLE, deadline_s)
            if stored is None:
                raise not_found("transfer", transfer)
            ledger = None if ledger is None else await self._number(ledger, timeout_s)
            original = original_of(stored, debit, credit, ledger)
            debit = original.debit if debit is None else debit
            credit = original.credit if credit is None else credit
            ledger = original.ledger if ledger is None else ledger
        reversal = follower(Kind.REVERSE, transfer, debit, credit, amount, ledger, id, code, reference, description)
        return await self.post_transfer(reversal, timeout_s=deadline_s - self._run().loop.time())

    async def _post_records(self, records: Sequence[bytes], deadline_s: float) -> list[Result]:
        running = self._run()
        await running.coalescer.room(deadline_s)
        answers: list[asyncio.Future[Result]] = [running.loop.create_future() for _ in records]
        running.coalescer.submit_chain(records, answers, deadline_s)
        return results_of_chain(await asyncio.gather(*answers, return_exceptions=True))

    async def post_batch(
        self, batch: bytes | bytearray | Iterable[Transfer], *, timeout_s: float | None = None
    ) -> BatchResults:
        """Post a batch of your own in one call: up to 8190 transfers, or their records of 128 bytes.

        One `Result` or `Fault` per transfer, in order. Raises only if the batch as a whole was never answered.
        """
        deadline_s = self._deadline_s(timeout_s)
        if not isinstance(batch, bytes | bytearray):
            records = each(pack_transfer, *await self._measured(batch, deadline_s))
            return await self._settle(PackedTransfers(b"".join(records), texts_of(records)), deadline_s)
        return await self._settle(PackedTransfers(batch, texts_of([batch])), deadline_s)

    async def create_accounts(self, accounts: Iterable[Account], *, timeout_s: float | None = None) -> BatchResults:
        """Create up to 8190 accounts; one `Result` or `Fault` per account, in order."""
        until_s = self._deadline_s(timeout_s)
        asked = each(account_message, *await self._measured(accounts, until_s))
        return await self._settle(AccountItems(asked, CREATE), until_s)

    async def create_account(self, account: Account, *, timeout_s: float | None = None) -> Result:
        """Create one account."""
        return (await self.create_accounts([account], timeout_s=timeout_s)).results()[0]

    async def update_accounts(
        self, updates: Iterable[AccountUpdate], *, timeout_s: float | None = None
    ) -> BatchResults:
        """Change limits, freeze, thaw or close up to 8190 accounts; one `Result` or `Fault` per update, in order."""
        until_s = self._deadline_s(timeout_s)
        asked = each(update_message, *await self._measured(updates, until_s))
        return await self._settle(AccountItems(asked, UPDATE), until_s)

    async def update_account(self, update: AccountUpdate, *, timeout_s: float | None = None) -> Result:
        """Change one account's limit, freeze, thaw or close it."""
        return (await self.update_accounts([update], timeout_s=timeout_s)).results()[0]

    async def accounts(
        self,
        ids: Iterable[Id],
        *,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> list[AccountState | None]:
        """Read up to 8190 accounts, in the order of the ids; None where there is no such account."""
        return await self._run().reads.accounts(ids, consistency, self._deadline_s(timeout_s))

    async def account(
        self, id: Id, *, consistency: Freshness = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> AccountState:
        """Read one account; raises `NotFound`."""
        (found,) = await self.accounts([id], consistency=consistency, timeout_s=timeout_s)
        if found is None:
            raise not_found("account", id)
        return found

    async def balances(
        self,
        ids: Iterable[Id],
        *,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> list[Balance | None]:
        """Read what up to 8190 accounts hold, in the order of the ids; None where there is no such account."""
        found = await self.accounts(ids, consistency=consistency, timeout_s=timeout_s)
        return [one and one.balance for one in found]

    async def balance(
        self, id: Id, *, consistency: Freshness = Consistency.LINEARIZABLE, timeout_s: float | None = None
    ) -> Balance:
        """Read what one account holds; raises `NotFound`."""
        return (await self.account(id, consistency=consistency, timeout_s=timeout_s)).balance

    async def what_is_left(
        self, refused: Result, debit: Id, credit: Id, *, timeout_s: float | None = None
    ) -> Left | None:
        """Read what the limit over time leaves now that refused a transfer between these accounts, and when more is
        free; None after any other outcome, or if that limit was taken off since."""
        side = LIMITED_SIDES.get(refused.outcome)
        if side is None:
            return None
        account = await self.account(debit if side == "debit" else credit, timeout_s=timeout_s)
        return left_after(refused.outcome, account)

    async def balance_at(
        self,
        account: Id,
        time: Time,
        *,
        basis: Basis = Basis.BOOKED,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> PostedBalance:
        """Read what was posted to an account up to and including a time."""
        return await self._run().reads.balance_at(account, time, basis, consistency, self._deadline_s(timeout_s))

    async def statement_pages(
        self,
        account: Id,
        *,
        basis: Basis = Basis.BOOKED,
        from_time: Time = 0,
        to_time: Time = 0,
        page_entries: int = PAGE_ENTRIES,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> AsyncIterator[list[Entry]]:
        """As `statement`, page by page, as they are fetched."""
        pages = self._run().reads.statement_pages(
            account, basis, from_time, to_time, page_entries, consistency, lambda: self._deadline_s(timeout_s)
        )
        async for page in pages:
            yield page

    statement = items_of(
        statement_pages,
        "statement",
        """Iterate over an account's entries from a time (0: the beginning) until before another (0: the end).

        Pages are fetched as needed, each with the whole `timeout_s`.
        """,
    )

    async def transfers(
        self,
        ids: Iterable[Id],
        *,
        consistency: Freshness = Consistency.LINEARIZABLE,
        timeout_s: float | None = None,
    ) -> Listed[StoredTransfer | None]:
        """Read up to 8190 transfers with their outcomes, in the order of the ids; None where there is none."""
        return await self._run().reads.transfers(ids, consistency, self._deadline_s(timeout_s))

    async def ledgers(self, *, timeout_s: float | None = None) -> Mapping[int, Ledger]:
        """Read the ledgers, by number."""
        return await self._run().reads.ledgers(self._deadline_s(timeout_s))

    async def minor(self, amount: Amount, ledger: LedgerName) -> int:
        """Return an amount in minor units of a ledger; raises `InvalidItem`, a ValueError too, if it is not exact."""
        return (await self._measure(amount, ledger, self._deadline_s(None)))[0]

    async def _measure(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        return await self._run().reads.measured(amount, ledger, deadline_s)

    @property
    def seen_log_indexes(self) -> Mapping[int, int]:
        """By group: the log index by which everything acknowledged to this client is applied."""
        return {} if self._running is None else dict(self._running.coalescer.log_indexes)

    async def let_go(self) -> None:
        """Close the connections, and make none before `go_on`; what is under way is asked again then."""
        if self._running is not None:
            await self._running.endpoints.let_go()

    def go_on(self) -> None:
        """Connect again as needed."""
        if self._running is not None:
            self._running.endpoints.go_on()

    async def submit_later(self, records: Sequence[bytes], answers: Sequence[Waiter], timeout_s: float) -> None:
        """Submit packed records, one chain, as soon as there is room; the answers go to the waiters. Raises `Fault`."""
        deadline_s = self._deadline_s(timeout_s)
        await self._run().coalescer.room(deadline_s)
        self._run().coalescer.submit_chain(records, answers, deadline_s)

    def submit_now(self, records: Sequence[bytes], answers: Sequence[Waiter], timeout_s: float) -> bool:
        """The same at once; False if there is no room."""
        coalescer = self._run().coalescer
        if coalescer.is_full:
            return False
        coalescer.submit_chain(records, answers, self._deadline_s(timeout_s))
        return True

    @property
    def posts_nothing(self) -> bool:
        """Whether no single post and no chain is under way."""
        return self._running is None or self._running.coalescer.is_empty

    def saw(self, log_indexes: Mapping[int, int]) -> None:
        """Remember, by group, at which log indexes outcomes were applied that came by another way."""
        self._run().coalescer.saw(log_indexes.items())

    def take_over(
        self,
        records: Sequence[bytes],
        answers: Sequence[Waiter],
        timeout_s: float,
        address: str,
        answer: PostTransfersResponse | Told,
    ) -> None:
        """Go on with records, one chain, that were sent to a server by another way: see `Coalescer.take_over`."""
        running, batch, deadline_s = self._run(), Batch(), self._deadline_s(timeout_s)
        for record, waiter in zip(records, answers, strict=True):
            batch.add(record, waiter, deadline_s)
        running.coalescer.take_over(batch, address, answer)

    async def _settle(self, items: Items, deadline_s: float) -> BatchResults:
        running = self._run()
        settling = Settling(running.endpoints, items, deadline_s)
        settled: asyncio.Future[None] = running.loop.create_future()
        running.batches.add(settled)
        try:
            return await settling.answers()
        finally:
            running.batches.discard(settled)
            settled.set_result(None)
            running.coalescer.saw(settling.log_indexes.items())

    def _deadline_s(self, timeout_s: float | None) -> float:
        return self._run().loop.time() + (self._timeout_s if timeout_s is None else timeout_s)

    def _run(self) -> "_Running":
        running = self._running
        if running is None:
            forking.require_grpc()
            endpoints = Endpoints(self._addresses, self._shown, self._traces)
            coalescer = Coalescer(
                endpoints,
                calls_in_flight_max=self._calls_max,
                queue_transfers_max=self._queue_max,
                traces=self._traces,
            )
            self._running = running = _Running(endpoints, coalescer)
        elif running.loop is not asyncio.get_running_loop():
            raise RuntimeError(
                "this AsyncClient belongs to the event loop that first used it: make one in each loop, or use Client,"
                " which serves any thread"
            )
        return running


class _Running:
    """What lives on the event loop."""

    __slots__ = ("batches", "coalescer", "endpoints", "kept", "loop", "reads")

    def __init__(self, endpoints: Endpoints, coalescer: Coalescer) -> None:
        self.loop = asyncio.get_running_loop()
        self.endpoints, self.coalescer = endpoints, coalescer
        self.reads = Reads(endpoints, lambda: coalescer.log_indexes)
        self.kept: set[Subscription] = set()
        self.batches: set[asyncio.Future[None]] = set()
        """One for each that its caller sent whole, and that is not settled yet."""

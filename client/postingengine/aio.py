"""The asyncio client: one object, one event loop, any number of tasks."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Final, Unpack

import grpc

from postingengine import wire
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
from postingengine.events import Event, EventBatch
from postingengine.faults import Fault, NotFound, Told, each, invalid, wrong_type
from postingengine.finding import AccountSearch, Search, TransferPage, accounts_request, transfers_request
from postingengine.following import Begin, Following, Wanted
from postingengine.history import TransferHistory, history_of
from postingengine.ids import NO_ID, Id, IdBytes, as_id
from postingengine.messages import (
    account_message,
    entry_of,
    posted_balance,
    read_point,
    stored_transfer,
    update_message,
)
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
from postingengine.texts import Reference, texts_of
from postingengine.tracing import Tracer, Traces
from postingengine.transfers import Kind, Time, Transfer, follower, pack_transfer, time_ns
from postingengine.v1 import posting_service_pb2 as api
from postingengine.v1.finding_pb2 import ListAccountsResponse, ListTransfersResponse
from postingengine.v1.history_pb2 import GetTransferHistoryRequest, GetTransferHistoryResponse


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
TIMEOUT_S_MAX: Final = 1e6
"""For who gives infinity, which locks and timers do not take."""


def limit_of(timeout_s: float) -> float:
    """Return how long a call may take. Raises `InvalidItem` for what is no number: a timer set by NaN would upset
    those of all other calls."""
    try:
        if timeout_s <= TIMEOUT_S_MAX:
            return timeout_s
        if timeout_s > TIMEOUT_S_MAX:
            return TIMEOUT_S_MAX
    except TypeError:
        raise wrong_type(f"timeout_s is {timeout_s!r}; it must be a number of seconds", "timeout_s") from None
    raise invalid(f"timeout_s is {timeout_s!r}; it must be a number of seconds", "timeout_s")


class AsyncClient(Posting):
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
        self._addresses, self._timeout_s = addresses_of(addresses), limit_of(timeout_s)
        self._shown = chosen(credentials, ca, cert, key)
        self._calls_max, self._queue_max = calls_in_flight_max, queue_transfers_max
        self._running: _Running | None = None

    async def __aenter__(self) -> "AsyncClient":
        """Bind to this event loop."""
        self._run()
        return self

    async def __aexit__(self, *_: object) -> None:
        """Close."""
        await self.close()

    async def close(self) -> None:
        """Wait for what was submitted, at the latest until its deadline, and disconnect."""
        if self._running is not None:
            await self._running.coalescer.close()
            await self._running.following.close()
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
            (stored,) = await self.transfers([transfer], timeout_s=timeout_s)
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

        One `Result` or `Fault` per transfer, in order. Raises if the batch as a whole was never answered, and
        `InvalidItem`, before any is sent, for a transfer that no record can hold, such as a tenth of a cent.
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
        return await self._accounts(ids, consistency, self._deadline_s(timeout_s))

    async def _accounts(self, ids: Iterable[Id], freshness: Freshness, deadline_s: float) -> list[AccountState | None]:
        reads, wanted = self._run().reads, [as_id(one, "account") for one in ids]
        request = api.GetAccountsRequest(ids=wanted, consistency=reads.consistency(freshness))
        response = await reads.ask(wire.GET_ACCOUNTS, request, api.GetAccountsResponse, deadline_s)
        return await reads.states(response.accounts, deadline_s)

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
        deadline_s = self._deadline_s(timeout_s)
        response = await self._run().reads.posted_at(account, time, basis, consistency, deadline_s)
        # The answer does not name the ledger; the account does, at any time, but where a replica is behind.
        (now,) = await self._accounts([account], Consistency.STALE, deadline_s)
        if now is None:
            (now,) = await self._accounts([account], {response.read_at.group: response.read_at.log_index}, deadline_s)
        return posted_balance(response, 0 if now is None else now.balance.scale)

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
        reads, deadline_of = self._run().reads, partial(self._deadline_s, timeout_s)
        request = api.ListEntriesRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            from_time=time_ns(from_time, "from_time", is_of_old=True),
            to_time=time_ns(to_time, "to_time", is_of_old=True),
            page_size=page_entries,
            consistency=reads.consistency(consistency),
        )
        async for page in reads.pages(wire.LIST_ENTRIES, request, api.ListEntriesResponse, deadline_of):
            scales = await reads.scales({entry.ledger for entry in page.entries}, deadline_of())
            if page.entries:
                yield [entry_of(entry, scales[entry.ledger]) for entry in page.entries]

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
        reads = self._run().reads
        request = api.GetTransfersRequest(ids=[as_id(one) for one in ids], consistency=reads.consistency(consistency))
        response = await reads.ask(wire.GET_TRANSFERS, request, api.GetTransfersResponse, self._deadline_s(timeout_s))
        found = (
            stored_transfer(one.stored, one.duplicates) if one.WhichOneof("answer") == "stored" else None
            for one in response.transfers
        )
        return Listed(found, tuple(map(read_point, response.read_at)))

    async def transfer_pages(
        self, *, timeout_s: float | None = None, **search: Unpack[Search]
    ) -> AsyncGenerator[TransferPage, None]:
        """As `find_transfers`, page by page, each with how far the list was; some may be empty."""
        reads, deadline_of = self._run().reads, partial(self._deadline_s, timeout_s)
        request = transfers_request(search, await self._number(search.get("ledger", 0), timeout_s))
        request.consistency.CopyFrom(reads.consistency(search.get("consistency", Consistency.LINEARIZABLE)))
        async for page in reads.pages(wire.LIST_TRANSFERS, request, ListTransfersResponse, deadline_of):
            yield TransferPage(map(stored_transfer, page.transfers), tuple(map(read_point, page.read_at)))

    find_transfers = items_of(
        transfer_pages,
        "find_transfers",
        """Iterate over the transfers of an `account`, or those with a `reference`, as they stand, in order of booking.

        `search` narrows that down: `ledger`; `side`, of the account; `kinds`; `codes`; booked from `from_time` on and
        before `to_time`; `amount_min` to `amount_max`, minor units; `open_holds`, only open reservations of the
        account. `refusals` adds what was refused, `newest_first` turns the order around, and `consistency` says how
        fresh it is. Pages of `page_transfers` are fetched as needed, each with the whole `timeout_s`.
        """,
    )

    async def account_pages(
        self, *, timeout_s: float | None = None, **search: Unpack[AccountSearch]
    ) -> AsyncGenerator[list[AccountState], None]:
        """As `find_accounts`, page by page; some may be empty."""
        reads, deadline_of = self._run().reads, partial(self._deadline_s, timeout_s)
        request = accounts_request(search, await self._number(search.get("ledger", 0), timeout_s))
        request.consistency.CopyFrom(reads.consistency(search.get("consistency", Consistency.LINEARIZABLE)))
        async for page in reads.pages(wire.LIST_ACCOUNTS, request, ListAccountsResponse, deadline_of):
            found = await reads.states(page.accounts, deadline_of())
            # A group of a version without names passes over the one that is sought.
            yield [one for one in found if one is not None and (one.name or not request.name)]

    find_accounts = items_of(
        account_pages,
        "find_accounts",
        """Iterate over accounts by `ledger`, `codes`, `reference` or `name`, as they stand, with what they hold.

        `with_kept` adds what programs made for themselves, and `consistency` says how fresh it is. Pages of
        `page_accounts` are fetched as needed.
        """,
    )

    def hold_pages(
        self, account: Id, *, timeout_s: float | None = None, consistency: Freshness = Consistency.LINEARIZABLE
    ) -> AsyncGenerator[TransferPage, None]:
        """As `holds`, page by page; some may be empty."""
        return self.transfer_pages(timeout_s=timeout_s, account=account, open_holds=True, consistency=consistency)

    holds = items_of(hold_pages, "holds", """Iterate over an account's open reservations, oldest first.""")

    async def history(
        self, transfer: Id, *, timeout_s: float | None = None, consistency: Freshness = Consistency.LINEARIZABLE
    ) -> TransferHistory:
        """Tell the life of a transfer: what each group did, who asked, what followed it. Raises `NotFound`."""
        reads = self._run().reads
        request = GetTransferHistoryRequest(
            id=as_id(transfer), consistency=reads.consistency(consistency), with_repeats=True
        )
        found = await reads.ask(
            wire.GET_TRANSFER_HISTORY, request, GetTransferHistoryResponse, self._deadline_s(timeout_s)
        )
        return history_of(found)

    async def ids_near(self, account: Id, count: int = 1, *, timeout_s: float | None = None) -> list[IdBytes]:
        """Make up to 1000 ids for new accounts that pay this one, or each other, all day: they will live in its group
        for ever, where transfers cost a third. Accounts that exist do not move."""
        request = api.MakeIdsRequest(near=as_id(account, "account"), count=count)
        answer = await self._run().reads.ask(wire.MAKE_IDS, request, api.MakeIdsResponse, self._deadline_s(timeout_s))
        return [IdBytes(one) for one in answer.ids]

    async def events(self, begin: Begin = None, **wanted: Unpack[Wanted]) -> AsyncGenerator[Event, None]:
        """Iterate over what happens, without end: from now on, from a time, or from behind an event's `cursor`.

        Each transfer once, between groups too; the events of a group in its order, and a transfer before all that
        follows it. `wanted`: `groups`, `ledgers`, `accounts`, `kinds`, `codes`, `refusals`, `balances`. Goes on by
        itself wherever a server fails. Raises `Fault` if none answers at the beginning, or what is asked for cannot be.

        With a `subscription`, `begin` counts for its first instance alone. One instance at a time is told events, the
        others wait; an event is worked on once the next one is asked for. With `wait_s`, whoever waits so long for a
        server's answer, or for another instance to end, gets a `Fault`; where nothing happens, it waits on.
        """
        async with aclosing(self.event_batches(begin, **wanted)) as batches:
            async for batch in batches:
                for event in batch:
                    yield event
                    if batch.worked_on is not None:
                        batch.worked_on(event)

    async def event_batches(self, begin: Begin = None, **wanted: Unpack[Wanted]) -> AsyncGenerator[EventBatch, None]:
        """As `events`, as they come, packed: for bulk. An empty batch says that nothing happened up to its `cursor`."""
        async with aclosing(self._run().following.batches(begin, wanted)) as batches:
            async for batch in batches:
                yield batch

    async def ledgers(self, *, timeout_s: float | None = None) -> Mapping[int, Ledger]:
        """Read the ledgers, by number."""
        return await self._run().reads.ledgers(self._deadline_s(timeout_s))

    async def minor(self, amount: Amount, ledger: LedgerName) -> int:
        """Return an amount in minor units of a ledger; raises `InvalidItem`, a ValueError too, if it is not exact."""
        return (await self._measure(amount, ledger, self._deadline_s(None)))[0]

    async def _number(self, ledger: LedgerName, timeout_s: float | None) -> int:
        if not isinstance(ledger, str):
            return ledger
        return (await self._run().reads.measured(0, ledger, self._deadline_s(timeout_s)))[1]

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
        answer: api.PostTransfersResponse | Told,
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
        return self._run().loop.time() + (self._timeout_s if timeout_s is None else limit_of(timeout_s))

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
            self._running = running = _Running(endpoints, coalescer, self._timeout_s)
        elif running.loop is not asyncio.get_running_loop():
            raise RuntimeError(
                "this AsyncClient belongs to the event loop that first used it: make one in each loop, or use Client,"
                " which serves any thread"
            )
        return running


class _Running:
    """What lives on the event loop."""

    __slots__ = ("batches", "coalescer", "endpoints", "following", "loop", "reads")

    def __init__(self, endpoints: Endpoints, coalescer: Coalescer, timeout_s: float) -> None:
        self.loop = asyncio.get_running_loop()
        self.endpoints, self.coalescer = endpoints, coalescer
        self.reads = Reads(endpoints, lambda: coalescer.log_indexes)
        self.following = Following(endpoints, coalescer, self.reads, timeout_s)
        self.batches: set[asyncio.Future[None]] = set()
        """One for each that its caller sent whole, and that is not settled yet."""

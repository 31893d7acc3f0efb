"""Reads: accounts, transfers, statements, balances of the past, ledgers. Nothing is cached but the ledgers."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from enum import Enum
from typing import Final, TypeVar

import grpc
from google.rpc.status_pb2 import Status

from postingengine import wire
from postingengine.accounts import AccountState, Ledger, Ledgers, by_name, measured, no_ledger
from postingengine.amounts import Amount, LedgerName
from postingengine.faults import Told, fault_of, told_by
from postingengine.ids import Id, IdBytes, as_id
from postingengine.messages import account_state, at_least, entry_of, posted_balance, read_point, stored_transfer
from postingengine.sending.endpoints import Endpoints
from postingengine.sending.retry import ATTEMPT_S_MIN, Attempts, pause_s
from postingengine.statements import Basis, Entry, Listed, PostedBalance, StoredTransfer
from postingengine.transfers import Time, time_ns
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1 import types_pb2

Answer = TypeVar("Answer")
Value = TypeVar("Value")

PAGE_ENTRIES: Final = 1000
READS_MAX: Final = 128
"""Of one method at a time. Others wait here, which costs nobody anything: as calls they would hold up payments."""
HELD_S_MAX: Final = 2.0
"""A read that takes longer, as where a group is silent, leaves its place to the next one."""
WAITED_MAX: Final = 0.8
"""Of the time that a read has: sent later it would only cost the servers, and end as if they were silent."""
_NO_TURN: Final = Told(
    grpc.StatusCode.DEADLINE_EXCEEDED,
    "too many reads were asked of this client at once, and this one's turn did not come in time: ask for fewer"
    " at a time, or wait longer",
    logged="no",
)


class Consistency(Enum):
    """How fresh a read must be."""

    LINEARIZABLE = "linearizable"
    """Includes everything acknowledged before, to anybody."""
    OWN_WRITES = "own writes"
    """Includes at least what was acknowledged to this client."""
    STALE = "stale"
    """Whatever the server has at once; the answer says as of when."""


Freshness = Consistency | Mapping[int, int]
"""Or, by group, the log index that a read must at least include."""


@asynccontextmanager
async def _turn(line: asyncio.Semaphore, attempts: Attempts) -> AsyncIterator[None]:
    """Wait for a place in a line; raises `DeadlineExceeded`."""
    try:
        async with asyncio.timeout(attempts.left_s() * WAITED_MAX if line.locked() else None):
            await line.acquire()
    except TimeoutError:
        raise fault_of(_NO_TURN, outcome_unknown=False, attempts=attempts.count) from None
    held = [line]

    def leave() -> None:
        if held:
            held.pop().release()

    timer = asyncio.get_running_loop().call_later(HELD_S_MAX, leave)
    try:
        yield
    finally:
        timer.cancel()
        leave()


class Reads:
    """The reads of one client; deadlines are on the loop's clock. Each raises `Fault`."""

    def __init__(self, endpoints: Endpoints, own_writes: Callable[[], Mapping[int, int]]) -> None:
        """`own_writes` gives, by group, the highest log index that this client knows to be applied."""
        self._endpoints, self._own_writes = endpoints, own_writes
        self.known_ledgers: Ledgers = {}
        self._lines = defaultdict[str, asyncio.Semaphore](lambda: asyncio.Semaphore(READS_MAX))

    async def accounts(self, ids: Iterable[Id], freshness: Freshness, deadline_s: float) -> list[AccountState | None]:
        """Read accounts in the order of the ids; None where there is no such account."""
        wanted = [as_id(one, "account") for one in ids]
        request = messages.GetAccountsRequest(ids=wanted, consistency=self.consistency(freshness))
        response = await self.ask(
            wire.GET_ACCOUNTS,
            request.SerializeToString(),
            messages.GetAccountsResponse.FromString,
            lambda answer: [one.fault for one in answer.accounts if one.WhichOneof("answer") != "state"],
            deadline_s,
        )
        found = [(one.state, one.read_at) for one in response.accounts]
        scales = await self.scales({state.account.ledger for state, _ in found if state.account.id}, deadline_s)
        return [
            account_state(state, point, scales[state.account.ledger]) if state.account.id else None
            for state, point in found
        ]

    async def transfers(
        self, ids: Iterable[Id], freshness: Freshness, deadline_s: float
    ) -> Listed[StoredTransfer | None]:
        """Read transfers in the order of the ids; None where no group has one of that id."""
        wanted = [as_id(one) for one in ids]
        request = messages.GetTransfersRequest(ids=wanted, consistency=self.consistency(freshness))
        response = await self.ask(
            wire.GET_TRANSFERS,
            request.SerializeToString(),
            messages.GetTransfersResponse.FromString,
            lambda answer: [one.fault for one in answer.transfers if one.WhichOneof("answer") != "stored"],
            deadline_s,
        )
        found = (
            stored_transfer(one.stored, one.duplicates) if one.WhichOneof("answer") == "stored" else None
            for one in response.transfers
        )
        return Listed(found, tuple(map(read_point, response.read_at)))

    async def statement_pages(
        self,
        account: Id,
        basis: Basis,
        from_time: Time,
        to_time: Time,
        page_entries: int,
        freshness: Freshness,
        deadline_of: Callable[[], float],
    ) -> AsyncIterator[list[Entry]]:
        """Yield the pages of an account's statement, none empty; each has a deadline of its own."""
        request = messages.ListEntriesRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            from_time=time_ns(from_time, "from_time", is_of_old=True),
            to_time=time_ns(to_time, "to_time", is_of_old=True),
            page_size=page_entries,
            consistency=self.consistency(freshness),
        )
        while True:
            page = await self.ask(
                wire.LIST_ENTRIES,
                request.SerializeToString(),
                messages.ListEntriesResponse.FromString,
                lambda _: [],
                deadline_of(),
            )
            scales = await self.scales({entry.ledger for entry in page.entries}, deadline_of())
            if page.entries:
                yield [entry_of(entry, scales[entry.ledger]) for entry in page.entries]
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    async def balance_at(
        self, account: Id, time: Time, basis: Basis, freshness: Freshness, deadline_s: float
    ) -> PostedBalance:
        """Read what was posted to an account up to and including a time."""
        response = await self._balance_at(account, time, basis, freshness, deadline_s)
        # The answer does not name the ledger; the account does, at any time, but where a replica is behind.
        (now,) = await self.accounts([account], Consistency.STALE, deadline_s)
        if now is None:
            (now,) = await self.accounts([account], {response.read_at.group: response.read_at.log_index}, deadline_s)
        return posted_balance(response, 0 if now is None else now.balance.scale)

    async def posted_at(self, account: Id, time: Time, deadline_s: float) -> int:
        """Read an account's balance once all was booked up to and including a time, minor units."""
        return posted_balance(
            await self._balance_at(account, time, Basis.BOOKED, Consistency.LINEARIZABLE, deadline_s), 0
        ).posted

    async def _balance_at(
        self, account: Id, time: Time, basis: Basis, freshness: Freshness, deadline_s: float
    ) -> messages.GetBalanceAtResponse:
        request = messages.GetBalanceAtRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            time=time_ns(time, "time", is_of_old=True),
            consistency=self.consistency(freshness),
        )
        return await self.ask(
            wire.GET_BALANCE_AT,
            request.SerializeToString(),
            messages.GetBalanceAtResponse.FromString,
            lambda _: [],
            deadline_s,
        )

    async def ids_near(self, account: Id, count: int, deadline_s: float) -> list[IdBytes]:
        """Make ids of accounts that will live where another one does."""
        request = messages.MakeIdsRequest(near=as_id(account, "account"), count=count)
        answer = await self.ask(
            wire.MAKE_IDS,
            request.SerializeToString(),
            messages.MakeIdsResponse.FromString,
            lambda _: [],
            deadline_s,
        )
        return [IdBytes(one) for one in answer.ids]

    async def ledgers(self, deadline_s: float) -> dict[int, Ledger]:
        """Read all ledgers, by number, and remember them."""
        request, found = messages.ListLedgersRequest(), dict[int, Ledger]()
        while True:
            page = await self.ask(
                wire.LIST_LEDGERS,
                request.SerializeToString(),
                messages.ListLedgersResponse.FromString,
                lambda _: [],
                deadline_s,
            )
            found |= {one.ledger: Ledger(one.ledger, one.code, one.scale) for one in page.ledgers}
            if not page.next_page_token:
                self.known_ledgers = by_name(found.values())
                return found
            request.page_token = page.next_page_token

    async def measured(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return an amount in minor units, and the number of its ledger; raises `InvalidItem`."""
        found = measured(amount, ledger, self.known_ledgers)
        if found is None:
            await self.ledgers(deadline_s)
            found = measured(amount, ledger, self.known_ledgers)
        if found is None:
            raise no_ledger(ledger, self.known_ledgers)
        return found

    async def numbers(self, ledgers: Iterable[LedgerName], deadline_s: float) -> list[int]:
        """Return the numbers of ledgers; raises `InvalidItem` if the cluster lacks one."""
        return [(await self.measured(0, one, deadline_s))[1] for one in ledgers]

    async def scales(self, ledgers: set[int], deadline_s: float) -> dict[int, int]:
        """Return the scale of each ledger; raises `InvalidItem` if the cluster lacks one."""
        if not ledgers <= self.known_ledgers.keys():
            await self.ledgers(deadline_s)
        for missing in ledgers - self.known_ledgers.keys():
            raise no_ledger(missing, self.known_ledgers)
        return {ledger: self.known_ledgers[ledger].scale for ledger in ledgers}

    async def ask(
        self,
        path: str,
        request: bytes,
        read: Callable[[bytes], Answer],
        faults_in: Callable[[Answer], Sequence[Status]],
        deadline_s: float,
    ) -> Answer:
        """Ask until no item has a fault that another attempt may help; raises any fault but "not found"."""
        attempts, rounds = Attempts(self._endpoints, deadline_s, changes=False), 0
        while True:
            async with _turn(self._lines[path], attempts):
                answer = read(await attempts.call(path, request))
            told = [told_by(status) for status in faults_in(answer)]
            serious = [one for one in told if one.code != grpc.StatusCode.NOT_FOUND]
            if not serious:
                return answer
            rounds += 1
            await self._pause_or_raise(serious[0], attempts, rounds)

    async def _pause_or_raise(self, told: Told, attempts: Attempts, rounds: int) -> None:
        pause = pause_s(told, rounds, 1)
        if not told.is_transient or pause + ATTEMPT_S_MIN >= attempts.left_s():
            raise fault_of(told, outcome_unknown=False, attempts=attempts.count)
        await asyncio.sleep(pause)

    def consistency(self, freshness: Freshness) -> types_pb2.Consistency:
        """Return how fresh a read must be, for the wire."""
        if freshness is Consistency.LINEARIZABLE:
            return types_pb2.Consistency(linearizable=types_pb2.Consistency.Linearizable())
        if freshness is Consistency.STALE:
            return types_pb2.Consistency(stale=types_pb2.Consistency.Stale())
        return at_least(freshness if isinstance(freshness, Mapping) else self._own_writes())

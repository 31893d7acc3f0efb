"""How a client reads: in turn, again where that can help, page by page. Nothing is cached but the ledgers."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from enum import Enum
from typing import Any, Final, TypeVar

import grpc
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from postingengine import wire
from postingengine.accounts import AccountState, Ledger, Ledgers, by_name, measured, no_ledger
from postingengine.amounts import Amount, LedgerName
from postingengine.faults import Told, fault_of, told_by
from postingengine.ids import Id, as_id
from postingengine.messages import account_state, at_least
from postingengine.sending.endpoints import Endpoints
from postingengine.sending.retry import ATTEMPT_S_MIN, Attempts, pause_s
from postingengine.statements import Basis
from postingengine.transfers import Time, time_ns
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1 import types_pb2
from postingengine.v1.account_pb2 import AccountAnswer
from postingengine.v1.finding_pb2 import ListAccountsResponse

Answer = TypeVar("Answer", bound=Message)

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

    async def ask(self, path: str, request: Message, kind: type[Answer], deadline_s: float) -> Answer:
        """Ask until no item has a fault that another attempt may help; raises any fault but "not found"."""
        attempts, asked = Attempts(self._endpoints, deadline_s, changes=False), request.SerializeToString()
        rounds = 0
        while True:
            async with _turn(self._lines[path], attempts):
                answer = kind.FromString(await attempts.call(path, asked))
            told = next(
                (one for one in map(told_by, _faults_in(answer)) if one.code != grpc.StatusCode.NOT_FOUND), None
            )
            if told is None:
                return answer
            rounds += 1
            pause = pause_s(told, rounds, 1)
            if not told.is_transient or pause + ATTEMPT_S_MIN >= attempts.left_s():
                raise fault_of(told, outcome_unknown=False, attempts=attempts.count)
            await asyncio.sleep(pause)

    async def pages(
        self, path: str, request: Any, kind: type[Answer], deadline_of: Callable[[], float]
    ) -> AsyncIterator[Answer]:
        """Yield the pages of a list; each has a deadline of its own."""
        while True:
            page: Any = await self.ask(path, request, kind, deadline_of())
            yield page
            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def states(self, answers: Sequence[AccountAnswer], deadline_s: float) -> list[AccountState | None]:
        """Return the accounts of an answer, each with its ledger's scale; None where there is no such account."""
        found = [(one.state, one.read_at) for one in answers]
        scales = await self.scales({state.account.ledger for state, _ in found if state.account.id}, deadline_s)
        return [
            account_state(state, point, scales[state.account.ledger]) if state.account.id else None
            for state, point in found
        ]

    async def posted_at(
        self, account: Id, time: Time, basis: Basis, freshness: Freshness, deadline_s: float
    ) -> messages.GetBalanceAtResponse:
        """Read what was posted to an account up to and including a time."""
        request = messages.GetBalanceAtRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            time=time_ns(time, "time", is_of_old=True),
            consistency=self.consistency(freshness),
        )
        return await self.ask(wire.GET_BALANCE_AT, request, messages.GetBalanceAtResponse, deadline_s)

    async def ledgers(self, deadline_s: float) -> dict[int, Ledger]:
        """Read all ledgers, by number, and remember them."""
        request = messages.ListLedgersRequest()
        pages = self.pages(wire.LIST_LEDGERS, request, messages.ListLedgersResponse, lambda: deadline_s)
        found = {one.ledger: Ledger(one.ledger, one.code, one.scale) async for page in pages for one in page.ledgers}
        self.known_ledgers = by_name(found.values())
        return found

    async def measured(self, amount: Amount, ledger: LedgerName, deadline_s: float) -> tuple[int, int]:
        """Return an amount in minor units, and the number of its ledger; raises `InvalidItem`."""
        found = measured(amount, ledger, self.known_ledgers)
        if found is None:
            await self.ledgers(deadline_s)
            found = measured(amount, ledger, self.known_ledgers)
        if found is None:
            raise no_ledger(ledger, self.known_ledgers)
        return found

    async def scales(self, ledgers: set[int], deadline_s: float) -> dict[int, int]:
        """Return the scale of each ledger; raises `InvalidItem` if the cluster lacks one."""
        if not ledgers <= self.known_ledgers.keys():
            await self.ledgers(deadline_s)
        for missing in ledgers - self.known_ledgers.keys():
            raise no_ledger(missing, self.known_ledgers)
        return {ledger: self.known_ledgers[ledger].scale for ledger in ledgers}

    def consistency(self, freshness: Freshness) -> types_pb2.Consistency:
        """Return how fresh a read must be, for the wire."""
        if freshness is Consistency.LINEARIZABLE:
            return types_pb2.Consistency(linearizable=types_pb2.Consistency.Linearizable())
        if freshness is Consistency.STALE:
            return types_pb2.Consistency(stale=types_pb2.Consistency.Stale())
        return at_least(freshness if isinstance(freshness, Mapping) else self._own_writes())


def _faults_in(answer: Message) -> Iterable[Status]:
    """Return the faults of single items."""
    if isinstance(answer, messages.GetAccountsResponse | ListAccountsResponse):
        return (one.fault for one in answer.accounts if one.WhichOneof("answer") != "state")
    if isinstance(answer, messages.GetTransfersResponse):
        return (one.fault for one in answer.transfers if one.WhichOneof("answer") != "stored")
    return ()

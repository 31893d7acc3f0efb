"""Performs a client's reads, with a concurrency limit, retries and paging. Only the ledgers are cached."""

import asyncio
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from enum import Enum
from functools import partial
from math import inf
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from postingengine.accounts import AccountState
from postingengine.common import wire
from postingengine.common.faults import ErrorStatus, item_faults, wrong_type
from postingengine.common.ids import Id, as_id
from postingengine.common.ledger_codes import LedgerCodes, Ledgers, by_name, no_ledger
from postingengine.common.ledgers import Ledger
from postingengine.common.read_frames import METHOD_NUMBERS
from postingengine.common.transfers import Time
from postingengine.faults import decode_status, fault_of
from postingengine.messages import account_state, at_least
from postingengine.sending.balancer import Endpoints
from postingengine.sending.load_shedding import LoadShedder, Ticket, build_rejection
from postingengine.sending.retry import ATTEMPT_S_MAX, Attempts, pause_s
from postingengine.statements import Basis
from postingengine.transfers import inclusive_time_ns
from postingengine.v1 import posting_service_pb2 as messages
from postingengine.v1 import types_pb2
from postingengine.v1.account_pb2 import AccountAnswer

PAGE_ENTRIES: Final = 1000
CONCURRENT_READS_MAX: Final = 128
"""Most concurrent reads per RPC method and group. Further reads wait in the client, so that they delay no payment."""
SLOT_HELD_S_MAX: Final = 2.0
"""A read that takes longer than this, for example from an unresponsive group, stops counting towards the limit on
concurrent reads.
"""
OVERTAKEN_SLOT_HELD_S_MAX: Final = 0.05
"""How long a read counts towards the limit on concurrent reads if a later read already has its response.

Reads for an unresponsive group would otherwise fill all slots, and block the reads for the other groups.
"""
SLOT_WAIT_SHARE_MAX: Final = 0.8
"""Fraction of its timeout that a read may spend waiting under the limit on concurrent reads.

If it were sent any later, it would probably time out.
"""
_NO_READ_SLOT: Final = ErrorStatus(
    grpc.StatusCode.DEADLINE_EXCEEDED,
    "too many concurrent reads on this client, and this read timed out waiting for its turn: make fewer "
    "reads at a time, or raise timeout_s",
    logged="no",
)


class Consistency(Enum):
    """How up to date a read must be."""

    LINEARIZABLE = "linearizable"
    """The read includes every write that was acknowledged to any client before it."""
    OWN_WRITES = "own writes"
    """The read includes at least the writes that were acknowledged to this client."""
    STALE = "stale"
    """The read returns the server's current state without waiting. Its `read_at` says how old that state is."""
    PARTIAL = "partial"
    """Like STALE, but `balance` and `account` leave out the buckets of a split account that cannot be reached.

    Check `Balance.missing_groups`. The same applies to `balances` and `accounts`.
    """


Freshness = Consistency | Mapping[int, int]
"""A `Consistency`, or for each group the log index that a read must include."""


_LINEARIZABLE: Final = types_pb2.Consistency(linearizable=types_pb2.Consistency.Linearizable())
_STALE: Final = types_pb2.Consistency(stale=types_pb2.Consistency.Stale())


def _deny_turn(turn: asyncio.Future[bool]) -> None:
    if not turn.done():
        turn.set_result(False)


class _ReadWindow:
    """Limits the concurrent reads of one method. It needs a timer only while reads are waiting."""

    def __init__(self, endpoints: Endpoints, backlog_s_max: float) -> None:
        self._loop, self._endpoints = asyncio.get_running_loop(), endpoints
        self.shedder = LoadShedder(self._loop, backlog_s_max)
        self._started_s: dict[Attempts, float] = {}
        self._waiting = deque[tuple[Attempts, asyncio.Future[bool]]]()
        self._overtaken_until_s = -inf
        """The latest start time of a read that has got a response."""
        self._timer: asyncio.TimerHandle | None = None

    def try_enter(self, read: Attempts) -> bool:
        count, stream = len(self._started_s), self._endpoints.current.read_stream
        if count >= CONCURRENT_READS_MAX and (stream is None or count >= CONCURRENT_READS_MAX * stream.batch_scale):
            return False
        self._started_s[read] = self._loop.time()
        return True

    async def enter(self, read: Attempts) -> None:
        """Wait until the read has entered the window. Raise `DeadlineExceeded` if that takes too long."""
        turn = self._loop.create_future()
        self._waiting.append((read, turn))
        if self._timer is None:
            self._drop_slow_reads()
        timer = self._loop.call_later(read.left_s() * SLOT_WAIT_SHARE_MAX, _deny_turn, turn)
        try:
            if not await turn:
                raise fault_of(_NO_READ_SLOT, outcome_unknown=False, attempts=read.count)
        finally:
            timer.cancel()

    def record_response(self, read: Attempts) -> None:
        self._overtaken_until_s = max(self._overtaken_until_s, self._started_s.get(read, -inf))

    def leave(self, read: Attempts) -> None:
        self._started_s.pop(read, None)
        while self._waiting:
            next_read, turn = self._waiting[0]
            if not turn.done():
                if not self.try_enter(next_read):
                    return
                turn.set_result(True)
            self._waiting.popleft()

    def set_aside(self, ticket: Ticket, read: Attempts) -> None:
        """Stop counting a read that waits for a group that is down."""
        self.shedder.discard(ticket)
        self.leave(read)

    def _drop_slow_reads(self) -> None:
        now_s = self._loop.time()
        cutoff_s = max(now_s - SLOT_HELD_S_MAX, min(now_s - OVERTAKEN_SLOT_HELD_S_MAX, self._overtaken_until_s))
        for read in [read for read, started_s in self._started_s.items() if started_s <= cutoff_s]:
            self.leave(read)
        self._timer = self._loop.call_later(OVERTAKEN_SLOT_HELD_S_MAX, self._drop_slow_reads) if self._waiting else None


class Reader(ABC):
    """Pages through lists and decodes accounts and ledgers, on top of a function that calls one read RPC.

    Deadlines use the event loop's clock.
    """

    def __init__(self, own_writes: Callable[[], Mapping[int, int]]) -> None:
        """Create a reader.

        The function `own_writes` returns, for each group, the highest log index of a write acknowledged to this client.
        """
        self._own_writes = own_writes
        self.known_ledgers: Ledgers = {}

    @abstractmethod
    async def read[ResponseType: Message](
        self, path: str, request: Message, kind: type[ResponseType], deadline_s: float
    ) -> ResponseType:
        """Call a read RPC. It fails if any item of the response has an error other than NOT_FOUND."""

    async def pages[ResponseType: Message](
        self, path: str, request: Any, kind: type[ResponseType], deadline_of: Callable[[], float], cursor: str = ""
    ) -> AsyncIterator[ResponseType]:
        """Yield the pages of a list call, starting at `cursor` if it is not empty. Each page gets a new deadline."""
        if not isinstance(cursor, str):
            raise wrong_type(f"cursor is {cursor!r}; it must be the `next_cursor` of a page", "cursor")
        if cursor:
            request.page_token = cursor
        while True:
            page: Any = await self.read(path, request, kind, deadline_of())
            yield page
            request.page_token = page.next_page_token
            if not request.page_token:
                return

    async def decode_accounts(self, answers: Sequence[AccountAnswer], deadline_s: float) -> list[AccountState | None]:
        """Decode the accounts of a response, looking up the decimal places of each account's ledger.

        A missing account becomes None.
        """
        items = [(item.state, item) for item in answers]
        scales = await self.scales({state.account.ledger for state, _ in items if state.account.id}, deadline_s)
        return [
            account_state(state, item.read_at, scales[state.account.ledger], item.missing) if state.account.id else None
            for state, item in items
        ]

    async def read_balance_at(
        self, account: Id, time: Time, basis: Basis, freshness: Freshness, deadline_s: float
    ) -> messages.GetBalanceAtResponse:
        """Read an account's posted balance as of `time`, inclusive."""
        request = messages.GetBalanceAtRequest(
            account=as_id(account, "account"),
            basis=f"BASIS_{Basis(basis).name}",
            time=inclusive_time_ns(time, "time"),
            consistency=self.consistency(freshness),
        )
        return await self.read(wire.GET_BALANCE_AT, request, messages.GetBalanceAtResponse, deadline_s)

    async def ledgers(self, deadline_s: float) -> dict[int, Ledger]:
        """Read and cache all ledgers, and return them by number."""
        request = messages.ListLedgersRequest()
        pages = self.pages(wire.LIST_LEDGERS, request, messages.ListLedgersResponse, lambda: deadline_s)
        by_number = {
            ledger.ledger: Ledger(ledger.ledger, ledger.code, ledger.scale)
            async for page in pages
            for ledger in page.ledgers
        }
        self.known_ledgers = by_name(by_number.values())
        return by_number

    async def scales(self, ledgers: set[int], deadline_s: float) -> dict[int, int]:
        """Return the number of decimal places of each ledger. Raise `InvalidItem` if a ledger does not exist."""
        if not ledgers <= self.known_ledgers.keys():
            await self.ledgers(deadline_s)
        for missing_ledger in ledgers - self.known_ledgers.keys():
            raise no_ledger(missing_ledger, self.known_ledgers)
        return {ledger: self.known_ledgers[ledger].scale for ledger in ledgers}

    def consistency(self, freshness: Freshness) -> types_pb2.Consistency:
        """Encode the requested consistency as a protobuf message, which the caller must not change."""
        if freshness is Consistency.LINEARIZABLE:
            return _LINEARIZABLE
        if freshness is Consistency.STALE or freshness is Consistency.PARTIAL:
            return _STALE
        return at_least(freshness if isinstance(freshness, Mapping) else self._own_writes())


class ClientReader(Reader):
    """Runs the reads of one client. Failures raise `Fault`."""

    def __init__(
        self, endpoints: Endpoints, own_writes: Callable[[], Mapping[int, int]], backlog_s_max: float = inf
    ) -> None:
        super().__init__(own_writes)
        self._endpoints = endpoints
        self.windows = defaultdict[str, _ReadWindow](lambda: _ReadWindow(endpoints, backlog_s_max))
        self.codes = LedgerCodes(self.ledgers)

    async def ledgers(self, deadline_s: float) -> dict[int, Ledger]:
        """Read and cache all ledgers and their codes, and return the ledgers by number."""
        by_number = await super().ledgers(deadline_s)
        self.codes.store(self.known_ledgers)
        return by_number

    async def read[ResponseType: Message](
        self, path: str, request: Message, kind: type[ResponseType], deadline_s: float
    ) -> ResponseType:
        """Call a read RPC, and retry it while any requested account or transfer comes back with a transient error.

        Raise `Fault` for other per-item errors, except NOT_FOUND.
        """
        window = self.windows[path]
        shedder = window.shedder
        if shedder.rejects(deadline_s):
            raise build_rejection()
        ticket, attempts = shedder.start(deadline_s), Attempts(self._endpoints, deadline_s, changes=False)
        attempts.on_outage = partial(window.set_aside, ticket)
        try:
            response = await self._read_with_retries(path, request, kind, attempts)
        except BaseException as error:
            shedder.finish(ticket, error)
            raise
        shedder.finish(ticket)
        return response

    async def _read_with_retries[ResponseType: Message](
        self, path: str, request: Message, kind: type[ResponseType], attempts: Attempts
    ) -> ResponseType:
        rounds, window, serialized_request = 0, self.windows[path], request.SerializeToString()
        while True:
            try:
                if not window.try_enter(attempts):
                    await window.enter(attempts)
                data = None
                if not rounds and path in METHOD_NUMBERS:
                    endpoints, left_s = self._endpoints, attempts.left_s()
                    limit_s = min(left_s, ATTEMPT_S_MAX)
                    data = await endpoints.current.read_from_leader(
                        path, request, serialized_request, limit_s, spreads_load=endpoints.spreads_load
                    )
                    if data is None:
                        attempts.record_duration(left_s - attempts.left_s(), limit_s)
                if data is None:
                    data = await attempts.run(
                        lambda endpoint, _, timeout_s: endpoint.read(path, serialized_request, timeout_s)
                    )
                window.record_response(attempts)
            finally:
                window.leave(attempts)
            response = kind.FromString(data)
            status = find_item_error(response)
            if status is None:
                return response
            rounds += 1
            pause = pause_s(status, rounds, 1) if status.down_group is None else 0.0
            if not await attempts.back_off_after_item_error(status, pause):
                raise fault_of(status, outcome_unknown=False, attempts=attempts.count)


def find_item_error(response: Message) -> ErrorStatus | None:
    """Return the first error of an account or transfer in a read response, apart from NOT_FOUND."""
    if isinstance(response, messages.GetTransferBalancesResponse):  # A permanent fault concerns only its own transfer.
        statuses = (decode_status(item.fault) for item in response.balances[:] if item.HasField("fault"))
        return next(
            (status for status in statuses if status.is_transient and status.code != grpc.StatusCode.NOT_FOUND), None
        )
    for fault in item_faults(response):
        if (status := decode_status(fault)).code != grpc.StatusCode.NOT_FOUND:
            return status
    return None

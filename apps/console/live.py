"""Polls the cluster on behalf of all open console pages, so that more visitors cause no more polling."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple

from apps.console.gaps import Gaps, describe_outage
from apps.console.paging import PAGE_SIZE, Pager
from apps.console.reading import READS_TIMEOUT_S, PageReader
from apps.console.visitors import UNRESTRICTED_VISITOR
from engine.exit_codes import EngineStopped, ExitCode
from operations.cluster_watch.history import MetricsHistory, PlotPoint
from operations.cluster_watch.snapshot import ClusterSnapshot, OpenList
from operations.cluster_watch.watch import POLL_TIMEOUT_S, ClusterPoller
from operations.common.connection import Server
from postingengine.certificates import Shown
from postingengine.v1.account_pb2 import Account

POLL_INTERVAL_S: Final = 1.5
"""Interval between poll starts. With the one-second timeout, an outage is shown within three seconds."""
PAUSE_S_MIN: Final = 0.2
HOT_ACCOUNTS: Final = 10
OPEN_ITEMS_MAX: Final = PAGE_SIZE + 1
DETAILED_POLLING_S: Final = 15.0
"""Time for which polls keep reading hot accounts, open transactions and open reservations after a page last requested
them.
"""

LOG: Final = logging.getLogger(__name__)


class PollResult(NamedTuple):
    """The result of one poll, as shown on the live pages."""

    number: int
    """Sequence number of the poll, starting at 1."""
    snapshot: ClusterSnapshot
    point: PlotPoint
    is_detailed: bool
    """Whether the poll also read hot accounts, open transactions and open reservations."""
    accounts: Mapping[bytes, Account]
    """The hot accounts and the payers and payees of open transfers, by id. Pages use them to show account names."""


ReadAccounts = Callable[[ClusterSnapshot, Set[bytes]], Awaitable[Mapping[bytes, Account]]]
"""A function that reads accounts by id, and omits any that cannot be read now."""


class LiveFeed:
    """Polls the cluster while `run` is active, and shares the latest result with all pages."""

    def __init__(self, poller: ClusterPoller, *, only_health: bool, read_accounts: ReadAccounts | None = None) -> None:
        """Create the feed. If `only_health` is set, polls never request account data."""
        self._read_accounts = read_accounts
        self._poller, self._only_health = poller, only_health
        self._thread = ThreadPoolExecutor(1, "look")
        """A dedicated thread, so that slow searches during an outage cannot delay polling."""
        self.history = MetricsHistory()
        self.latest: PollResult | None = None
        self.poll_error = ""
        """The reason that the last poll failed, or "" if it succeeded."""
        self._detailed_until_s, self._is_stopped = 0.0, False
        self._details_requested, self._polled = asyncio.Event(), asyncio.Event()

    @property
    def snapshot(self) -> ClusterSnapshot | None:
        """The cluster's state at the latest poll, or None before the first poll."""
        return None if self.latest is None else self.latest.snapshot

    async def run(self) -> None:
        """Poll the cluster until the feed is stopped or the task is cancelled."""
        while not self._is_stopped:
            next_s = time.monotonic() + POLL_INTERVAL_S
            self._details_requested.clear()
            await self._poll(not self._only_health and time.monotonic() < self._detailed_until_s)
            poll_event, self._polled = self._polled, asyncio.Event()
            poll_event.set()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(max(PAUSE_S_MIN, next_s - time.monotonic())):
                    await self._details_requested.wait()

    async def latest_result(self) -> PollResult | None:
        """Return the latest poll result, waiting briefly for the first poll. Returns None if there is no result yet."""
        if self.latest is None:
            await self._wait_for_poll()
        return self.latest

    async def wait_for_details(self, start_s: float) -> None:
        """Wait for a poll with hot accounts and open items, for a page that was requested at an event loop time."""
        self._request_details()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout_at(start_s + READS_TIMEOUT_S):
                while not (self._is_stopped or (self.latest is not None and self.latest.is_detailed)):
                    await self._polled.wait()

    def stop(self) -> None:
        """Stop polling, and end all `stream_results` iterators."""
        self._is_stopped = True
        self._polled.set()
        self._thread.shutdown(wait=False)

    async def stream_results(self) -> AsyncIterator[PollResult]:
        """Yield the latest poll result, and then each new result."""
        while not self._is_stopped:
            self._request_details()
            if self.latest is not None:
                yield self.latest
            while not (await self._wait_for_poll() or self._is_stopped):
                pass  # The browser shows its own warning if updates stop.

    def _request_details(self) -> None:
        if time.monotonic() > self._detailed_until_s:
            self._details_requested.set()
        self._detailed_until_s = time.monotonic() + DETAILED_POLLING_S

    async def _wait_for_poll(self) -> bool:
        """Wait for the next poll, and return whether it finished in the expected time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POLL_INTERVAL_S + POLL_TIMEOUT_S):
                return await self._polled.wait()
        return False

    async def _poll(self, is_detailed: bool) -> None:
        hot_accounts_max, open_items_max = (HOT_ACCOUNTS, OPEN_ITEMS_MAX) if is_detailed else (0, 0)
        try:
            poll = partial(self._poller.poll, hot_accounts_max=hot_accounts_max, open_items_max=open_items_max)
            snapshot = await asyncio.get_running_loop().run_in_executor(self._thread, poll)
            accounts = await self._read_mentioned_accounts(snapshot)
            self.latest = PollResult(
                self.latest.number + 1 if self.latest else 1,
                snapshot,
                self.history.add(snapshot),
                is_detailed,
                accounts,
            )
            self.poll_error = ""
        except EngineStopped as error:
            self.poll_error = str(error)
        except Exception:
            LOG.exception(
                "polling the cluster failed unexpectedly, so the console may show an outdated status; if this "
                "repeats, report it as a bug"
            )
            self.poll_error = "polling the cluster failed: see the console's log for the cause"

    async def _read_mentioned_accounts(self, snapshot: ClusterSnapshot) -> dict[bytes, Account]:
        """Read the hot accounts in a cluster snapshot, and the payers and payees of its open transfers, so that pages
        can show their names.

        An account that cannot be read now keeps its last known name.
        """
        ids = set(_account_ids(snapshot))
        if not ids or self._read_accounts is None:
            return {}
        accounts = {id: account for id, account in self.latest.accounts.items() if id in ids} if self.latest else {}
        if not self._is_stopped:
            accounts |= await self._read_accounts(snapshot, ids)
        return accounts


def _account_ids(snapshot: ClusterSnapshot) -> Iterator[bytes]:
    yield from (hot.account for group in snapshot.heat or () for hot in group.accounts)
    yield from list_open_parties(snapshot.opened) if snapshot.opened else ()


def list_open_parties(items: OpenList) -> Iterator[bytes]:
    """Yield the ids of the payers and payees of open transactions and reservations."""
    for reservation in items.holds:
        yield from (reservation.own.debit_account, reservation.own.credit_account)
    for leg in (leg for transaction in items.transactions for leg in transaction.own.legs):
        yield from (leg.debit_account, leg.credit_account)


# The console's connections to routers.

REQUEST_TIMEOUT_S: Final = 10.0
"""Timeout for one request while all groups respond, so that a busy cluster yields slow pages instead of gaps."""
OUTAGE_REQUEST_TIMEOUT_S: Final = 1.3
"""Timeout for one request during an outage. It is short because a page makes several requests in sequence."""


class ServerPool:
    """Opens connections to routers on first use, and reuses them. Use it only on the event loop."""

    def __init__(self, fixed_address: str | None, identity: Shown | None) -> None:
        """Create an empty pool. If `fixed_address` is given, it is used instead of any router."""
        self._fixed_address, self._identity = fixed_address, identity
        self._connections: dict[tuple[str, float], Server] = {}

    def close(self) -> None:
        """Close all connections."""
        for server in self._connections.values():
            server.__exit__(None, None, None)

    def router(self, snapshot: ClusterSnapshot | None, *, is_urgent: bool = False) -> Server:
        """Return a connection to a serving router. Raises `EngineStopped` if no router is serving."""
        if snapshot is not None and snapshot.is_blind:
            raise EngineStopped(ExitCode.UNREACHABLE, describe_outage(snapshot))
        timeout_s = OUTAGE_REQUEST_TIMEOUT_S if is_urgent or describe_outage(snapshot) else REQUEST_TIMEOUT_S
        if self._fixed_address is not None:
            return self._connect(self._fixed_address, timeout_s)
        serving_addresses = [router.address for router in snapshot.routers if not router.fault] if snapshot else []
        if not serving_addresses:
            message = (
                "no router is available: start a router to read accounts and transfers; the cluster's health is "
                "shown without one"
            )
            raise EngineStopped(ExitCode.UNREACHABLE, message)
        return self._connect(serving_addresses[0], timeout_s)

    async def read_accounts(self, snapshot: ClusterSnapshot, ids: Set[bytes]) -> Mapping[bytes, Account]:
        """Read accounts through a router; return none if no router serves."""
        try:
            router = self.router(snapshot, is_urgent=True)  # The next poll waits for this read.
        except EngineStopped:
            return {}
        now_s, outage = asyncio.get_running_loop().time(), describe_outage(snapshot)
        return await PageReader(router, UNRESTRICTED_VISITOR, Pager(""), Gaps(), outage, now_s).read_names(ids)

    def _connect(self, address: str, timeout_s: float) -> Server:
        if (key := (address, timeout_s)) not in self._connections:
            self._connections[key] = Server(address, timeout_s, self._identity, without_group=ExitCode.INCOMPLETE)
        return self._connections[key]

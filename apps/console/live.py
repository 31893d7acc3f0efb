"""Polls the cluster on behalf of all open console pages, so that more visitors cause no more polling."""

import asyncio
import contextlib
import logging
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Set
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final, NamedTuple

from apps.cluster_watch.history import History, Point
from apps.cluster_watch.snapshot import Snapshot
from apps.cluster_watch.watch import LOOK_S, Watch
from apps.common.connection import Server
from apps.console.queries import Reading
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.certificates import Shown
from postingengine.v1.account_pb2 import Account

LOOK_EVERY_S: Final = 1.5
"""Interval between poll starts. With the one-second timeout, an outage is shown within three seconds."""
PAUSE_S_MIN: Final = 0.2
HOT_ACCOUNTS: Final = 10
OPENED_MAX: Final = 100
WATCHED_S: Final = 15.0
"""Polls include hot accounts and open items for this long after a page last requested them."""

LOG: Final = logging.getLogger(__name__)


class Moment(NamedTuple):
    """The result of one poll, as shown on the live pages."""

    number: int
    """Sequence number of the poll, starting at 1."""
    seen: Snapshot
    point: Point
    is_whole: bool
    """Whether the poll included hot accounts and open items."""
    accounts: Mapping[bytes, Account]
    """The hot accounts and the parties of open transfers, by id, for their names."""


ReadAccounts = Callable[[Snapshot, Set[bytes]], Mapping[bytes, Account]]
"""Returns those of the given accounts that can be read now. The call blocks."""


class Live:
    """Polls the cluster while `run` is active, and shares the latest result with all pages."""

    def __init__(self, watch: Watch, *, only_health: bool, read_accounts: ReadAccounts | None = None) -> None:
        """Create the feed. If `only_health` is set, polls never request account data."""
        self._read_accounts = read_accounts
        self._watch, self._only_health = watch, only_health
        self._thread = ThreadPoolExecutor(1, "look")
        """A dedicated thread, so that slow searches during an outage cannot delay polling."""
        self.history = History()
        self.now: Moment | None = None
        self.trouble = ""
        """The reason that the last poll failed, or "" if it succeeded."""
        self._wanted_until_s, self._is_over = 0.0, False
        self._is_wanted, self._looked = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Poll the cluster until the feed is stopped or the task is cancelled."""
        while not self._is_over:
            next_s = time.monotonic() + LOOK_EVERY_S
            self._is_wanted.clear()
            await self._look(not self._only_health and time.monotonic() < self._wanted_until_s)
            polled, self._looked = self._looked, asyncio.Event()
            polled.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._is_wanted.wait(), max(PAUSE_S_MIN, next_s - time.monotonic()))

    async def moment(self) -> Moment | None:
        """Return the latest poll result, waiting briefly for the first poll. Returns None if there is no result yet."""
        if self.now is None:
            await self._next()
        return self.now

    async def whole_moment(self) -> Moment | None:
        """Return a poll result that includes hot accounts and open items, if the cluster provides them in time."""
        self._want_all()
        for _ in range(2):  # The poll in progress may have started without these details.
            if self._only_health or (self.now is not None and self.now.is_whole):
                break
            await self._next()
        return self.now

    def stop(self) -> None:
        """Stop polling, and end all `stream_results` iterators."""
        self._is_over = True
        self._looked.set()
        self._thread.shutdown(wait=False)

    async def moments(self) -> AsyncIterator[Moment]:
        """Yield the latest poll result, and then each new result."""
        while not self._is_over:
            self._want_all()
            if self.now is not None:
                yield self.now
            while not (await self._next() or self._is_over):
                pass  # The browser shows its own warning if updates stop.

    def _want_all(self) -> None:
        if time.monotonic() > self._wanted_until_s:
            self._is_wanted.set()
        self._wanted_until_s = time.monotonic() + WATCHED_S

    async def _next(self) -> bool:
        """Wait for the next poll, and return whether it finished in the expected time."""
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._looked.wait(), LOOK_EVERY_S + LOOK_S)
        return False

    async def _look(self, is_whole: bool) -> None:
        hot_accounts_max, open_items_max = (HOT_ACCOUNTS, OPENED_MAX) if is_whole else (0, 0)
        try:
            poll = partial(self._watch.look, hot=hot_accounts_max, opened=open_items_max)
            snapshot = await asyncio.get_running_loop().run_in_executor(self._thread, poll)
            accounts = await self._accounts_in(snapshot)
            self.now = Moment(
                self.now.number + 1 if self.now else 1, snapshot, self.history.add(snapshot), is_whole, accounts
            )
            self.trouble = ""
        except EngineStopped as stopped:
            self.trouble = str(stopped)
        except Exception:
            LOG.exception("polling the cluster failed")
            self.trouble = "polling the cluster failed: see the console's log for the cause"

    async def _accounts_in(self, seen: Snapshot) -> dict[bytes, Account]:
        """Return the accounts that a snapshot mentions.

        An account that cannot be read now keeps its last known name.
        """
        ids = set(_account_ids(seen))
        if not ids or self._read_accounts is None:
            return {}
        accounts = {id: account for id, account in self.now.accounts.items() if id in ids} if self.now else {}
        if not self._is_over:
            accounts |= await asyncio.get_running_loop().run_in_executor(self._thread, self._read_accounts, seen, ids)
        return accounts


def _account_ids(seen: Snapshot) -> Iterator[bytes]:
    yield from (hot.account for group in seen.heat or () for hot in group.accounts)
    if seen.opened is not None:
        for reservation in seen.opened.holds:
            yield from (reservation.own.debit_account, reservation.own.credit_account)
        for leg in (leg for transaction in seen.opened.transactions for leg in transaction.own.legs):
            yield from (leg.debit_account, leg.credit_account)


# The console's connections to routers and group leaders.

ANSWER_S: Final = 1.3
"""Timeout for one request. It is short because a page may make two requests in sequence."""


class Servers:
    """Opens connections to routers and leaders on first use, and reuses them."""

    def __init__(self, named: str | None, shown: Shown | None) -> None:
        """Create an empty pool. If `fixed_address` is given, it is used instead of any router."""
        self._named, self._shown = named, shown
        self._open: dict[str, Server] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close all connections."""
        for server in self._open.values():
            server.__exit__(None, None, None)

    def router(self, seen: Snapshot | None) -> Server:
        """Return a connection to a serving router. Raises `EngineStopped` if no router is serving."""
        if self._named is not None:
            return self._to(self._named)
        serving = [router.address for router in seen.routers if not router.fault] if seen else []
        if not serving:
            message = "no router serves: start one to read accounts and transfers; the health of the cluster needs none"
            raise EngineStopped(ExitCode.UNREACHABLE, message)
        return self._to(serving[0])

    def leaders(self, seen: Snapshot | None) -> list[Server]:
        """Return connections to the leaders of all groups that have one."""
        groups = seen.groups if seen else ()
        candidates = ((group.leader_name, replica) for group in groups if group.leader for replica in group.replicas)
        return [self._to(replica.address) for name, replica in candidates if replica.name == name]

    def read_accounts(self, reading: Reading, seen: Snapshot, ids: Set[bytes]) -> Mapping[bytes, Account]:
        """Read accounts through a router; return none if no router serves."""
        try:
            router = self.router(seen)
        except EngineStopped:
            return {}
        return reading.accounts(router, ids, is_partial=any(group.fault for group in seen.groups))

    def _to(self, address: str) -> Server:
        with self._lock:
            if address not in self._open:
                self._open[address] = Server(address, ANSWER_S, self._shown, without_group=ExitCode.INCOMPLETE)
            return self._open[address]

"""The one look at the cluster that all who have a page open share: every other second or so, however many they are."""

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
"""From beginning to beginning: with the second that a silent part is waited for, it is named within three."""
PAUSE_S_MIN: Final = 0.2
HOT_ACCOUNTS: Final = 10
OPENED_MAX: Final = 100
WATCHED_S: Final = 15.0
"""For so long after somebody wanted to see accounts, each look is at these, too."""

LOG: Final = logging.getLogger(__name__)


class Moment(NamedTuple):
    """What there is to show."""

    number: int
    """Grows with each look."""
    seen: Snapshot
    point: Point
    is_whole: bool
    """Whether it was looked at hot accounts and at what is open, too."""
    accounts: Mapping[bytes, Account]
    """The hot accounts and the parties of open transfers, by id, for their names."""


ReadAccounts = Callable[[Snapshot, Set[bytes]], Mapping[bytes, Account]]
"""Returns those of the given accounts that can be read now. It blocks."""


class Live:
    """Looks while its `run` does."""

    def __init__(self, watch: Watch, *, only_health: bool, read_accounts: ReadAccounts | None = None) -> None:
        """only_health: ask nothing that is about accounts."""
        self._read_accounts = read_accounts
        self._watch, self._only_health = watch, only_health
        self._thread = ThreadPoolExecutor(1, "look")
        """Of its own: many who search during an outage must not keep anybody from seeing it."""
        self.history = History()
        self.now: Moment | None = None
        self.trouble = ""
        """Why there is nothing new to show: one sentence."""
        self._wanted_until_s, self._is_over = 0.0, False
        self._is_wanted, self._looked = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        """Look again and again, until stopped or cancelled."""
        while not self._is_over:
            next_s = time.monotonic() + LOOK_EVERY_S
            self._is_wanted.clear()
            await self._look(not self._only_health and time.monotonic() < self._wanted_until_s)
            looked, self._looked = self._looked, asyncio.Event()
            looked.set()
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._is_wanted.wait(), max(PAUSE_S_MIN, next_s - time.monotonic()))

    async def moment(self) -> Moment | None:
        """Return the last look; None while there was none."""
        if self.now is None:
            await self._next()
        return self.now

    async def whole_moment(self) -> Moment | None:
        """Return one with hot accounts and what is open, as far as the cluster tells these."""
        self._want_all()
        for _ in range(2):  # the look that is under way may have begun without
            if self._only_health or (self.now is not None and self.now.is_whole):
                break
            await self._next()
        return self.now

    def stop(self) -> None:
        """End all `moments`."""
        self._is_over = True
        self._looked.set()
        self._thread.shutdown(wait=False)

    async def moments(self) -> AsyncIterator[Moment]:
        """Yield the last look, then each new one."""
        while not self._is_over:
            self._want_all()
            if self.now is not None:
                yield self.now
            while not (await self._next() or self._is_over):
                pass  # pages say themselves that they get no news

    def _want_all(self) -> None:
        if time.monotonic() > self._wanted_until_s:
            self._is_wanted.set()
        self._wanted_until_s = time.monotonic() + WATCHED_S

    async def _next(self) -> bool:
        """Return once there was another look, or should have been; whether there was."""
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(self._looked.wait(), LOOK_EVERY_S + LOOK_S)
        return False

    async def _look(self, is_whole: bool) -> None:
        hot, opened = (HOT_ACCOUNTS, OPENED_MAX) if is_whole else (0, 0)
        try:
            look = partial(self._watch.look, hot=hot, opened=opened)
            seen = await asyncio.get_running_loop().run_in_executor(self._thread, look)
            accounts = await self._accounts_in(seen)
            self.now = Moment(self.now.number + 1 if self.now else 1, seen, self.history.add(seen), is_whole, accounts)
            self.trouble = ""
        except EngineStopped as stopped:
            self.trouble = str(stopped)
        except Exception:
            LOG.exception("a look at the cluster failed")
            self.trouble = "a look at the cluster failed: the console's log says why"

    async def _accounts_in(self, seen: Snapshot) -> dict[bytes, Account]:
        """Return the accounts that a snapshot mentions. One that cannot be read now keeps its last known name."""
        ids = set(_account_ids(seen))
        if not ids or self._read_accounts is None:
            return {}
        known = {id: account for id, account in self.now.accounts.items() if id in ids} if self.now else {}
        if not self._is_over:
            known |= await asyncio.get_running_loop().run_in_executor(self._thread, self._read_accounts, seen, ids)
        return known


def _account_ids(seen: Snapshot) -> Iterator[bytes]:
    yield from (hot.account for group in seen.heat or () for hot in group.accounts)
    if seen.opened is not None:
        for hold in seen.opened.holds:
            yield from (hold.own.debit_account, hold.own.credit_account)
        for leg in (leg for transaction in seen.opened.transactions for leg in transaction.own.legs):
            yield from (leg.debit_account, leg.credit_account)


# The console's connections: to whichever router serves, and to the replicas that lead.

ANSWER_S: Final = 1.3
"""Of a question: a page may ask two, one after the other."""


class Servers:
    """Opened when first needed, and kept."""

    def __init__(self, named: str | None, shown: Shown | None) -> None:
        """named: the server to ask, whatever others there are."""
        self._named, self._shown = named, shown
        self._open: dict[str, Server] = {}
        self._lock = threading.Lock()

    def close(self) -> None:
        """Disconnect."""
        for one in self._open.values():
            one.__exit__(None, None, None)

    def router(self, seen: Snapshot | None) -> Server:
        """Return a connection to a router that serves; raises `EngineStopped` if none does."""
        if self._named is not None:
            return self._to(self._named)
        serving = [one.address for one in seen.routers if not one.fault] if seen else []
        if not serving:
            words = "no router serves: start one to read accounts and transfers; the health of the cluster needs none"
            raise EngineStopped(ExitCode.UNREACHABLE, words)
        return self._to(serving[0])

    def leaders(self, seen: Snapshot | None) -> list[Server]:
        """Return connections to the leaders of all groups that have one."""
        groups = seen.groups if seen else ()
        leading = ((group.leader_name, one) for group in groups if group.leader for one in group.replicas)
        return [self._to(one.address) for name, one in leading if one.name == name]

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

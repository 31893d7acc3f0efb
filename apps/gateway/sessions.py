"""Keeps one engine client per bearer token, so that every request reaches the engine as its own caller.

The gateway has no credentials for the engine, and never decides what a token may do. A client merges concurrent
transfers into batches, and a batch has one caller. Requests therefore share a client only if their tokens are equal.

A new token is first tried by reading the ledgers. Only a token that the engine accepted can evict another session, so
invalid tokens cannot close the connections of real callers.
"""

import asyncio
import base64
import json
import re
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import Final, NamedTuple

from apps.gateway.outputs import Problem
from apps.gateway.problems import invalid_field, problem_of_fault, quote_value, request_error
from postingengine import AsyncClient, Fault, Ledger, LedgerCodes, NotAllowed

UNVERIFIED_SESSIONS_MAX: Final = 64
"""Most tokens that the engine is checking at the same time."""
IDLE_S_MAX: Final = 300.0
LISTED_LEDGERS_MAX: Final = 20
"""Most ledger codes that an error message lists."""
TOKEN_BYTES_MAX: Final = 16 << 10
ROLE_MISSING: Final = "ROLE_MISSING"

_LEDGER_NUMBER: Final = re.compile(r"(?:(?<= in ledger )|(?<= --ledger ))[0-9]+\b")
_BEARER: Final = re.compile(r"bearer +([A-Za-z0-9._~+/=-]+)", re.IGNORECASE | re.ASCII)


class Session:
    """One caller's client, and the ledgers that this caller has read. Use it only on the event loop."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self.caller: str | None = None
        """The `sub` of the session's token, once the engine has accepted that token."""
        self.requests = 0
        """The number of requests and event streams that are using the session."""
        self.last_used_s = time.monotonic()
        self.is_rejected = False
        """Whether the engine rejected the token when the ledgers were last read."""
        self._codes = LedgerCodes(lambda _: self.read_ledgers())
        self._read_task: asyncio.Task[None] | None = None

    async def read_ledgers(self) -> list[Ledger]:
        """Read all ledgers from the engine. Concurrent calls share one read. Raises `Fault`."""
        if self._read_task is None or self._read_task.done():
            self._read_task = asyncio.create_task(self._load_ledgers())
            # Retrieve the error, because the callers may have stopped waiting.
            self._read_task.add_done_callback(lambda task: task.cancelled() or task.exception())
        await _join_task(self._read_task)
        return self._list_ledgers()

    async def ledger_by_code(self, code: str) -> Ledger:
        """Return the ledger that a request names. Raises `ProblemError` or `Fault`."""
        ledger = await self._find_ledger(code)
        if ledger is None or ledger.code != code:
            codes = [repr(known.code) for known in self._list_ledgers()]
            choices = ", ".join(codes) if 0 < len(codes) <= LISTED_LEDGERS_MAX else "the codes at /v1/ledgers"
            message = f"must be one of {choices}; got {quote_value(code)}"
            raise invalid_field("ledger", message, "LEDGER_UNKNOWN")
        return ledger

    async def ledger_by_number(self, number: int, *, may_exist: bool = True) -> Ledger:
        """Return the ledger of a stored record. Raises `Fault`.

        A refused transfer can name a ledger that does not exist, whose number then serves as its code. Set `may_exist`
        to False for such a transfer to save a read.
        """
        return await self._find_ledger(number, may_exist=may_exist) or Ledger(number, str(number), 0)

    def describe_fault(self, fault: Fault, role_advice: str = "") -> Problem:
        """Describe a fault of this session's client.

        A message about a missing role names its ledger by code, and ends with `role_advice`, which says how the caller
        can do without the role.
        """
        problem = problem_of_fault(fault)
        if fault.reason == ROLE_MISSING:
            codes = {str(ledger.ledger): ledger.code for ledger in self._list_ledgers()}
            problem.detail = _LEDGER_NUMBER.sub(lambda number: codes.get(number[0], number[0]), problem.detail)
            if role_advice:
                problem.detail += f". {role_advice}"
        return problem

    def begin_request(self) -> None:
        """Count a request, and refresh old ledgers without delaying it."""
        self.requests += 1
        self.last_used_s = time.monotonic()
        self._codes.refresh_if_aging()

    def end_request(self) -> None:
        """Stop counting a request."""
        self.requests -= 1

    async def close(self) -> None:
        """Wait for pending transfers, and disconnect from the engine."""
        await self._codes.close()
        if self._read_task is not None:
            self._read_task.cancel()
            await asyncio.wait({self._read_task})
        await self.client.close()

    async def _find_ledger(self, name: str | int, *, may_exist: bool = True) -> Ledger | None:
        if self._codes.refresh_if_aging():
            await self._codes.wait_for_refresh()
        if may_exist and name not in self._codes.ledgers:
            await self.read_ledgers()
        return self._codes.ledgers.get(name)

    def _list_ledgers(self) -> list[Ledger]:
        return [ledger for name, ledger in self._codes.ledgers.items() if isinstance(name, int)]

    async def _load_ledgers(self) -> None:
        try:
            self._codes.store_all((await self.client.ledgers()).values())
        except NotAllowed:
            self.is_rejected = True
            raise
        self.is_rejected = False


class _SessionKey(NamedTuple):
    token: str
    fail_fast: bool


class SessionPool:
    """The sessions of all callers. Use it only on the event loop."""

    def __init__(self, connect: Callable[[str, bool], AsyncClient], *, needs_tokens: bool, sessions_max: int) -> None:
        """Create an empty pool.

        `connect` builds the client for a token and its `fail_fast`. Without `needs_tokens`, all tokens count as equal.
        """
        self.needs_tokens = needs_tokens
        self._connect, self._sessions_max = connect, sessions_max
        self._sessions: OrderedDict[_SessionKey, Session] = OrderedDict()
        """The verified sessions by token, with the least recently used first."""
        self._verifications: dict[_SessionKey, asyncio.Task[None]] = {}
        self._closing: set[asyncio.Task[None]] = set()

    def __len__(self) -> int:
        """Return the number of verified sessions."""
        return len(self._sessions)

    async def acquire(self, authorization: str | None, *, fail_fast: bool = False) -> Session:
        """Return the session for a request's Authorization header. Call its `end_request` afterwards.

        Raises `ProblemError` or `Fault`.
        """
        key = _SessionKey(_parse_token(authorization) if self.needs_tokens else "", fail_fast)
        while (session := self._sessions.get(key)) is None or session.is_rejected:
            await _join_task(self._verifications.get(key) or self._start_verification(key))
        self._sessions.move_to_end(key)
        session.begin_request()
        return session

    def close_idle(self) -> None:
        """Close the sessions that no request has used for a while, such as those of replaced tokens."""
        idle_since_s = time.monotonic() - IDLE_S_MAX
        for key, session in list(self._sessions.items()):
            if key.token and not session.requests and session.last_used_s < idle_since_s:
                self._evict(key)

    async def close(self) -> None:
        """Close all sessions."""
        for verification in self._verifications.values():
            verification.cancel()
        await asyncio.gather(*self._verifications.values(), return_exceptions=True)
        for key in list(self._sessions):
            self._evict(key)
        await asyncio.gather(*self._closing)

    def _start_verification(self, key: _SessionKey) -> asyncio.Task[None]:
        if len(self._verifications) >= UNVERIFIED_SESSIONS_MAX:
            raise request_error(429, "TOO_MANY_TOKENS", "the gateway is checking too many new tokens: retry shortly")
        verification = self._verifications[key] = asyncio.create_task(self._verify(key))
        verification.add_done_callback(lambda task: task.cancelled() or task.exception())
        return verification

    async def _verify(self, key: _SessionKey) -> None:
        """Try a new or rejected token, and keep its session if the engine accepts the token."""
        try:
            if (rejected_session := self._sessions.get(key)) is not None:
                await rejected_session.read_ledgers()
                return
            session = Session(self._connect(*key))
            try:
                await session.read_ledgers()
                session.caller = _read_subject(key.token)
                self._make_room()
            except BaseException:
                await session.close()
                raise
            self._sessions[key] = session
        finally:
            del self._verifications[key]

    def _make_room(self) -> None:
        if len(self._sessions) < self._sessions_max:
            return
        idle_key = next((key for key, session in self._sessions.items() if not session.requests), None)
        if idle_key is None:
            message = (
                f"the gateway has reached its limit of {self._sessions_max} different tokens with requests in "
                "progress: retry, or raise --tokens-max"
            )
            raise request_error(429, "TOO_MANY_TOKENS", message)
        self._evict(idle_key)

    def _evict(self, key: _SessionKey) -> None:
        closing = asyncio.create_task(self._sessions.pop(key).close())
        self._closing.add(closing)
        closing.add_done_callback(self._closing.discard)


def _parse_token(authorization: str | None) -> str:
    bearer = _BEARER.fullmatch(authorization or "")
    if bearer is None:
        message = "this gateway requires a token: send the header `Authorization: Bearer TOKEN`"
        raise request_error(401, "TOKEN_MISSING", message, "Authorization")
    if len(bearer[1]) > TOKEN_BYTES_MAX:
        message = f"the token must have at most {TOKEN_BYTES_MAX} bytes; got {len(bearer[1])}: request fewer claims"
        raise request_error(401, "TOKEN_INVALID", message, "Authorization")
    return bearer[1]


async def _join_task(task: asyncio.Task[None]) -> None:
    """Await a shared task without cancelling it. `asyncio.shield` could log its expected faults."""
    await asyncio.wait((task,))
    task.result()


def _read_subject(token: str) -> str | None:
    """Return a JWT's `sub` without verifying it, or None if the token is no JWT."""
    try:
        return str(json.loads(base64.urlsafe_b64decode(token.split(".")[1] + "=="))["sub"])
    except LookupError, TypeError, ValueError:
        return None

"""The gateway keeps the callers' clients apart, and keeps a bounded number of them."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from apps.gateway import sessions
from apps.gateway.problems import ProblemError
from apps.gateway.sessions import Session, SessionPool
from postingengine import Ledger, NotAllowed
from postingengine.common import ledger_codes
from tests.support.apps.gateway_fakes import FakeClient


class Pool(SessionPool):
    """A pool of two sessions that remembers every client."""

    def __init__(self) -> None:
        super().__init__(self.connect, needs_tokens=True, sessions_max=2)
        self.clients: list[FakeClient] = []

    def connect(self, token: str, fail_fast: bool) -> FakeClient:
        self.clients.append(FakeClient(token))
        if token.startswith("slow"):
            self.clients[-1].may_respond.clear()
        return self.clients[-1]

    async def use(self, token: str) -> Session:
        session = await self.acquire(f"Bearer {token}")
        session.end_request()
        return session

    async def open_tokens(self) -> list[str]:
        await asyncio.gather(*self._closing)
        return [client.token for client in self.clients if not client.is_closed]


@pytest.fixture
async def pool() -> AsyncIterator[Pool]:
    pool = Pool()
    yield pool
    await pool.close()
    assert not await pool.open_tokens()


async def test_gateway_requests_share_a_backend_client_only_if_their_bearer_tokens_are_equal(pool: Pool) -> None:
    first, other, second = await asyncio.gather(*map(pool.use, "aba"))
    assert first is second is not other
    assert await pool.open_tokens() == ["a", "b"]


async def test_full_gateway_session_pool_evicts_the_least_recently_used_idle_session(pool: Pool) -> None:
    for token in "abac":
        await pool.use(token)
    assert await pool.open_tokens() == ["a", "c"]


async def test_gateway_session_pool_never_closes_a_busy_session_and_returns_429_if_all_are_busy(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    busy = [await pool.acquire(f"Bearer {token}") for token in "ab"]
    with pytest.raises(ProblemError) as error:
        await pool.use("c")
    assert error.value.problem.status == 429
    busy[1].end_request()
    monkeypatch.setattr(sessions, "IDLE_S_MAX", -1.0)
    pool.close_idle()
    assert await pool.open_tokens() == ["a"]


async def test_invalid_tokens_are_not_cached_and_evict_no_valid_gateway_session(pool: Pool) -> None:
    await asyncio.gather(*map(pool.use, "ab"))
    for number in range(5):
        with pytest.raises(NotAllowed):
            await pool.use(f"bad{number}")
    assert await pool.open_tokens() == ["a", "b"]


async def test_gateway_limits_concurrent_token_verifications_without_blocking_verified_callers(pool: Pool) -> None:
    await pool.use("a")
    requests = [
        asyncio.create_task(pool.use(f"slow{number}")) for number in range(sessions.UNVERIFIED_SESSIONS_MAX + 1)
    ]
    with pytest.raises(ProblemError, match="too many new tokens"):
        await requests[-1]
    await pool.use("a")
    assert len(await pool.open_tokens()) == 1 + sessions.UNVERIFIED_SESSIONS_MAX
    for request in requests:
        request.cancel()


async def test_gateway_stops_using_a_cached_session_after_the_engine_rejects_its_token(pool: Pool) -> None:
    session = await pool.use("a")
    pool.clients[0].token = "bad"
    with pytest.raises(NotAllowed):
        await session.read_ledgers()
    with pytest.raises(NotAllowed):
        await pool.use("a")


async def test_gateway_session_resolves_a_ledger_added_after_the_session_started(pool: Pool) -> None:
    session = await pool.use("a")
    pool.clients[0].known_ledgers[2] = Ledger(2, "USD", 2)
    assert (await session.ledger_by_code("USD")).ledger == 2


async def test_gateway_refreshes_its_expired_ledger_code_cache_before_use(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ledger_codes, "CODES_AGE_S_MAX", -1)
    session = await pool.use("a")
    pool.clients[0].known_ledgers[1] = Ledger(1, "OLD", 2)
    assert (await session.ledger_by_number(1)).code == "OLD"
    pool.clients[0].known_ledgers = {1: Ledger(1, "EUR", 2), 2: Ledger(2, "OLD", 4)}
    assert (await session.ledger_by_code("OLD")).ledger == 2

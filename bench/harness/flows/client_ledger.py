"""Sends the requests of flows through the Python clients."""

import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from typing import Any, NamedTuple, cast
from uuid import UUID

from bench.harness.flows.ledger import DESCRIPTION, METADATA_KEY, PAGE_ITEMS, FlowLedger, Leg
from operations.common.target import ClusterTarget
from postingengine import AsyncClient, Client, Kind, Result, Transfer
from postingengine.common.ids import has_placement_key


class ClientConnector(NamedTuple):
    """Connects with `AsyncClient`, or with `Client`, which allows only one caller per process."""

    target: ClusterTarget
    addresses: tuple[str, ...]
    ledger: str
    is_blocking: bool = False
    connections: int = 1
    """The number of asyncio clients among which a ledger divides its requests."""

    def create_blocking_client(self) -> Client:
        """Return a new blocking client, which the caller must close."""
        return Client(self.addresses, credentials=self.target.load_identity(), timeout_s=self.target.deadline)

    def create_client(self) -> AsyncClient:
        """Return a new asyncio client, which the caller must close."""
        return AsyncClient(self.addresses, credentials=self.target.load_identity(), timeout_s=self.target.deadline)

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[FlowLedger]:
        """Yield a ledger with new clients."""
        if self.is_blocking:
            with self.create_blocking_client() as blocking_client:
                yield _ClientLedger([cast(AsyncClient, _AwaitableClient(blocking_client))], self.ledger)
        else:
            async with AsyncExitStack() as stack:
                clients = [await stack.enter_async_context(self.create_client()) for _ in range(self.connections)]
                yield _ClientLedger(clients, self.ledger)


class _AwaitableClient:
    """Gives a blocking client the interface of `AsyncClient`. The calls still block."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any] | AsyncIterator[Any]]:
        method = getattr(self._client, name)

        async def call(*args: object, **kwargs: object) -> Any:
            return method(*args, **kwargs)

        async def iterate(*args: object, **kwargs: object) -> AsyncIterator[Any]:
            with closing(method(*args, **kwargs)) as pages:
                for page in pages:
                    yield page

        wrapper = self.__dict__[name] = iterate if name.endswith("_pages") else call
        return wrapper


class _ClientLedger:
    """Implements `FlowLedger` with the calls that the manual's recipes use."""

    def __init__(self, clients: Sequence[AsyncClient], ledger: str) -> None:
        self._clients, self._first_client, self.code = itertools.cycle(clients), clients[0], ledger

    @property
    def _client(self) -> AsyncClient:
        """The client for the next request."""
        return next(self._clients)

    def generate_id(self, debit: UUID) -> UUID:
        return self._first_client.new_id_for(debit).uuid

    async def post(self, leg: Leg, order: str = "") -> bool:
        texts: dict[str, Any] = {}
        if order:
            texts = {"reference": order, "description": DESCRIPTION, "metadata": {METADATA_KEY: order}}
        return (await self._client.post(*leg[1:], ledger=self.code, id=leg.id, **texts)).posted

    async def post_transfers(self, legs: Sequence[Transfer]) -> Sequence[Result]:
        return await self._client.post_chain(legs) if len(legs) > 1 else [await self._client.post_transfer(legs[0])]

    async def post_with_balances(self, leg: Leg) -> int | None:
        result = await self._client.post(*leg[1:], ledger=self.code, id=leg.id, balances=True)
        if result.balances_fault is not None:
            raise result.balances_fault
        return result.debit_balance

    async def post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> bool:
        if originals:
            transfers = [
                Transfer(*leg[1:], self.code, Kind.REVERSE, leg.id, followed=original)
                for leg, original in zip(legs, originals, strict=True)
            ]
        else:
            transfers = [Transfer(*leg[1:], self.code, id=leg.id) for leg in legs]
        return all(result.posted for result in await self._client.post_chain(transfers))

    async def reserve(self, leg: Leg, expires_after_s: int) -> bool:
        result = await self._client.reserve(*leg[1:], ledger=self.code, id=leg.id, expires_after_s=expires_after_s)
        return result.posted

    async def commit(self, reservation: UUID, leg: Leg) -> bool:
        return (await self._client.commit(reservation, *leg[1:], ledger=self.code, id=leg.id)).posted

    async def post_from(self, first_source: UUID, leg: Leg) -> int | None:
        sources, keyed_legs = [first_source, leg.debit], has_placement_key(leg.id.bytes)
        first, _ = await self._client.post_from(
            sources, leg.credit, leg.amount, ledger=self.code, id=leg.id, keyed_legs=keyed_legs
        )
        return first.moved if first.posted else None

    async def read_balance(self, account: UUID) -> int:
        return (await self._client.balance(account)).posted

    async def read_past_balance(self, account: UUID, time_ns: int) -> int:
        return (await self._client.balance_at(account, time_ns)).posted

    async def read_amount(self, transfer: UUID) -> int | None:
        (stored,) = await self._client.transfers([transfer])
        return None if stored is None else stored.moved

    async def list_recent(self, account: UUID) -> Sequence[int]:
        return await self._list_amounts(account=account, newest_first=True)

    async def list_entries(self, account: UUID) -> Sequence[int]:
        async with aclosing(self._client.statement_pages(account, page_entries=PAGE_ITEMS)) as pages:
            return [entry.running_balance for entry in await anext(pages, ())]

    async def list_holds(self, account: UUID) -> Sequence[int]:
        return await self._list_amounts(account=account, open_holds=True)

    async def search(self, order: str, *, by_metadata: bool) -> Sequence[int]:
        if by_metadata:
            return await self._list_amounts(metadata={METADATA_KEY: order}, ledger=self.code)
        return await self._list_amounts(reference=order, ledger=self.code)

    async def _list_amounts(self, **search: Any) -> Sequence[int]:
        """Return the first `PAGE_ITEMS` amounts. A page can be short without being the last."""
        amounts: list[int] = []
        async with aclosing(self._client.transfer_pages(page_transfers=PAGE_ITEMS, **search)) as pages:
            async for page in pages:
                amounts += [stored.moved for stored in page]
                if len(amounts) >= PAGE_ITEMS or not page.next_cursor:
                    break
        return amounts[:PAGE_ITEMS]

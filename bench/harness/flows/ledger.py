"""The requests that flows are made of. Each client, and each system that is compared, implements them."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Final, NamedTuple, Protocol
from uuid import UUID

from postingengine import Result, Transfer

PAGE_ITEMS: Final = 20
DESCRIPTION: Final = "Groceries, main street"
METADATA_KEY: Final = "order"


class RequestFailed(Exception):
    """A request ended without an outcome. The message is a short reason, under which the report counts it."""


class Leg(NamedTuple):
    """One transfer, with its amount in minor units."""

    id: UUID
    debit: UUID
    credit: UUID
    amount: int


class IdGenerator(Protocol):
    """A `FlowLedger` that uses the asyncio client."""

    def generate_id(self, debit: UUID) -> UUID:
        """Return the id that the client would generate for a transfer from an account."""


class ChainLedger(Protocol):
    """A `FlowLedger` that uses one of the Python clients, and can therefore post any payment."""

    code: str
    """The code of the benchmark's ledger."""

    async def post_transfers(self, legs: Sequence[Transfer]) -> Sequence[Result]:
        """Post one transfer or a chain."""


class FlowLedger(Protocol):
    """A connection to a ledger. Amounts are in minor units, and every write may be retried.

    A write returns False or None if it was refused. All methods raise `RequestFailed` or `postingengine.Fault`.
    """

    async def post(self, leg: Leg, order: str = "") -> bool:
        """Post a transfer. With `order`, it has a description, and that text as its reference and in its metadata."""

    async def post_with_balances(self, leg: Leg) -> int | None:
        """Post a transfer, request both new balances, and return the payer's balance."""

    async def post_chain(self, legs: Sequence[Leg], originals: Sequence[UUID] = ()) -> bool:
        """Post all legs or none. With `originals`, each leg reverses its original and has the original's accounts."""

    async def reserve(self, leg: Leg, expires_after_s: int) -> bool:
        """Reserve an amount."""

    async def commit(self, reservation: UUID, leg: Leg) -> bool:
        """Post part of a reservation, and release the remaining amount."""

    async def post_from(self, first_source: UUID, leg: Leg) -> int | None:
        """Pay from `first_source` as far as possible and then from the leg's payer. Return the first source's part."""

    async def read_balance(self, account: UUID) -> int:
        """Return an account's posted balance."""

    async def read_past_balance(self, account: UUID, time_ns: int) -> int:
        """Return an account's posted balance at a booking time."""

    async def read_amount(self, transfer: UUID) -> int | None:
        """Read a transfer and return its amount, or None if the id is unknown."""

    async def list_recent(self, account: UUID) -> Sequence[int]:
        """Read a page of an account's newest transfers, and return their amounts."""

    async def list_entries(self, account: UUID) -> Sequence[int]:
        """Read the first page of an account's statement, and return its running balances."""

    async def list_holds(self, account: UUID) -> Sequence[int]:
        """Read a page of an account's open reservations, and return their amounts."""

    async def search(self, order: str, *, by_metadata: bool) -> Sequence[int]:
        """Find an order's transfers by reference or by metadata, and return their amounts."""


class Connector(Protocol):
    """The settings of a connection. They are pickled for each load process."""

    def connect(self) -> AbstractAsyncContextManager[FlowLedger]:
        """Return a context manager that opens and closes the connection."""

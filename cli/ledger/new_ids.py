"""Generates the id of a transfer or chain, so that the payer's group can check all ids without another group.

The ids of a chain's further legs are hashes of its first id. That derivation must not change, because a retry passes
only the first id, and may come from another release. This module therefore changes the first id instead: it tries new
ids until all derived ids hash to the payer's group. Three legs on four equal groups take 16 attempts on average.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

from operations.common.connection import Server
from postingengine import AsyncClient, Transfer, as_id
from postingengine.ids import has_placement_key, new_id_bytes, new_id_without_placement
from postingengine.sending.routes import Routes

BUILT_LEGS_MAX: Final = 20_000
"""Bounds the legs of all attempts together. Any other id is correct too, but its chain needs other groups."""

BuildLegs: TypeAlias = Callable[[bytes], Sequence[Transfer]]
"""A function that returns a command's legs for a first id."""


def generate_transfer_id(server: Server, payer: bytes) -> bytes:
    """Return a new id for a single transfer. Raises `EngineStopped` if the server belongs to another cluster."""
    if has_placement_key(payer) or (routes := _read_routes(server)) is None:
        return new_id_without_placement(payer)
    return routes.generate_id(payer)


def generate_chain_id(server: Server, payer: bytes, build_legs: BuildLegs) -> bytes:
    """Return a new first id for a chain. Raises `EngineStopped` if the server belongs to another cluster."""
    routes = _read_routes(server)
    return new_id_bytes() if routes is None else find_local_chain_id(routes, payer, build_legs)


def find_local_chain_id(routes: Routes, payer: bytes, build_legs: BuildLegs) -> bytes:
    """Return an id whose legs all hash to the payer's group. If the search finds none, only the first leg does."""
    built_count = 0
    while True:
        legs = build_legs(chain_id := routes.generate_id(payer))
        built_count += max(1, len(legs))
        is_local = routes.group_of_accounts([payer, *(as_id(leg.id) for leg in legs)]) is not None
        if is_local or built_count >= BUILT_LEGS_MAX:
            return chain_id


def _read_routes(server: Server) -> Routes | None:
    """Return the placement of accounts, or None if it is unknown or if no id needs another group."""

    async def read() -> Routes | None:
        async with AsyncClient(server.address, credentials=server.identity, timeout_s=server.deadline_s) as client:
            await client.load_placement()
            return client._get_routes()

    server.verify_cluster()
    routes = asyncio.run(read())
    return routes if routes is not None and routes.claims_ids else None

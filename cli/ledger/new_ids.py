"""Generates the id of a transfer or chain, so that the payer's group can check all ids without another group.

The ids of a chain's further legs are hashes of its first id. That derivation must not change, because a retry passes
only the first id, and may come from another release. This module therefore changes the first id instead: it tries new
ids until all derived ids hash to the payer's group. Three legs on four equal groups take 16 attempts on average.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import reduce
from typing import Final, TypeAlias

from operations.common.connection import Server
from postingengine import AsyncClient, leg_id
from postingengine.common.ids import has_placement_key, new_id_bytes, new_id_without_placement
from postingengine.sending.routes import Routes

ATTEMPTS_MAX: Final = 10_000
"""Bounds the search. Any other id is correct too, but its chain needs other groups."""

LabelPath: TypeAlias = tuple[str, ...]
"""The labels that `leg_id` applies in turn to a chain's first id, to derive the id of another leg."""


def generate_transfer_id(server: Server, payer: bytes) -> bytes:
    """Return a new id for a single transfer. Raises `EngineStopped` if the server belongs to another cluster."""
    if has_placement_key(payer) or (routes := _read_routes(server)) is None:
        return new_id_without_placement(payer)
    return routes.generate_id(payer)


def generate_chain_id(server: Server, payer: bytes, list_labels: Callable[[], Sequence[LabelPath]]) -> bytes:
    """Return a new first id for a chain. Raises `EngineStopped` if the server belongs to another cluster."""
    routes = _read_routes(server)
    return new_id_bytes() if routes is None else find_local_chain_id(routes, payer, list_labels())


def find_local_chain_id(routes: Routes, payer: bytes, labels: Sequence[LabelPath]) -> bytes:
    """Return an id that hashes to the payer's group, as do the derived ids of as many leading labels as possible."""

    def is_remote(chain_id: bytes, path: LabelPath) -> bool:
        derived_id = reduce(lambda id, label: leg_id(id, label).bytes, path, chain_id)
        return routes.group_of_accounts([payer, derived_id]) is None

    best_count, best_id = -1, b""
    for _ in range(ATTEMPTS_MAX):
        chain_id = routes.generate_id(payer)
        local_count = next((index for index, path in enumerate(labels) if is_remote(chain_id, path)), None)
        if local_count is None:
            return chain_id
        best_count, best_id = max((best_count, best_id), (local_count, chain_id))
    return best_id


def _read_routes(server: Server) -> Routes | None:
    """Return the placement of accounts, or None if it is unknown or if no id needs another group."""

    async def read() -> Routes | None:
        async with AsyncClient(server.address, credentials=server.identity, timeout_s=server.deadline_s) as client:
            await client.load_placement()
            return client._get_routes()

    server.verify_cluster()
    routes = asyncio.run(read())
    return routes if routes is not None and routes.claims_ids else None

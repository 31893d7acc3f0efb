"""Finds the group that a new cluster's configuration assigns to an id."""

from collections.abc import Callable

from engine.config import ClusterConfig, initial_settings
from engine.core.placement import compute_account_slot
from engine.core.settings import list_slot_owners
from tests.support.clusters.running_node import identity


def build_locator(config: ClusterConfig) -> Callable[[bytes], int]:
    """Return a function that gives the home group of an account id or a transfer id."""
    settings = initial_settings(config)
    owners = list_slot_owners(settings)
    return lambda id: owners[compute_account_slot(id, settings.hash_seed, settings.placement_hash)]


def accounts_of(config: ClusterConfig, group: int, count: int) -> list[bytes]:
    """Return account ids whose home is the given group."""
    locate = build_locator(config)
    accounts = (account for account in map(identity, range(1, 10_000)) if locate(account) == group)
    return [next(accounts) for _ in range(count)]

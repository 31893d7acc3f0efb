"""Starts simulated clusters as an earlier release did, without chain routing."""

from contextlib import AbstractContextManager
from unittest import mock

from msgspec.structs import replace

from engine.config import initial_settings
from engine.core.settings import ChainRouting


def start_with_routing(stage: ChainRouting) -> AbstractContextManager[object]:
    """Return a context in which new groups log this stage of chain routing with their first settings."""
    return mock.patch(
        "engine.service.maintenance.initial_settings",
        lambda config: replace(initial_settings(config), chain_routing=stage),
    )

"""Turns on chain routing in every group of a running cluster. An interrupted change can be repeated.

1. Every group confirms that it is available, so that a change that cannot finish excludes no router.
2. Every group logs ANNOUNCED. It then rejects routers that do not search for originals in all groups.
3. Every group logs ON. A router that sees this value in any group runs chains on buckets.

Without step 2, a chain could run on buckets while another group still lets an old router refuse its refund.
"""

import asyncio

from engine.core.settings import ChainRouting
from engine.core.settings_change import AdvanceChainRouting
from engine.rpc.faults import CallFailed, Fault
from engine.settings.ledgers import SettingsCoordinator


class ChainRoutingChange(SettingsCoordinator):
    """Turns on chain routing on behalf of one caller."""

    async def turn_on(self) -> None:
        """Take every group through all stages. Raises `CallFailed` if a group is unavailable."""
        for stage in ChainRouting:  # Advancing to OFF logs nothing, and only checks that the group responds.
            change = AdvanceChainRouting(stage)
            responses = await asyncio.gather(*(self._send_change(group, change) for group in self._groups))
            for response in responses:
                if isinstance(response, Fault):
                    raise CallFailed(response)

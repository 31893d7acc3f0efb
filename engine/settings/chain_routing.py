"""Turns on chain routing in every group of a running cluster. An interrupted change can be repeated.

1. Every group confirms that its upgrade is final, so that a change that cannot finish excludes no router.
2. Every group logs ANNOUNCED. It then rejects routers that do not search for originals in all groups.
3. Every group logs ON. A router that sees this value in any group runs chains on buckets.

Without step 2, a chain could run on buckets while another group still lets an old router refuse its refund.
"""

import asyncio

from engine.core.settings import ChainRouting
from engine.core.settings_change import AdvanceChainRouting
from engine.rpc.faults import CallFailed, Fault, Reason, refused
from engine.settings.ledgers import SettingsCoordinator


class ChainRoutingChange(SettingsCoordinator):
    """Turns on chain routing on behalf of one caller."""

    async def turn_on(self) -> None:
        """Take every group through all stages. Raises `CallFailed` if a group is unavailable or not upgraded."""
        for stage in ChainRouting:  # Advancing to OFF logs nothing, and only checks the group's upgrade gate.
            change = AdvanceChainRouting(stage)
            responses = await asyncio.gather(*(self._send_change(group, change) for group in self._groups))
            for group, response in zip(self._groups, responses, strict=True):
                if isinstance(response, Fault):
                    raise CallFailed(_explain_fault(group, response))


def _explain_fault(group: int, fault: Fault) -> Fault:
    if fault.reason != Reason.REQUEST_INVALID:
        return fault
    message = f"group {group} runs a release without chain routing: finish `posting-engine upgrade`, and retry"
    return refused(Reason.CALL_UNKNOWN, message)

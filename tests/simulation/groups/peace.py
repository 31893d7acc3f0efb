"""The final phase of a simulation, which repairs all faults, waits for quiescence and verifies every response."""

import asyncio
from typing import Any

import grpc

from engine import failpoints
from engine.service.resharding.cutover_driver import BACKGROUND_TIMEOUT_S
from engine.upgrade_gate.levels import FORMAT_LEVEL
from postingengine.v1.admin_service_pb2 import AuditRequest, AuditResponse
from tests.simulation.groups.clients import Clients
from tests.simulation.groups.misfortunes import Misfortunes
from tests.simulation.groups.shared_log import SharedLog
from tests.simulation.groups.truth import require
from tests.simulation.groups.wire import CLIENTS
from tests.simulation.groups.workload import HOLD_S_MAX, names_of
from tests.simulation.groups.world import ROUTERS, World

ADMIN = "/postingengine.v1.AdminService/"
HEAL_S_MAX = 5.0
"""The time within which every cross-group transaction must finish after the faults are repaired."""
CALM_S_MAX = 20.0


class Peace:
    """Runs the recovery and verification phase that follows fault injection."""

    def __init__(self, world: World, misfortunes: Misfortunes, clients: Clients) -> None:
        """Attach to the simulated cluster, its fault injector and its clients."""
        self.world, self.rng = world, world.rng
        self._misfortunes, self._clients = misfortunes, clients

    async def make(self) -> None:
        """Repair all faults and wait until the cluster is idle."""
        world = self.world
        world.note("peace")
        world.peace = True
        failpoints.armed = None
        world.wire.heal()
        self._misfortunes.mend()
        for log in world.logs:
            if isinstance(log, SharedLog):
                log.format_level = FORMAT_LEVEL
        for place in world.places.values():
            if not place.alive:
                await place.start()
        for node in world.nodes:
            node.skew_s = 0.0
            if node.replica is not None:
                applier: Any = node.replica.applier
                applier.turn_s_max = 0.002
        # A new group has no leader before its cutover, which it attempts again only after a lost probe has timed out.
        limit_s = CALM_S_MAX + BACKGROUND_TIMEOUT_S
        await world.until(lambda: all(map(self._is_led, world.groups)), limit_s, "no leaders in peace")
        await self._rest()

    async def judge(self) -> None:
        """Resend every request, then check the transit balances and audit each group."""
        world = self.world
        chains = list(self._clients.asked)
        for first in range(0, len(chains), 20):
            left, until_s = chains[first : first + 20], world.loop.time() + CALM_S_MAX
            while left:
                left = await self._clients.post(self.rng.choice(ROUTERS), left, 5.0)
                world.check()
                require(world.loop.time() < until_s, f"LIVENESS: no outcome for {[names_of(one) for one in left]}")
        await self._rest()
        await world.until(self._placed_alike, CALM_S_MAX, "the groups do not agree where accounts are")
        world.truth.check_transits(len(world.groups))
        for group in world.groups:
            await self._audit(group)

    async def _rest(self) -> None:
        """Wait until the cluster is idle.

        Router calls must end first, because they can briefly reopen a transaction.
        """
        world = self.world
        await world.until(
            lambda: not any(one.calls.running for one in world.routers), CALM_S_MAX, "a call does not end"
        )
        await world.until(lambda: not world.open_chains(), HEAL_S_MAX, "a chain does not end")
        await world.until(self._nothing_held, HEAL_S_MAX + HOLD_S_MAX, "a hold does not end")
        await world.until(self._agreed, HEAL_S_MAX, "the replicas do not agree")

    async def _audit(self, group: int) -> None:
        world = self.world
        audit = AuditResponse.FromString(await self._audited(group)).groups[0]
        require(audit.balanced and not audit.open_chains, f"I9: the audit of group {group} at rest: {audit}")
        for node in world.replicas(group):
            assert node.replica is not None
            reserved = node.replica.machine.ledger_state.account_rows()[:, 6:10]
            require(not reserved.any(), f"I7: {node.address} has something reserved at rest")

    async def _audited(self, group: int) -> bytes:
        """Request an audit from the leader, retrying because an election may follow soon after the repairs."""
        world, request = self.world, AuditRequest().SerializeToString()
        until_s = world.loop.time() + CALM_S_MAX
        while True:
            leader = world.leader(group)
            try:
                if leader is not None:
                    return await world.wire.call(CLIENTS, leader.address, ADMIN + "Audit", request, 2.0, ())
            except grpc.aio.AioRpcError as error:
                world.note(f"the audit of group {group} is asked for again: {error.details()}")
            require(world.loop.time() < until_s, f"LIVENESS: nobody audits group {group}")
            await asyncio.sleep(0.05)

    def _is_led(self, group: int) -> bool:
        """Return whether exactly one replica of the group believes that it leads."""
        return sum(node.leads for node in self.world.replicas(group)) == 1

    def _placed_alike(self) -> bool:
        """Return whether all groups agree on the slots. Epochs may differ, because a leaderless group can miss one."""
        found = [self.world.book_settings(group) for group in self.world.groups]
        return len({None if one is None else one.slots for one in found}) == 1

    def _nothing_held(self) -> bool:
        books = [node.replica.machine.ledger_state for node in self.world.nodes if node.replica is not None]
        return not any(
            ledger_state.open_reservation_count or ledger_state.open_transaction_count for ledger_state in books
        )

    def _agreed(self) -> bool:
        return all(
            len({node.replica.machine.applied_index if node.replica else -1 for node in self.world.replicas(group)})
            == 1
            for group in self.world.groups
        )

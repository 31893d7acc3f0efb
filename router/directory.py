"""The router's view of the cluster: a client per group, the assignment of accounts to groups, and the access roles."""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

import grpc
import numpy as np
import numpy.typing as npt

from engine.config import ClusterConfig, GroupConfig, initial_settings
from engine.core.pinned_accounts import NO_PINNED_ACCOUNTS, PinnedAccounts, unpack_ids
from engine.core.placement import compute_account_slots
from engine.core.roles import Roles
from engine.core.settings import LEGACY_HASH_VERSION, ChainRouting, Ledger, Settings, SlotRange, list_slot_owners
from engine.pacing.waits import ADAPTIVE_TIMEOUT_S_MAX
from engine.rpc import faults
from engine.rpc.direct_routes import build_routes_metadata
from engine.rpc.faults import CallFailed, Reason
from engine.rpc.groups.group_client import SEARCHES_ORIGINALS, GroupClient, create_group_client
from engine.rpc.tcp_transport.frames import Metadata
from engine.rpc.tls.certificates import Security
from engine.upgrade_gate.levels import describe_too_old, is_too_old
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse as Description
from router.admin.replicas import REPLICA_TIMEOUT_S, ReplicaStatusCache, now_s, read_roles
from router.reading.fan_out import cancel_on_exit, retry_on_placement_change

# Maps accounts to slots and slots to groups, for whole batches at once.


class Placement:
    """One version (epoch) of the assignment of accounts to groups, by their hash slots or else by their pins."""

    def __init__(self, settings: Settings, pinned_accounts: PinnedAccounts = NO_PINNED_ACCOUNTS) -> None:
        """Build the table of each hash slot's group. Raises ValueError unless every slot has exactly one group."""
        self.settings, self.pinned_accounts = settings, pinned_accounts
        self.epoch = settings.placement_epoch
        self.hash_seed = settings.hash_seed
        self.placement_hash = settings.placement_hash
        self.group_of_slot: npt.NDArray[np.uint16] = np.array(list_slot_owners(settings), np.uint16)
        """The group that owns each of the hash slots to which account ids map, shape (4096,)."""
        self.groups = sorted(set(self.group_of_slot.tolist()))
        self.single_group: int | None = self.groups[0] if len(self.groups) == 1 else None
        """The group that owns every account, or None if there are several groups.

        With a single group no routing is needed.
        """

    def groups_of_ids(self, ids: Sequence[bytes]) -> npt.NDArray[np.uint16]:
        """Return the home group of each account id, shape (n,).

        An id that is not 16 bytes long is assigned to the first group, which refuses it.
        """
        invalid_items = [item for item, account in enumerate(ids) if len(account) != 16]
        if invalid_items:
            ids = [account if len(account) == 16 else bytes(16) for account in ids]
        id_words = np.frombuffer(bytearray().join(ids), np.uint64).reshape(-1, 2)
        groups = self.groups_of_words(id_words)
        if invalid_items:
            groups[invalid_items] = self.groups[0]
        return groups

    def groups_of_words(self, ids: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint16]:
        """Return the home group of each account id in a C-contiguous array of shape (n, 2)."""
        slots = compute_account_slots(ids, 0, self.hash_seed, self.placement_hash)
        return self.pinned_accounts.correct_homes(ids, self.group_of_slot.take(slots))

    def home_group(self, account: bytes) -> int:
        """Return the home group of one account."""
        return int(self.groups_of_ids([account])[0])


PLACEMENT_REFRESH_S: Final = 5.0

logger = logging.getLogger(__name__)


def _create_client(config: ClusterConfig, section: GroupConfig, security: Security | None) -> GroupClient:
    client = create_group_client(config, section, security)
    client.detect_outages(withholds_requests=True)
    return client


class ClusterDirectory:
    """Holds the group clients, the current placement and the roles, and refreshes them from the nodes.

    The placement comes from cluster.yml until a node has sent the logged settings. That placement can be wrong for an
    existing cluster, so call `wait_until_loaded` before routing accounts.
    """

    def __init__(
        self,
        config: ClusterConfig,
        security: Security | None = None,
        client_to: Callable[..., GroupClient] | None = None,
    ) -> None:
        """Create a client for every group, using `client_to` if it is given. No request is sent yet."""
        self._make_client, self._security = client_to or _create_client, security
        self.config = config
        self.placement = Placement(initial_settings(config))
        self._known_epoch = 0
        """The epoch of the last placement that a node has sent."""
        self.clients = dict[int, GroupClient]()
        self.unique_ids = config.unique_ids is True
        """Whether cluster.yml or any node has reported the setting `unique_ids`."""
        self.roles: Roles | None = None
        """The newest access-control roles that any node has reported, or None before the first report."""
        self.add_groups(config)
        self.replicas = ReplicaStatusCache()
        self.ids_always_unique = False
        """Whether a node has reported that the cluster never had several groups without `unique_ids`."""
        self._too_old_message = ""
        """The error about the first replica that was too old for this router, or empty."""
        self.chain_routing = ChainRouting.OFF
        """The latest stage of chain routing that any node has reported."""
        self.routing_metadata: Metadata = ()
        """The metadata by which a request states that it follows `chain_routing`."""
        self._warned_unknown_roles = False
        """Whether the warning about roles from a newer release has been logged."""
        self.loaded = asyncio.Event()
        """Set after a node has sent the assignment of accounts to groups that the cluster has logged."""
        self._refreshing: asyncio.Task[None] | None = None
        self._slow_requests = dict[str, asyncio.Task[Description | None]]()
        """The one long-running status request per replica, which continues after its caller stops waiting."""

    def add_groups(self, config: ClusterConfig) -> None:
        """Adopt a reloaded cluster.yml, and create clients for its new groups."""
        self.config = config
        self.unique_ids |= config.unique_ids is True
        for section in config.groups:
            if section.group not in self.clients:
                self.clients[section.group] = self._make_client(config, section, self._security)
                self.clients[section.group].known_placement_epoch = self._known_epoch
                self.clients[section.group].known_roles_version = -1 if self.roles is None else self.roles.version

    @property
    def groups(self) -> list[int]:
        """The groups that serve accounts, in ascending order.

        An added group is included after it owns accounts. That holds even if this router's cluster.yml does not list
        it, in which case `client` raises an error.
        """
        return sorted((self.clients.keys() - self.added_groups) | set(self.placement.groups))

    async def ensure_current(self, deadline_s: float) -> None:
        """Wait until the assignment of accounts to groups is loaded, and refresh it if an added group may own accounts
        by now.
        """
        await self.wait_until_loaded(deadline_s)
        if self.added_groups - set(self.groups):
            await self.refresh()

    @property
    def added_groups(self) -> set[int]:
        """The groups that were added by resharding, according to the logs or cluster.yml, or that the file omits."""
        configured_groups = {section.group for section in self.config.groups if section.splits is not None}
        return configured_groups.union(self.replicas.source_groups, set(self.placement.groups) - self.clients.keys())

    def source_group(self, group: int) -> int | None:
        """Return the source group from which `group` took over half of the accounts, or None for an initial group.

        Raises `CallFailed` if cluster.yml does not list the group.
        """
        self.client(group)
        configured_source = next((section.splits for section in self.config.groups if section.group == group), None)
        return self.replicas.source_groups.get(group, configured_source)

    @property
    def direct_post_addresses(self) -> list[str]:
        """The addresses at which clients may post directly to a leader.

        The list is empty if there are several groups, because no leader then owns the accounts of every transfer.
        """
        clients = list(self.clients.values())
        return clients[0].direct_post_addresses if len(clients) == 1 else []

    def build_routes_metadata(self, *, is_for_posts: bool) -> Metadata:
        """Return the stream header that lets clients post to the leaders of several groups, or read from them."""
        if not self.loaded.is_set():
            return ()
        addresses = {group: client.direct_post_addresses for group, client in self.clients.items()}
        return build_routes_metadata(self.placement.settings, addresses, claims_ids=is_for_posts and self.unique_ids)

    async def close(self) -> None:
        """Cancel pending status requests and close all group clients."""
        for task in self._slow_requests.values():
            task.cancel()
        await asyncio.gather(*(client.close() for client in self.clients.values()))

    def client(self, group: int) -> GroupClient:
        """Return a group's client. Raises `CallFailed` if this router's cluster.yml does not list the group."""
        if group not in self.clients:
            message = f"the router's cluster.yml is missing group {group}; bring the file up to date, and reload it"
            raise CallFailed(faults.unavailable(Reason.GROUP_UNKNOWN, message))
        return self.clients[group]

    def reports_resource(self, group: int, resource: str) -> bool:
        """Return whether the latest status of a group's replica lists a resource among its capacities."""
        return any(
            capacity.resource == resource
            for report in filter(None, map(self.replicas.last_report, self.client(group).addresses))
            for section in report.description.groups
            for replica in section.replicas
            for capacity in replica.capacities
        )

    async def wait_until_loaded(self, deadline_s: float) -> None:
        """Wait until a node has sent the assignment of accounts to groups, or until a deadline on the monotonic clock.

        A timeout is not an error, because no request can be misrouted while no node responds. Raises `CallFailed` if
        only replicas that are too old have responded.
        """
        if not self.loaded.is_set():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.loaded.wait(), 0 if self._too_old_message else deadline_s - now_s())
            if self._too_old_message and not self.loaded.is_set():
                raise CallFailed(faults.unavailable(Reason.CALL_UNKNOWN, self._too_old_message))

    async def run_with_placement[T](self, work: Callable[[], Awaitable[T]], deadline_s: float) -> T:
        """Run `work`, and retry it under a refreshed placement if accounts have moved. Raises `CallFailed`."""
        await self.wait_until_loaded(deadline_s)
        return await retry_on_placement_change(work, lambda: self.placement.epoch, lambda _: self.refresh(), deadline_s)

    async def refresh_periodically(self) -> None:
        """Refresh the placement and the roles periodically until cancelled."""
        while True:
            try:
                await self.refresh()
            except Exception:  # Keep the loop alive, because the next response may be valid.
                logger.exception(
                    "could not refresh the cluster's placement and roles from the nodes; if this repeats, report it "
                    "as a bug"
                )
            await asyncio.sleep(PLACEMENT_REFRESH_S if self.loaded.is_set() else 0.1)

    async def refresh_shared(self) -> None:
        """Refresh the placement and the roles, sharing one refresh among concurrent callers."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.create_task(self.refresh())
        await asyncio.shield(self._refreshing)

    async def refresh(self) -> None:
        """Query all groups concurrently and adopt any newer placement or roles.

        Return as soon as the placement changes.
        """
        epoch = self.placement.epoch
        tasks = [asyncio.create_task(self._fetch_newer_description(client)) for client in self.clients.values()]
        with cancel_on_exit(tasks):
            for next_done in asyncio.as_completed(tasks):
                description = await next_done
                if description is not None:
                    self._adopt(description)
                if self.placement.epoch != epoch:
                    break

    def _adopt(self, description: Description) -> None:
        self.unique_ids |= description.unique_ids
        if description.chain_routing > self.chain_routing:
            self.chain_routing, self.routing_metadata = ChainRouting(description.chain_routing), (SEARCHES_ORIGINALS,)
        self.ids_always_unique |= description.ids_always_unique
        if self._has_new_roles(description):
            self.roles = roles = read_roles(description) or self.roles
            for client in self.clients.values():
                client.known_roles_version = -1 if roles is None else roles.version
        if self._has_new_placement(description):
            try:
                self.placement = Placement(settings_from_description(description), _read_pinned_accounts(description))
            except ValueError as error:
                logger.warning(
                    "a node reported an invalid map of accounts to groups: %s; keeping the previous map", error
                )
                return
            self._known_epoch = self.placement.epoch
            for client in self.clients.values():
                client.known_placement_epoch = self._known_epoch
            self.loaded.set()

    def _is_newer(self, description: Description) -> bool:
        has_new_setting = description.unique_ids and not self.unique_ids
        has_new_setting |= description.ids_always_unique and not self.ids_always_unique
        has_new_setting |= description.chain_routing > self.chain_routing
        return has_new_setting or self._has_new_placement(description) or self._has_new_roles(description)

    def _has_new_placement(self, description: Description) -> bool:
        return not self.loaded.is_set() or description.placement_epoch > self.placement.epoch

    def _has_new_roles(self, description: Description) -> bool:
        """Return whether a replica's description of the cluster has newer access-control roles than this router.

        Unreadable roles from a later release leave the old roles in force. A replica without settings reports no
        roles, which must not pass for the policy `off`.
        """
        if not description.placement_epoch or (description.roles_summary and not description.roles):
            return False
        roles = read_roles(description)
        if roles is None and not self._warned_unknown_roles:
            self._warned_unknown_roles = True
            logger.warning("the cluster has roles that this router does not know: upgrade this router")
        return roles is not None and (self.roles is None or roles.version > self.roles.version)

    async def _fetch_newer_description(self, client: GroupClient) -> Description | None:
        """Query all replicas of a group, and return the first description with a newer placement or newer roles, or
        None.

        All replicas are queried because any one of them may be down or lagging.
        """
        sent_s = now_s()
        tasks = [asyncio.create_task(self._query_replica(client, address)) for address in client.addresses]
        pending_tasks, descriptions, newer_description = set(tasks), list[Description](), None
        with cancel_on_exit(tasks):
            while pending_tasks and newer_description is None:
                _, pending_tasks = await asyncio.wait(pending_tasks, return_when=asyncio.FIRST_COMPLETED)
                descriptions = [
                    description for task in tasks if task.done() and (description := task.result()) is not None
                ]
                newer_description = next(filter(self._is_newer, descriptions), None)
        if descriptions:
            client.responsiveness.record_response(is_call=False)
        elif self.loaded.is_set():  # Before the first response, the cluster may still be starting.
            client.responsiveness.record_timeout(sent_s, is_call=False)
        return newer_description

    async def _query_replica(self, client: GroupClient, address: str) -> Description | None:
        """Query one replica and wait briefly. A response that arrives later is adopted in the background."""
        if address in self._slow_requests and not self._slow_requests[address].done():
            return await self._describe_replica(client, address, REPLICA_TIMEOUT_S)
        task = self._slow_requests[address] = asyncio.create_task(
            self._describe_replica(client, address, ADAPTIVE_TIMEOUT_S_MAX)
        )
        await asyncio.wait({task}, timeout=REPLICA_TIMEOUT_S)
        if task.done():
            return None if task.cancelled() else task.result()
        task.add_done_callback(partial(self._adopt_late_response, client))
        return None

    def _adopt_late_response(self, client: GroupClient, task: asyncio.Task[Description | None]) -> None:
        if not task.cancelled() and (description := task.result()) is not None:
            client.responsiveness.record_response(is_call=False)
            self._adopt(description)

    async def _describe_replica(self, client: GroupClient, address: str, timeout_s: float) -> Description | None:
        """Return a replica's description of the cluster, or None if it is unreachable, is too old or has not logged any
        settings yet.
        """
        try:
            description = await self.replicas.fetch_description(client, address, timeout_s)
        except grpc.aio.AioRpcError:
            return None
        replicas = (replica for group in description.groups for replica in group.replicas)
        if any(replica.version and is_too_old(replica.format_level) for replica in replicas):
            if not self._too_old_message:
                self._too_old_message = describe_too_old(f"the replica at {address}")
                logger.error(self._too_old_message)
            return None
        return description if any(group.slots for group in description.groups) else None


def _read_pinned_accounts(description: Description) -> PinnedAccounts:
    return PinnedAccounts(
        {account: group.group for group in description.groups for account in unpack_ids(group.pinned_accounts)}
    )


def settings_from_description(description: Description) -> Settings:
    """Extract the replicated settings from a cluster description."""
    return Settings(
        cluster_id=description.cluster_id,
        hash_seed=description.hash_seed,
        ledgers=tuple(Ledger(ledger.ledger, ledger.code, ledger.scale) for ledger in description.ledgers),
        slots=tuple(
            SlotRange(group.group, slot_range.first, slot_range.last)
            for group in description.groups
            for slot_range in group.slots
        ),
        placement_epoch=description.placement_epoch,
        placement_hash=description.placement_hash or LEGACY_HASH_VERSION,
        unique_ids=description.unique_ids,
    )

"""A node's AdminService, which reports on and manages its own group from this replica's point of view."""

from collections.abc import Callable
from itertools import filterfalse
from math import ceil
from typing import Final

from engine.access.callers import get_caller_identity
from engine.config import (
    ReplicaConfig,
    SecurityConfig,
    get_effective_roles,
    requires_tls,
    resolve_wildcard,
    settings_differences,
)
from engine.core.format_pin import is_pin
from engine.core.roles import Roles, encode_roles
from engine.core.settings import Settings
from engine.peer.v1.peer_service_pb2 import ChangeLedgersRequest, ChangeLedgersResponse
from engine.process.capacities import build_capacity_messages
from engine.process.process import installed_version
from engine.replication.interface import LogStatus, MembershipChangeRefused, NotProposed, ReplicaStatus, Role
from engine.replication.new_group_log import NewGroupLog
from engine.rpc.faults import (
    FAILED_PRECONDITION,
    INVALID_ARGUMENT,
    MILLISECOND_NS,
    CallFailed,
    Fault,
    Reason,
    fault_to_status,
    statistics_disabled,
)
from engine.rpc.groups.group_client import CALLER_KEY, GroupClient
from engine.rpc.groups.group_client import epoch_metadata as by_epoch
from engine.rpc.grpc.server import Context, deadline_s
from engine.rpc.tls.certificates import unprotected_port_warnings
from engine.service.backups.standby import STANDBY_FAULT, ArchiveLog
from engine.service.callers import caller_identity
from engine.service.capacities import list_capacities
from engine.service.health_monitors import LAST_CONTACT_S_MAX
from engine.service.hot_accounts.statistics import HotAccountReport, SplitAdvice
from engine.service.reading.audit import audit
from engine.service.reading.day_report import report_day
from engine.service.reading.entry_sums import EntrySums
from engine.service.reading.open_list import BlockingGroupsLookup, list_open
from engine.service.reading.settings import read_settings, select_listed_cursors
from engine.service.reading.statements import StatementReader
from engine.service.replica import Replica
from engine.service.resharding.placement_reports import add_pinned_accounts
from engine.settings.admin_methods import SettingsMethods
from engine.settings.ledgers import (
    CHANGE_LEDGERS,
    SendSettingsRequest,
    ledger_messages,
    open_ledgers,
    unopened_ledger_warnings,
)
from engine.settings.roles import RoleChanges
from engine.upgrade_gate.levels import FORMAT_LEVEL
from postingengine.v1.admin_service_pb2 import (
    AcceptTimeRequest,
    AcceptTimeResponse,
    AuditRequest,
    AuditResponse,
    ChangeReplicasRequest,
    ChangeReplicasResponse,
    ChangeRolesRequest,
    ChangeRolesResponse,
    DescribeClusterRequest,
    DescribeClusterResponse,
    GroupDescription,
    GroupHeat,
    HotAccount,
    ListOpenRequest,
    ListOpenResponse,
    ReadSettingsRequest,
    ReadSettingsResponse,
    ReplicaDescription,
    ReplicaRole,
    ReportHeatRequest,
    ReportHeatResponse,
    ServedAt,
    SlotRange,
    StandbyPlace,
    TransferLeadershipRequest,
    TransferLeadershipResponse,
)
from postingengine.v1.day_report_pb2 import ReportDayRequest, ReportDayResponse
from postingengine.v1.entry_sums_pb2 import SumEntriesRequest, SumEntriesResponse
from postingengine.v1.types_pb2 import Consistency

# Building the hot-account report of this replica's group.

ACCOUNTS_DEFAULT: Final = 10
_STALE_READ: Final = Consistency(stale=Consistency.Stale())
_NOT_MEASURED_MESSAGE: Final = (
    "hot accounts are not measured: set the policy of hot_accounts in cluster.yml to advise, and restart the node"
)


async def report_hot_accounts(replica: Replica, request: ReportHeatRequest, deadline_s: float) -> ReportHeatResponse:
    """Report this group's hot accounts; only a leader measures them. Raises `CallFailed`."""
    group = replica.identity.group
    if request.groups and group not in request.groups:
        return ReportHeatResponse()
    replica.require_leader()
    if not replica.hot_accounts.is_on:
        return ReportHeatResponse(
            groups=[GroupHeat(group=group, fault=fault_to_status(statistics_disabled(_NOT_MEASURED_MESSAGE)))]
        )
    accounts_max = request.accounts_per_group or ACCOUNTS_DEFAULT
    report = await replica.read(
        _STALE_READ, deadline_s, lambda: replica.hot_accounts.report(accounts_max, only_unsplit=request.only_unsplit)
    )
    window = report.window
    group_report = GroupHeat(
        group=group,
        replica=replica.identity.replica.id,
        window_ns=window.length_ns,
        transfers=window.transfers,
        crossing=window.cross_group,
        accounts=[_build_hot_account(advice, report) for advice in report.advice],
        tested_codes=report.tested_codes,
    )
    return ReportHeatResponse(groups=[group_report])


def _build_hot_account(advice: SplitAdvice, report: HotAccountReport) -> HotAccount:
    activity, window = advice.activity, report.window
    return HotAccount(
        account=activity.account,
        debits=activity.debits,
        credits=activity.credits,
        crossing=activity.cross_group,
        missed_max=activity.missed_max,
        share_percent=window.share_percent(activity),
        transfers_per_s=window.per_s(activity.entries),
        split_advised=advice.split,
        reason=advice.reason,
        code=report.codes.get(activity.account, 0),
    )


# The engine version that was installed when this process started.


VERSION: Final = installed_version()
"""The running engine version.

It is read once, because an upgrade changes the installed version but not this process.
"""


ROLES = {
    Role.LEADER: ReplicaRole.REPLICA_ROLE_LEADER,
    Role.FOLLOWER: ReplicaRole.REPLICA_ROLE_FOLLOWER,
    Role.CANDIDATE: ReplicaRole.REPLICA_ROLE_CANDIDATE,
}
RESPONSE_MARGIN_S: Final = 0.5
"""Time reserved from the caller's deadline, so that the response can still name unavailable groups."""
NEXT_LEADER_TIMEOUT_S: Final = 1.0
"""Timeout for handing Raft leadership to another replica within one call.

The same timeout then applies to learning the new leader's name.
"""


def _add_roles(description: DescribeClusterResponse, request: DescribeClusterRequest, roles: Roles) -> None:
    """Add the roles that a router is missing."""
    description.roles_summary = encode_roles(Roles(roles.version, roles.policy))
    if not request.HasField("known_roles_version") or request.known_roles_version < roles.version:
        description.roles = encode_roles(roles)


class AdminServicer(SettingsMethods[Context]):
    """Serves AdminService for one group. A router merges the responses of all groups."""

    def __init__(
        self,
        replica: Replica,
        statements: StatementReader,
        waits_for: BlockingGroupsLookup,
        client: Callable[[int], GroupClient],
    ) -> None:
        """Set up the service. `client` returns the client for a group, and raises `CallFailed` for an unknown group."""
        self._replica, self._statements, self._waits_for, self._client = replica, statements, waits_for, client
        self._entry_sums = EntrySums(replica, statements)
        self._account_counter = replica.pipeline.table_budget.account_counter
        self._default_timeout_s = replica.identity.config.limits.read_deadline_ms_default / 1000

    async def DescribeCluster(self, request: DescribeClusterRequest, context: Context) -> DescribeClusterResponse:  # noqa: N802
        """Describe the cluster from this replica's local knowledge. This works even before the group has settings."""
        await self._account_counter.update(self._replica.machine.ledger_state)
        config, settings = self._replica.identity.config, self._replica.machine.ledger_state.settings
        principal = get_caller_identity(context)
        cold_storage = self._replica.machine.store.cold_storage
        description = DescribeClusterResponse(
            cluster_id=config.cluster_id,
            hash_seed=config.hash_seed,
            unique_ids=config.unique_ids is True,
            groups=self._describe_groups(settings),
            differences=unprotected_port_warnings(config),
            has_certificates=isinstance(config.security, SecurityConfig),
        )
        if settings is not None:
            description.placement_epoch, description.placement_hash = settings.placement_epoch, settings.placement_hash
            description.hash_seed, description.chain_routing = settings.hash_seed, settings.chain_routing
            description.unique_ids |= settings.unique_ids
            description.ids_always_unique = settings.unique_ids and self._replica.machine.ledger_state.ids_always_unique
            description.ledgers.extend(ledger_messages(open_ledgers(settings)))
            description.differences.extend(
                (*unopened_ledger_warnings(settings), *settings_differences(config, settings))
            )
        if config.standby is not None:
            description.differences.append(STANDBY_FAULT.message)
        if cold_storage is not None:
            description.differences.extend(cold_storage.list_problems())
        for group in description.groups:
            if group.group == self._replica.identity.group:
                await self._add_subscriptions(group, request)
        if settings is not None and principal is not None and principal.is_member:
            _add_roles(description, request, get_effective_roles(config, settings))
        if settings is not None:
            add_pinned_accounts(description, request, settings, is_trusted=principal is None or principal.is_member)
        return description

    async def ListOpen(self, request: ListOpenRequest, context: Context) -> ListOpenResponse:  # noqa: N802
        """List a page of the group's open cross-group transactions and reservations."""
        return await list_open(self._replica, self._waits_for, request, deadline_s(context, self._default_timeout_s))

    async def Audit(self, request: AuditRequest, context: Context) -> AuditResponse:  # noqa: N802
        """Audit this group's books for consistency."""
        return await audit(self._replica, request, deadline_s(context, self._default_timeout_s))

    async def ReportHeat(self, request: ReportHeatRequest, context: Context) -> ReportHeatResponse:  # noqa: N802
        """Report the accounts with the most transfer traffic in this group."""
        return await report_hot_accounts(self._replica, request, deadline_s(context, self._default_timeout_s))

    async def TransferLeadership(  # noqa: N802
        self, request: TransferLeadershipRequest, _: Context
    ) -> TransferLeadershipResponse:
        """Transfer Raft leadership to the named replica, or to any suitable replica if none is named.

        Return the current leader. If the handover has not finished, also return the condition that it is waiting for.
        """
        replica = self._replica
        self._require_changeable(request.group)
        names = replica.members.peers.keys()
        if request.replica and request.replica not in names:
            message = f"group {request.group} has no replica {request.replica[:80]!r}; its replicas are {sorted(names)}"
            raise CallFailed(Fault(INVALID_ARGUMENT, Reason.REQUEST_INVALID, message, field="replica"))
        replica.require_leader()
        waits_for = ""
        if request.replica != replica.identity.replica.id:
            if reason := explain_leadership_refusal(replica.log.status(), request.replica, request.group):
                raise CallFailed(Fault(FAILED_PRECONDITION, Reason.LEADER_UNCHANGED, reason))
            candidates = [request.replica] if request.replica else []
            waits_for = await replica.transfer_leadership(*candidates, within_s=NEXT_LEADER_TIMEOUT_S)
        return TransferLeadershipResponse(leader=await replica.leader(NEXT_LEADER_TIMEOUT_S), waits_for=waits_for)

    async def AcceptTime(self, request: AcceptTimeRequest, _: Context) -> AcceptTimeResponse:  # noqa: N802
        """Move the group's time forward to its wall clocks, if the caller's clock agrees with them."""
        replica = self._replica
        self._require_changeable(request.group)
        if not replica.leads_log:
            raise CallFailed(replica.not_leader_fault())
        if (clock_ns := replica.clock.find_clock_near(request.time)) is None:
            message = (
                f"the time of group {request.group} was not changed, because most of the clocks that its leader knows "
                "are over ten seconds from the caller's: correct the wrong clock first, which `describe` shows"
            )
            raise CallFailed(Fault(FAILED_PRECONDITION, Reason.CLOCKS_DIFFER, message, field="time"))
        step_ns = replica.clock.accept_step(clock_ns) if replica.is_leader else 0
        replica.clock_exchange.check()
        return AcceptTimeResponse(step=step_ns)

    async def ChangeReplicas(  # noqa: N802
        self, request: ChangeReplicasRequest, _: Context
    ) -> ChangeReplicasResponse:
        """Take the next step of a membership change towards the requested set of voting replicas."""
        self._require_changeable(request.group)
        try:
            change = self._replica.log.change_voters(request.replicas)
        except NotProposed as error:
            raise CallFailed(self._replica.not_leader_fault()) from error
        except MembershipChangeRefused as error:
            message = f"group {request.group}: {error}"
            raise CallFailed(Fault(FAILED_PRECONDITION, Reason.REPLICAS_UNCHANGED, message)) from error
        return ChangeReplicasResponse(replicas=change.voters, waits_for=change.waits_for)

    def _require_changeable(self, group: int) -> None:
        """Raise `CallFailed` unless this node may change the leader, voters and time of `group`."""
        own_group = self._replica.identity.group
        if group != own_group:
            message = f"this node serves group {own_group}, not group {group}; send the request to a router"
            raise CallFailed(Fault(INVALID_ARGUMENT, Reason.GROUP_UNKNOWN, message, field="group"))
        if self._replica.identity.config.standby is not None:
            message = "a standby cluster has no leaders or voters; promote the standby first"
            raise CallFailed(STANDBY_FAULT._replace(message=message))

    async def ChangeRoles(self, request: ChangeRolesRequest, context: Context) -> ChangeRolesResponse:  # noqa: N802
        """Change roles in every group, as a router would."""
        changes = RoleChanges(*self.build_change_arguments(context), get_caller_identity(context))
        return await changes.change(request, can_enforce=requires_tls(self._replica.identity.config))

    async def ReportDay(self, request: ReportDayRequest, context: Context) -> ReportDayResponse:  # noqa: N802
        """Return this group's totals for the report of a closed business day."""
        return await report_day(self._replica, self._statements, request, deadline_s(context, self._default_timeout_s))

    async def SumEntries(self, request: SumEntriesRequest, context: Context) -> SumEntriesResponse:  # noqa: N802
        """Sum the amounts posted to this group's accounts that have a given account code."""
        return await self._entry_sums.read_page(request, deadline_s(context, self._default_timeout_s))

    async def ReadSettings(self, request: ReadSettingsRequest, context: Context) -> ReadSettingsResponse:  # noqa: N802
        """Read this group's replicated settings and the history of their changes."""
        until_s = deadline_s(context, self._default_timeout_s)
        return await read_settings(self._replica, until_s, with_history=not request.without_history)

    def build_change_arguments(self, context: Context) -> tuple[str, list[int], SendSettingsRequest]:
        """Return the cluster id, the group numbers, and a function that sends one group a change on the caller's
        behalf.
        """
        config, settings = self._replica.identity.config, self._replica.settings()
        identity_metadata = ((CALLER_KEY, caller_identity(context)),)
        groups = {entry.group for entry in config.groups if entry.splits is None}
        groups.update(entry.group for entry in settings.slots)
        deadline = deadline_s(context, self._default_timeout_s) - RESPONSE_MARGIN_S

        async def ask(group: int, request: ChangeLedgersRequest) -> ChangeLedgersResponse | Fault:
            metadata = (
                (*identity_metadata, *by_epoch(settings.placement_epoch)) if request.change else identity_metadata
            )
            try:
                response = await self._client(group).call(
                    CHANGE_LEDGERS, request.SerializeToString(), deadline, metadata
                )
            except CallFailed as error:
                return error.fault
            return ChangeLedgersResponse.FromString(response)

        return config.cluster_id, sorted(groups), ask

    def _describe_groups(self, settings: Settings | None) -> list[GroupDescription]:
        """Describe this group in full, and list the account hash slots of every other group, so that a router can route
        accounts.
        """
        slots: dict[int, list[SlotRange]] = {self._replica.identity.group: []}
        for slot_range in () if settings is None else settings.slots:
            slots.setdefault(slot_range.group, []).append(SlotRange(first=slot_range.first, last=slot_range.last))
        descriptions = [
            self._describe_own_group(ranges)
            if group == self._replica.identity.group
            else GroupDescription(group=group, slots=ranges)
            for group, ranges in sorted(slots.items())
        ]
        sources = {} if settings is None else {cutover.group: cutover.source for cutover in settings.cuts}
        for description in descriptions:
            if description.group in sources:
                description.source_group = sources[description.group]
        return descriptions

    def _describe_own_group(self, slots: list[SlotRange]) -> GroupDescription:
        replica = self._replica
        ledger_state, status = replica.machine.ledger_state, replica.log.status()
        peers = {peer.replica: peer for peer in status.peers}
        return GroupDescription(
            group=replica.identity.group,
            slots=slots,
            leader=status.leader or "",
            replicas=[
                self._describe_self()
                if member.id == replica.identity.replica.id
                else self._describe_peer(member, peers.get(member.id))
                for member in replica.members.replicas
            ],
            accounts=0 if ledger_state.is_source_copy else self._account_counter.count,
            open_reservations=0 if ledger_state.is_source_copy else ledger_state.open_reservation_count,
        )

    async def _add_subscriptions(self, group: GroupDescription, request: DescribeClusterRequest) -> None:
        ledger_state = self._replica.machine.ledger_state
        cursors, suffix = ledger_state.cursors, request.private_suffix if request.HasField("private_suffix") else None
        listed = select_listed_cursors(cursors, suffix)
        group.omits_subscriptions = suffix is None and len(listed) < len(cursors)
        board, end = self._replica.consumers, ledger_state.next_position
        group.consumers.extend(board.list_consumers({cursor.subscription for cursor in listed}, suffix))
        group.lists_consumers = board.is_complete
        waits_ms = await board.measure_waits(filterfalse(is_pin, listed))
        for cursor in listed:
            group.subscriptions.add(
                subscription=cursor.subscription,
                position=cursor.position,
                behind=max(0, end - cursor.position),
                waiting_ms=waits_ms.get(cursor.subscription),
                time=cursor.before_ns,
                caller=cursor.caller,
            )

    def _describe_self(self) -> ReplicaDescription:
        replica = self._replica
        status, machine = replica.log.status(), replica.machine
        applied_index, stale_s = replica.applier.applied_through(status.delivered_index), replica.log.staleness_s()
        return ReplicaDescription(
            replica=status.replica,
            address=replica.identity.replica.grpc,
            # The replica has no role until its log is open.
            role=ROLES[status.role] if status.term else ReplicaRole.REPLICA_ROLE_UNSPECIFIED,
            term=status.term,
            first_log_index=status.first_index,
            last_log_index=status.last_index,
            commit_index=status.commit_index,
            durable_index=status.durable_index,
            applied_index=applied_index,
            lag_records=max(0, status.commit_index - applied_index),
            log_bytes=status.log_bytes,
            next_position=machine.ledger_state.next_position,
            read_model_lag=self._statements.lag(),
            uptime_ms=replica.uptime_ms(),
            version=VERSION,
            format_level=FORMAT_LEVEL,
            metrics_address=resolve_wildcard(replica.identity.replica.metrics, replica.identity.replica),
            clock_ahead_ms=round(replica.clock.clock_ahead_ns / MILLISECOND_NS),
            clock_warning=replica.clock_monitor.warning,
            shortage=replica.space_warning,
            reused_ids=len(replica.reused_ids.report.reused_ids),
            archives=replica.history.archives,
            backup_as_of=replica.history.backed_up_ns,
            events=replica.history.list_events(),
            erased_index=machine.store.eraser.find_erased_index(machine.synced_log_index),
            keys_fingerprint=machine.store.keys.ring.fingerprint,
            key_error=replica.key_error,
            damage=replica.damage,
            balance_error=replica.cutover_error or replica.balance_error,
            sync_stall_ms=round(status.sync_stall_s * 1000),
            capacities=build_capacity_messages(list_capacities(replica)),
            voters=status.voters,
            copying=replica.log.copy_progress if isinstance(replica.log, NewGroupLog) else "",
            standby=_describe_standby(replica.log) if isinstance(replica.log, ArchiveLog) else None,
            served_at=_describe_endpoints(replica.identity.replica),
            stale_ms=replica.uptime_ms() if stale_s is None else min(replica.uptime_ms(), ceil(stale_s * 1000)),
        )

    def _describe_peer(self, other: ReplicaConfig, peer: ReplicaStatus | None) -> ReplicaDescription:
        """Describe a peer from this replica's log status. A router prefers the peer's own report if it can get one."""
        description = ReplicaDescription(
            replica=other.id,
            address=other.grpc,
            metrics_address=resolve_wildcard(other.metrics, other),
            served_at=_describe_endpoints(other) if self._replica.members.has_announced(other.id) else None,
        )
        if peer is not None:
            description.role, description.durable_index = ROLES[peer.role], peer.match_index
        return description


def explain_leadership_refusal(status: LogStatus, target_name: str, group: int) -> str:
    """Explain why leadership cannot go to the named replica (or to any, if none is named). Return an empty string if it
    can.

    An unresponsive or lagging replica is not refused, because the transfer waits for it.
    """
    if target_name and status.voters and target_name not in status.voters:
        remedy = (
            f"make it a voter with `posting-engine replicas {' '.join([*status.voters, target_name])} --group {group}`"
        )
        return f"replica {target_name} of group {group} has no vote: {remedy}"
    responsive = {peer.replica: peer.trouble for peer in status.peers if peer.since_contact_s <= LAST_CONTACT_S_MAX}
    problems = {name: responsive[name] for name in status.voters if name in responsive}
    candidates = [name for name in problems if name == target_name or (not target_name and name != status.replica)]
    best_candidate = min(candidates, key=problems.__getitem__, default=None)
    if best_candidate is None or problems[best_candidate].severity <= min(problems.values()).severity:
        return ""
    return f"replica {best_candidate} of group {group} cannot become the leader: {problems[best_candidate].message}"


def _describe_standby(log: ArchiveLog) -> StandbyPlace:
    behind_ms = ceil((log.staleness_s() or 0.0) * 1000)
    return StandbyPlace(has_until=log.complete_until_ns, behind_ms=behind_ms, stays=log.stall_reason)


def _describe_endpoints(replica: ReplicaConfig) -> ServedAt:
    return ServedAt(
        api=replica.grpc,
        link=resolve_wildcard(replica.link, replica),
        callers=resolve_wildcard(replica.callers, replica),
    )

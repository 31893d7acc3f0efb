"""Merges the responses of groups and replicas into one response for the cluster.

A group or replica that did not respond is listed in the result with its last known status.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from engine.core.cross_group.resolve_outcome import GroupRecord, OutcomeCertainty, resolve_outcome
from engine.core.cross_group.states import State
from engine.core.formats.records import COUNTER_MODULUS
from engine.core.outcomes import EFFECTIVE_OUTCOME_MAX, Outcome
from engine.core.roles import Roles
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from postingengine.common.amounts import unsigned
from postingengine.v1.admin_service_pb2 import (
    DescribeClusterResponse,
    GroupDescription,
    OpenChain,
    OpenLeg,
    ReplicaDescription,
    UnreachableGroup,
)
from postingengine.v1.day_report_pb2 import GroupDay
from postingengine.v1.history_pb2 import GetTransferHistoryResponse, TransferStep
from postingengine.v1.posting_service_pb2 import GetTransfersResponse, TransferAnswer
from postingengine.v1.transfer_pb2 import (
    ChainState,
    ReservationState,
    StoredTransfer,
    Transfer,
    TransferFlag,
    TransferKind,
)
from postingengine.v1.types_pb2 import Uint128
from router.admin.replicas import (
    REPLICA_TIMEOUT_S,
    ReplicaReport,
    diagnose_no_leader,
    find_group,
    find_replica,
    is_leader,
    read_roles,
)

if TYPE_CHECKING:  # The console imports this module and must not load compiled code.
    from router.directory import Placement

_AMOUNT_ALL: Final = Uint128(low=(1 << 64) - 1, high=(1 << 64) - 1)
"""The special amount with which a COMMIT takes the whole remaining reservation."""

_RESERVATION_STATES: Final = {
    ReservationState.RESERVATION_STATE_UNSPECIFIED: State.NONE,
    ReservationState.RESERVATION_STATE_OPEN: State.HELD,
    ReservationState.RESERVATION_STATE_COMMITTED: State.COMMITTED,
    ReservationState.RESERVATION_STATE_RELEASED: State.RELEASED,
    ReservationState.RESERVATION_STATE_EXPIRED: State.EXPIRED,
}
_POSTED: Final = int(Outcome.POSTED)
_DECISION_STEPS: Final = frozenset({TransferStep.TRANSFER_STEP_DECIDED, TransferStep.TRANSFER_STEP_REFUSAL_NOTED})
_APPLY_STEPS: Final = frozenset(
    {TransferStep.TRANSFER_STEP_HELD, TransferStep.TRANSFER_STEP_COMMITTED, TransferStep.TRANSFER_STEP_GIVEN_BACK}
)


class ReplicaStatus(NamedTuple):
    """The result of asking one replica for its status."""

    group: int
    address: str
    description: DescribeClusterResponse | None
    """The replica's description of the cluster, or None if it did not respond."""
    last_report: ReplicaReport | None = None
    """The replica's most recent description, from this request or an earlier one. None if it never responded."""

    @property
    def self_report(self) -> ReplicaDescription | None:
        """The replica's description of itself in this response, or None if it did not respond."""
        return find_replica(self.description, self.group, self.address)

    @property
    def is_leader(self) -> bool:
        """Whether the replica reports in this response that it leads its group."""
        return is_leader(self.description, self.group, self.address)

    @property
    def last_self_report(self) -> ReplicaDescription | None:
        """The replica's most recent description of itself, or None if it never responded."""
        return self.last_report and find_replica(self.last_report.description, self.group, self.address)


def merge_descriptions(statuses: Sequence[ReplicaStatus]) -> DescribeClusterResponse:
    """Merge the replicas' descriptions of the cluster into one.

    The settings come from the replica with the newest placement epoch, and each replica's status from its own report.
    At least one replica must have responded, now or earlier.
    """
    current_descriptions = [status.description for status in statuses if status.description is not None]
    descriptions = current_descriptions or [
        status.last_report.description for status in statuses if status.last_report is not None
    ]
    newest_description = max(descriptions, key=lambda description: description.placement_epoch)
    merged_description = DescribeClusterResponse(
        cluster_id=newest_description.cluster_id,
        placement_epoch=newest_description.placement_epoch,
        hash_seed=newest_description.hash_seed,
        placement_hash=newest_description.placement_hash,
        chain_routing=max(description.chain_routing for description in descriptions),
        unique_ids=any(description.unique_ids for description in descriptions),
        ids_always_unique=any(description.ids_always_unique for description in descriptions),
        ledgers=newest_description.ledgers,
        differences=sorted(
            {difference for description in current_descriptions for difference in description.differences}
        ),
        has_certificates=any(description.has_certificates for description in current_descriptions),
    )
    # A group that is still copying its source group has no settings of its own.
    leaders = {
        status.group: status.description
        for status in statuses
        if status.description and status.is_leader and status.self_report and not status.self_report.copying
    }
    merged_description.differences.extend((*_missing_ledger_warnings(leaders), *_outdated_role_warnings(leaders)))
    # A replica that is still starting may know only its own group.
    groups = {status.group: GroupDescription(group=status.group) for status in statuses} | {
        group_description.group: group_description for group_description in newest_description.groups
    }
    for group_number, group in sorted(groups.items()):
        group_statuses = [status for status in statuses if status.group == group_number]
        merged_description.groups.append(_merge_group(group, group_statuses))
        if not group_statuses and group.slots:
            fault = group_not_configured_fault(group_number)
        elif group_statuses and not any(status.is_leader or _is_standby(status) for status in group_statuses):
            fault = diagnose_no_leader(group_number, {status.address: status.description for status in group_statuses})
        else:
            continue
        last_reports = {status.address: status.last_report for status in group_statuses}
        merged_description.unreachable.append(unreachable_group(group_number, fault, last_reports))
    return merged_description


def _is_standby(status: ReplicaStatus) -> bool:
    """Return whether the replica belongs to a standby cluster, whose groups need no leader."""
    return (replica := status.self_report) is not None and replica.HasField("standby")


def _missing_ledger_warnings(leaders: Mapping[int, DescribeClusterResponse]) -> Iterator[str]:
    """Yield a warning for each ledger that some groups' leaders report and others do not.

    This happens if adding a ledger was interrupted or one group was restored from an older backup. A group without any
    ledger is still starting and is ignored.
    """
    numbers_by_group = {group: {ledger.ledger for ledger in leaders[group].ledgers} for group in sorted(leaders)}
    ledger_by_number = {ledger.ledger: ledger for leader in leaders.values() for ledger in leader.ledgers}
    for number, ledger in sorted(ledger_by_number.items()):
        groups_without = [group for group, numbers in numbers_by_group.items() if numbers and number not in numbers]
        if groups_without:
            problem = (
                f"group {', '.join(map(str, groups_without))} is missing ledger {number} ({ledger.code}), which other "
                "groups use"
            )
            yield f"{problem}: repeat `posting-engine ledgers add {ledger.code}:{ledger.scale}`"


def _outdated_role_warnings(leaders: Mapping[int, DescribeClusterResponse]) -> Iterator[str]:
    """Yield a warning that lists the groups whose leaders report older roles than the other groups."""
    roles_by_group = {
        group: roles
        for group, leader in leaders.items()
        if (roles := read_roles(leader, with_grants=False)) is not None
    }
    newest_roles = max(roles_by_group.values(), key=lambda group_roles: group_roles.version, default=Roles())
    outdated_groups = [group for group, roles in sorted(roles_by_group.items()) if roles.version < newest_roles.version]
    if outdated_groups:
        problem = f"group {', '.join(map(str, outdated_groups))} has older roles than the other groups"
        yield f"{problem}: repeat `posting-engine roles policy {newest_roles.policy}`"


def _merge_group(group: GroupDescription, statuses: Sequence[ReplicaStatus]) -> GroupDescription:
    merged_group = GroupDescription(group=group.group, slots=group.slots)
    if group.HasField("source_group"):
        merged_group.source_group = group.source_group
    # Prefer live replicas' files, because a removed replica still lists itself.
    preferred_statuses = [status for status in statuses if status.description is not None] or statuses
    configured_by_address = {
        member.address: member for status in preferred_statuses for member in _configured_replicas(status)
    }
    for status in statuses:
        if status.description is None:
            merged_group.replicas.append(_describe_unresponsive(status, configured_by_address.get(status.address)))
        elif (replica := status.self_report) is not None:
            merged_group.replicas.append(replica)
    # Prefer the leader's report, and otherwise the replica that has applied the most.
    ranked_statuses = sorted(statuses, key=lambda status: (status.is_leader, _applied_index(status)), reverse=True)
    if reports := [report for status in ranked_statuses if (report := find_group(status.description, status.group))]:
        merged_group.accounts, merged_group.open_reservations = reports[0].accounts, reports[0].open_reservations
        merged_group.subscriptions.extend(reports[0].subscriptions)
        merged_group.omits_subscriptions = reports[0].omits_subscriptions
        merged_group.consumers.extend(reports[0].consumers)
        merged_group.lists_consumers = reports[0].lists_consumers
        merged_group.leader = next((report.leader for report in reports if report.leader), "")
    # An isolated replica underestimates its lag.
    commit_index = max((member.commit_index for member in merged_group.replicas), default=0)
    for replica in (member for member in merged_group.replicas if member.version and not member.HasField("standby")):
        replica.lag_records = max(replica.lag_records, commit_index - replica.applied_index)
    return merged_group


def _applied_index(status: ReplicaStatus) -> int:
    return 0 if (replica := status.last_self_report) is None else replica.applied_index


def _configured_replicas(status: ReplicaStatus) -> Iterator[ReplicaDescription]:
    """Yield the members of a replica's group according to that replica's cluster.yml."""
    description = status.description or (status.last_report.description if status.last_report is not None else None)
    group = find_group(description, status.group)
    yield from () if group is None else group.replicas


def _describe_unresponsive(status: ReplicaStatus, in_file: ReplicaDescription | None) -> ReplicaDescription:
    """Describe an unresponsive replica from its peers' cluster.yml and its own last report, and attach a fault."""
    fault = faults.unavailable(Reason.GROUP_UNREACHABLE, unresponsive_message(status.address))
    replica = ReplicaDescription(address=status.address, fault=faults.fault_to_status(fault))
    if in_file is not None:
        replica.replica, replica.metrics_address = in_file.replica, in_file.metrics_address
    if (last_description := status.last_self_report) is not None and status.last_report is not None:
        replica.last.CopyFrom(last_description)
        replica.last_heard_ms = status.last_report.age_ms
    return replica


def group_not_configured_fault(group: int) -> Fault:
    """Return the fault for a group that owns accounts but is missing from cluster.yml."""
    message = (
        f"cluster.yml is missing group {group}, which has accounts: add the group to the file, and restart the routers"
    )
    return faults.unavailable(Reason.GROUP_UNKNOWN, message)


def unresponsive_message(address: str) -> str:
    """Return the error message for a replica that did not respond."""
    return f"the replica at {address} gave no answer within {REPLICA_TIMEOUT_S:g} s; is it running?"


def unreachable_group(group: int, fault: Fault, last_reports: Mapping[str, ReplicaReport | None]) -> UnreachableGroup:
    """Describe an unavailable group by its fault and last known status. `last_reports` is keyed by replica address."""
    unreachable = UnreachableGroup(group=group, fault=faults.fault_to_status(fault))
    candidates = [
        (replica.applied_index, last_report.received_s, last_report, group_report)
        for address, last_report in last_reports.items()
        if last_report is not None
        and (replica := find_replica(last_report.description, group, address)) is not None
        and (group_report := find_group(last_report.description, group)) is not None
    ]
    if candidates:
        applied_index, _, last_report, group_report = max(candidates, key=lambda candidate: candidate[:2])
        unreachable.last_heard_ms = last_report.age_ms
        unreachable.last_accounts = group_report.accounts
        unreachable.last_open_reservations = group_report.open_reservations
        unreachable.last_applied_index = applied_index
    return unreachable


def awaited_coordinators(histories: Sequence[GetTransferHistoryResponse]) -> list[int]:
    """Return the coordinators whose decisions participants are still waiting for, given each group's transfer history.

    A decision that appears in these histories counts as made, even if a participant has not applied it yet.
    """
    coordinators = {group for history in histories for group in history.waits_for}
    events = [event for history in histories for event in history.events]
    decided_ids = {
        event.transfer_id for event in events if event.step in _DECISION_STEPS and event.group in coordinators
    }
    awaited_groups = set[int]()
    for history in histories:
        prepared_ids = {
            event.transfer_id for event in history.events if event.step == TransferStep.TRANSFER_STEP_RESERVED
        }
        applied_ids = {event.transfer_id for event in history.events if event.step in _APPLY_STEPS}
        if prepared_ids - applied_ids - decided_ids:
            awaited_groups.update(history.waits_for)
    return sorted(awaited_groups)


def outdated_coordinators(results: Mapping[int, GetTransfersResponse | GetTransferHistoryResponse | Fault]) -> set[int]:
    """Return the coordinators that responded before making a decision that another group already reports as applied.

    These groups must be read again. Otherwise a response could show a reservation as open next to its commit.
    """
    known_pairs, applied_pairs = set[tuple[int, bytes]](), set[tuple[int, bytes]]()
    for group, result in results.items():
        if isinstance(result, GetTransfersResponse):
            stored_transfers = [item.stored for item in result.transfers if item.HasField("stored")]
            known_pairs |= {(group, transfer.transfer.id) for transfer in stored_transfers}
            applied_pairs |= {
                (transfer.coordinator, transfer.transfer.id)
                for transfer in stored_transfers
                if _is_applied_by_participant(transfer)
            }
        elif isinstance(result, GetTransferHistoryResponse) and result.transfer.HasField("coordinator"):
            known_pairs |= {(group, event.transfer_id) for event in result.events}
            applied_pairs |= {
                (result.transfer.coordinator, event.transfer_id)
                for event in result.events
                if event.step in _APPLY_STEPS
            }
    unresponsive = {
        group for group, result in results.items() if isinstance(result, Fault) and result.code != faults.NOT_FOUND
    }
    return {group for group, _ in applied_pairs - known_pairs if group in results and group not in unresponsive}


def _is_applied_by_participant(stored: StoredTransfer) -> bool:
    return stored.HasField("coordinator") and stored.coordinator != stored.group and to_group_record(stored).is_posted


def ids_to_look_up(transaction: OpenChain) -> list[bytes]:
    """Return the ids to look up at the coordinator of an open transaction.

    These are the first leg's id and the ids of the legs whose amounts only the coordinator knows.
    """
    return [
        leg.id for leg_index, leg in enumerate(transaction.legs) if not leg_index or _is_amount_set_by_coordinator(leg)
    ]


def add_decision(transaction: OpenChain, responses: Mapping[bytes, TransferAnswer]) -> None:
    """Set an open cross-group transaction's state and final amounts from its coordinator's records.

    `responses` holds the coordinator's response for each id from `ids_to_look_up`.
    """
    transaction.state = _state_from_coordinator(transaction, responses[transaction.id])
    if transaction.state == ChainState.CHAIN_STATE_POSTED:
        for leg in transaction.legs:
            if _is_amount_set_by_coordinator(leg) and responses[leg.id].WhichOneof("answer") == "stored":
                leg.amount.CopyFrom(responses[leg.id].stored.moved)


def _is_amount_set_by_coordinator(leg: OpenLeg) -> bool:
    return leg.kind == TransferKind.TRANSFER_KIND_RELEASE or leg.amount == _AMOUNT_ALL


def _state_from_coordinator(transaction: OpenChain, response: TransferAnswer) -> ChainState:
    if response.WhichOneof("answer") != "stored":
        return ChainState.CHAIN_STATE_OPEN
    record, stored_transfer, first_leg = to_group_record(response.stored), response.stored.transfer, transaction.legs[0]
    if resolve_outcome([record]).certainty is OutcomeCertainty.OPEN:
        return ChainState.CHAIN_STATE_OPEN
    identity = first_leg.debit_account, first_leg.credit_account, len(transaction.legs) > 1
    is_same = identity == (
        stored_transfer.debit_account,
        stored_transfer.credit_account,
        TransferFlag.TRANSFER_FLAG_LINKED in stored_transfer.flags,
    )
    return ChainState.CHAIN_STATE_POSTED if is_same and record.is_posted else ChainState.CHAIN_STATE_REFUSED


def fold_added_groups(days: Sequence[GroupDay], source_of: Callable[[int], int | None]) -> None:
    """In a business day's report, add the totals of groups created after the day was closed to their source groups.

    Each group computes its report lines from current balances, so the lines of moved accounts appear in the new group.
    `days` must be in ascending group order and is modified in place.
    """
    by_group = {group_day.group: group_day for group_day in days}
    for day in reversed(days):
        source = source_of(day.group)
        if day.log_index or source is None:
            continue
        lines, sums = by_group.get(source, GroupDay()).lines, defaultdict[tuple[int, bool, int], Counter[str]](Counter)
        for line in (*lines, *day.lines):
            for column in _AMOUNT_COLUMNS:
                sums[line.ledger, line.in_transit, line.code][column] += unsigned(getattr(line, column))
        del lines[:], day.lines[:]
        for (ledger, in_transit, code), totals in sorted(sums.items()):
            if any(total % COUNTER_MODULUS for total in totals.values()):
                line = lines.add(ledger=ledger, in_transit=in_transit, code=code)
                for column, total in totals.items():
                    getattr(line, column).high, getattr(line, column).low = divmod(total % COUNTER_MODULUS, 1 << 64)


_AMOUNT_COLUMNS: Final = ("opening", "debits", "credits", "closing", "later")


def select_settled_result(results: Sequence[TransferAnswer]) -> TransferAnswer | None:
    """Return one of all groups' results for an id if `merge_transfer_records` would return it unchanged, or else None.

    That is "not found" if no group has the id, or the coordinator's record if no other record can contradict it.
    """
    settled, coordinator, is_posted_elsewhere = None, None, False
    for result in results:
        if result.HasField("stored"):
            stored = result.stored
            if not stored.HasField("coordinator") or coordinator not in (None, stored.coordinator):
                return None
            if (coordinator := stored.coordinator) != stored.group:
                is_posted_elsewhere |= stored.outcome == _POSTED
            else:
                settled, outcome = result, stored.outcome
    if settled is None:
        return select_not_found(results) if coordinator is None else None
    return settled if outcome == _POSTED or (outcome > EFFECTIVE_OUTCOME_MAX and not is_posted_elsewhere) else None


def select_not_found(results: Sequence[TransferAnswer]) -> TransferAnswer:
    """Return the shortest of the groups' "not found" results, which omits the claim group's hint for routers."""
    return min(results, key=TransferAnswer.ByteSize)


def merge_transfer_records(
    stored: Sequence[StoredTransfer], placement: Placement, unresponsive: Collection[int] = ()
) -> tuple[TransferAnswer, int | None]:
    """Merge the groups' records of one transfer id into one response. `stored` must not be empty.

    Also returns an unresponsive group whose record could change the result, or None.
    """
    if any(map(_is_missing_amounts, stored)):
        complete = [transfer for transfer in stored if not _is_missing_amounts(transfer)]
        stored = complete if any(transfer.outcome == _POSTED for transfer in complete) else stored
    records = [to_group_record(transfer) for transfer in stored]
    with_texts = not any(transfer.redacted for transfer in stored)  # A redaction reaches the groups one by one.
    for index, record in enumerate(records):
        if len(records) > 1:
            fields = serialize_transfer_fields(stored[index], with_texts=with_texts)
            records[index] = record._replace(transfer_fields=fields)
        if record.outcome == Outcome.CHAIN_FAILED and stored[index].leg:
            accounts = stored[index].transfer.debit_account, stored[index].transfer.credit_account
            records[index] = records[index]._replace(homes=tuple(placement.groups_of_ids(accounts).tolist()))
    resolution = resolve_outcome(records, unresponsive)
    response = TransferAnswer(
        stored=stored[resolution.best], duplicates=[stored[index] for index in resolution.other_posted]
    )
    best_record = response.stored
    if resolution.certainty is not OutcomeCertainty.AS_SAID:
        best_record.ClearField("outcome")
        best_record.ClearField("moved")
        is_refused = resolution.certainty is OutcomeCertainty.REFUSED
        best_record.chain_state = ChainState.CHAIN_STATE_REFUSED if is_refused else ChainState.CHAIN_STATE_OPEN
    if _is_missing_amounts(best_record) and best_record.coordinator in unresponsive:
        return response, best_record.coordinator
    return response, resolution.waits_for


def _is_missing_amounts(stored: StoredTransfer) -> bool:
    """Return whether a participant knows that a leg was posted, but not its amounts, because other groups run it."""
    is_reservation = stored.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE
    has_amounts = bool(stored.reservation_state) if is_reservation else stored.HasField("moved")
    return not has_amounts and _is_applied_by_participant(stored)


def to_group_record(stored: StoredTransfer) -> GroupRecord:
    """Convert a group's stored transfer into the `GroupRecord` that `resolve_outcome` takes."""
    coordinator = stored.coordinator if stored.HasField("coordinator") else None
    is_reservation = stored.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE or bool(stored.reservation_state)
    reservation_state = _RESERVATION_STATES[stored.reservation_state] if is_reservation else None
    return GroupRecord(stored.group, coordinator, int(stored.outcome), reservation_state, stored.timestamp)


def is_same_transfer(first: StoredTransfer, second: StoredTransfer) -> bool:
    """Return whether two groups' records have the same requested fields, even if only one group has redacted it yet."""
    with_texts = not (first.redacted or second.redacted)
    return serialize_transfer_fields(first, with_texts=with_texts) == serialize_transfer_fields(
        second, with_texts=with_texts
    )


def serialize_transfer_fields(stored: StoredTransfer, *, with_texts: bool = True) -> bytes:
    """Serialize a transfer's requested fields for comparison, without the LINKED flag, which describes its chain."""
    fields = Transfer()
    fields.CopyFrom(stored.transfer)
    if not with_texts:
        fields.ClearField("description")
        fields.ClearField("metadata")
    del fields.flags[:]
    fields.flags.extend(flag for flag in stored.transfer.flags if flag != TransferFlag.TRANSFER_FLAG_LINKED)
    return fields.SerializeToString(deterministic=True)

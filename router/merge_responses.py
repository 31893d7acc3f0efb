"""The answers of groups and replicas joined to one of the cluster; what is missing is named, with its last figures."""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from engine.core.cross_group.resolve_outcome import Ending, Word, told
from engine.core.cross_group.states import State
from engine.core.records import TURN
from engine.core.roles import Roles
from engine.rpc import faults
from engine.rpc.faults import Fault, Reason
from postingengine.amounts import unsigned
from postingengine.v1.admin_service_pb2 import (
    AuditResponse,
    DescribeClusterResponse,
    GroupDescription,
    OpenChain,
    OpenLeg,
    ReplicaDescription,
    ReportHeatResponse,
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
from router.replicas import SILENCE_S_MAX, Heard, group_in, leads, own_words, replica_in, roles_in, without_leader

if TYPE_CHECKING:  # the console joins answers, too, and needs no compiled code
    from router.directory import Placement

_ALL: Final = Uint128(low=(1 << 64) - 1, high=(1 << 64) - 1)
"""The amount of a COMMIT that takes all that is left."""

_HOLDS: Final = {
    ReservationState.RESERVATION_STATE_UNSPECIFIED: State.NONE,
    ReservationState.RESERVATION_STATE_OPEN: State.HELD,
    ReservationState.RESERVATION_STATE_COMMITTED: State.COMMITTED,
    ReservationState.RESERVATION_STATE_RELEASED: State.RELEASED,
    ReservationState.RESERVATION_STATE_EXPIRED: State.EXPIRED,
}
_DECIDING: Final = frozenset({TransferStep.TRANSFER_STEP_DECIDED, TransferStep.TRANSFER_STEP_REFUSAL_NOTED})
_ENDING: Final = frozenset(
    {TransferStep.TRANSFER_STEP_HELD, TransferStep.TRANSFER_STEP_COMMITTED, TransferStep.TRANSFER_STEP_GIVEN_BACK}
)


class Answered(NamedTuple):
    """A replica that was asked about itself."""

    group: int
    address: str
    said: DescribeClusterResponse | None
    """None: it is silent."""
    last: Heard | None = None
    """What it said last, this time or before; None if it never answered."""


def joined_description(answers: Sequence[Answered]) -> DescribeClusterResponse:
    """One description: settings of the newest epoch; each group's replicas as each says of itself. At least one replica
    must have answered, now or before."""
    described = [one.said for one in answers if one.said is not None]
    known = described or [one.last.said for one in answers if one.last is not None]
    newest = max(known, key=lambda one: one.placement_epoch)
    joined = DescribeClusterResponse(
        cluster_id=newest.cluster_id,
        placement_epoch=newest.placement_epoch,
        hash_seed=newest.hash_seed,
        placement_hash=newest.placement_hash,
        ledgers=newest.ledgers,
        differences=sorted({difference for one in described for difference in one.differences}),
        has_certificates=any(one.has_certificates for one in described),
    )
    joined.differences.extend((*_lacking(answers), *_with_older_roles(answers)))
    # A replica that is just starting may know of no group but its own.
    groups = {one.group: GroupDescription(group=one.group) for one in answers} | {
        one.group: one for one in newest.groups
    }
    for number, group in sorted(groups.items()):
        own = [one for one in answers if one.group == number]
        joined.groups.append(_joined_group(group, own))
        if not own and group.slots:
            joined.unreachable.append(unreachable_group(number, not_in_file(number), {}))
        if own and not any(leads(one.said, number, one.address) or _follows(one) for one in own):
            words = own_words(number, {one.address: one.said for one in own})
            fault = without_leader(number, {one.address: one.said is not None for one in own}, words)
            joined.unreachable.append(unreachable_group(number, fault, {one.address: one.last for one in own}))
    return joined


def _follows(answer: Answered) -> bool:
    """Whether a replica is a standby's, whose group needs no leader."""
    own = None if answer.said is None else replica_in(answer.said, answer.group, answer.address)
    return own is not None and own.HasField("standby")


def _settles(answer: Answered) -> bool:
    """Whether a replica leads a group whose settings are its own: one that is being added copies another one's."""
    own = None if answer.said is None else replica_in(answer.said, answer.group, answer.address)
    return own is not None and not own.copying and leads(answer.said, answer.group, answer.address)


def _lacking(answers: Sequence[Answered]) -> Iterator[str]:
    """Name ledgers that some groups have in use and others, by their leaders' word, have not: where adding one was
    interrupted, or an older backup of one group was put back. A group that has none at all is only starting."""
    told = (one for one in answers if one.said and one.said.ledgers and _settles(one))
    in_use = {one.group: one.said.ledgers for one in told if one.said}
    known = {ledger.ledger: ledger for ledgers in in_use.values() for ledger in ledgers}
    for number, ledger in sorted(known.items()):
        without = [group for group, ledgers in sorted(in_use.items()) if all(one.ledger != number for one in ledgers)]
        if without:
            whose = f"group {', '.join(map(str, without))} lacks ledger {number} ({ledger.code}), which others use"
            yield f"{whose}: repeat `posting-engine ledgers add {ledger.code}:{ledger.scale}`"


def _with_older_roles(answers: Sequence[Answered]) -> Iterator[str]:
    """Name groups that a change of roles did not reach, by their leaders' word."""
    told = {one.group: roles_in(one.said) for one in answers if one.said and _settles(one)}
    own = {group: roles for group, roles in told.items() if roles is not None}
    newest = max(own.values(), key=lambda one: one.version, default=Roles())
    older = [group for group, roles in sorted(own.items()) if roles.version < newest.version]
    if older:
        whose = f"group {', '.join(map(str, older))} goes by older roles than others"
        yield f"{whose}: repeat `posting-engine roles policy {newest.policy}`"


def _joined_group(group: GroupDescription, own: Sequence[Answered]) -> GroupDescription:
    joined = GroupDescription(group=group.group, slots=group.slots)
    # One that was taken out of the others' files has itself in its own for ever.
    asked = [answer for answer in own if answer.said is not None] or own
    files = {one.address: one for answer in asked for one in _replicas_of_file(answer)}
    for answer in own:
        if answer.said is None:
            joined.replicas.append(_silent(answer, files.get(answer.address)))
        elif (replica := replica_in(answer.said, answer.group, answer.address)) is not None:
            joined.replicas.append(replica)
    said = [(found, one) for one in own if one.said is not None and (found := group_in(one.said, one.group))]
    # The leader knows best; where nobody leads, whoever has applied most.
    said.sort(key=lambda each: (leads(each[1].said, *each[1][:2]), _applied(each[1])), reverse=True)
    if said:
        joined.accounts, joined.open_reservations = said[0][0].accounts, said[0][0].open_reservations
        joined.subscriptions.extend(said[0][0].subscriptions)
        joined.leader = next((found.leader for found, _ in said if found.leader), "")
    committed = max((one.commit_index for one in joined.replicas), default=0)  # who is cut off knows of less
    for replica in (one for one in joined.replicas if one.version and not one.HasField("standby")):
        replica.lag_records = max(replica.lag_records, committed - replica.applied_index)
    return joined


def _applied(answer: Answered) -> int:
    own = None if answer.last is None else replica_in(answer.last.said, answer.group, answer.address)
    return 0 if own is None else own.applied_index


def _replicas_of_file(answer: Answered) -> Iterator[ReplicaDescription]:
    """Yield the replicas of its group that a replica's own cluster.yml names."""
    said = answer.said or (answer.last.said if answer.last is not None else None)
    found = None if said is None else group_in(said, answer.group)
    yield from () if found is None else found.replicas


def _silent(answer: Answered, in_file: ReplicaDescription | None) -> ReplicaDescription:
    """Describe a replica that does not answer: by what its peers' files say of it, why there is no more, and what it
    said last."""
    fault = faults.unavailable(Reason.GROUP_UNREACHABLE, silence(answer.address))
    silent = ReplicaDescription(address=answer.address, fault=faults.status_of(fault))
    if in_file is not None:
        silent.replica, silent.metrics_address = in_file.replica, in_file.metrics_address
    last = None if answer.last is None else replica_in(answer.last.said, answer.group, answer.address)
    if last is not None and answer.last is not None:
        silent.last.CopyFrom(last)
        silent.last_heard_ms = answer.last.age_ms
    return silent


def not_in_file(group: int) -> Fault:
    """Say that a group has accounts, and cannot be asked."""
    message = f"cluster.yml names no group {group}, which has accounts: bring the file up to date, and restart routers"
    return faults.unavailable(Reason.GROUP_UNKNOWN, message)


def silence(address: str) -> str:
    """Say that a replica does not answer."""
    return f"the replica at {address} gave no answer within {SILENCE_S_MAX:g} s; is it running?"


def unreachable_group(group: int, fault: Fault, heard: Mapping[str, Heard | None]) -> UnreachableGroup:
    """Name a group whose part is missing. heard: by address, what each replica said last."""
    named = UnreachableGroup(group=group, fault=faults.status_of(fault))
    known = [
        (own.applied_index, last.at_s, last, found)
        for address, last in heard.items()
        if last is not None
        and (own := replica_in(last.said, group, address)) is not None
        and (found := group_in(last.said, group)) is not None
    ]
    if known:
        applied_index, _, last, found = max(known, key=lambda one: one[:2])
        named.last_heard_ms = last.age_ms
        named.last_accounts, named.last_open_reservations = found.accounts, found.open_reservations
        named.last_applied_index = applied_index
    return named


def joined_audits(found: Mapping[int, bytes | Fault], unreachable: Iterable[UnreachableGroup]) -> AuditResponse:
    """Join the groups' audits; a group without one is there with its fault."""
    joined = AuditResponse(unreachable=unreachable)
    for group, one in found.items():
        if isinstance(one, bytes):
            joined.groups.extend(AuditResponse.FromString(one).groups)
        else:
            joined.groups.add(fault=faults.status_of(one)).read_at.group = group
    return joined


def joined_heat(found: Mapping[int, bytes | Fault], unreachable: Iterable[UnreachableGroup]) -> ReportHeatResponse:
    """Join the groups' hot accounts; a group without any is there with its fault."""
    joined = ReportHeatResponse(unreachable=unreachable)
    for group, one in found.items():
        if isinstance(one, bytes):
            joined.groups.extend(ReportHeatResponse.FromString(one).groups)
        else:
            joined.groups.add(group=group, fault=faults.status_of(one))
    return joined


def still_awaited(found: Sequence[GetTransferHistoryResponse]) -> list[int]:
    """Return the groups whose decision others wait for, by what each group tells of a transfer's life: what is decided
    in the same answer is waited for no more, though a group has yet to book it."""
    asked = {group for one in found for group in one.waits_for}
    events = [event for one in found for event in one.events]
    decided = {event.transfer_id for event in events if event.step in _DECIDING and event.group in asked}
    awaited = set[int]()
    for one in found:
        reserved = {event.transfer_id for event in one.events if event.step == TransferStep.TRANSFER_STEP_RESERVED}
        booked = {event.transfer_id for event in one.events if event.step in _ENDING}
        if reserved - booked - decided:
            awaited.update(one.waits_for)
    return sorted(awaited)


def overtaken(found: Mapping[int, GetTransfersResponse | GetTransferHistoryResponse | Fault]) -> set[int]:
    """Return the coordinator groups that answered before they decided what another group tells as done. They are to be
    asked again: else a reservation would be open beside its commit."""
    known, done = set[tuple[int, bytes]](), set[tuple[int, bytes]]()
    for group, one in found.items():
        if isinstance(one, GetTransfersResponse):
            stored = [answer.stored for answer in one.transfers if answer.HasField("stored")]
            known |= {(group, each.transfer.id) for each in stored}
            done |= {(each.coordinator, each.transfer.id) for each in stored if _is_obeyed(each)}
        elif isinstance(one, GetTransferHistoryResponse) and one.transfer.HasField("coordinator"):
            known |= {(group, event.transfer_id) for event in one.events}
            done |= {(one.transfer.coordinator, event.transfer_id) for event in one.events if event.step in _ENDING}
    silent = {group for group, one in found.items() if isinstance(one, Fault) and one.code != faults.NOT_FOUND}
    return {group for group, _ in done - known if group in found and group not in silent}


def _is_obeyed(one: StoredTransfer) -> bool:
    return one.HasField("coordinator") and one.coordinator != one.group and word_of(one).is_posted


def ids_to_ask(chain: OpenChain) -> list[bytes]:
    """Return the ids by which a coordinator tells what became of a chain: of the first leg, and of those whose amounts
    only the coordinator knows."""
    return [leg.id for number, leg in enumerate(chain.legs) if not number or _is_counted_later(leg)]


def add_decision(chain: OpenChain, answers: Mapping[bytes, TransferAnswer]) -> None:
    """Add what the coordinator says of a chain, by its answers for `ids_to_ask`."""
    chain.state = _state_by_decider(chain, answers[chain.id])
    if chain.state == ChainState.CHAIN_STATE_POSTED:
        for leg in chain.legs:
            if _is_counted_later(leg) and answers[leg.id].WhichOneof("answer") == "stored":
                leg.amount.CopyFrom(answers[leg.id].stored.moved)


def _is_counted_later(leg: OpenLeg) -> bool:
    return leg.kind == TransferKind.TRANSFER_KIND_RELEASE or leg.amount == _ALL


def _state_by_decider(chain: OpenChain, answer: TransferAnswer) -> ChainState:
    if answer.WhichOneof("answer") != "stored":
        return ChainState.CHAIN_STATE_OPEN
    word, known, first = word_of(answer.stored), answer.stored.transfer, chain.legs[0]
    if told([word]).ending is Ending.OPEN:
        return ChainState.CHAIN_STATE_OPEN
    own = first.debit_account, first.credit_account, len(chain.legs) > 1
    is_same = own == (known.debit_account, known.credit_account, TransferFlag.TRANSFER_FLAG_LINKED in known.flags)
    return ChainState.CHAIN_STATE_POSTED if is_same and word.is_posted else ChainState.CHAIN_STATE_REFUSED


def as_closed(days: Sequence[GroupDay], source_of: Callable[[int], int | None]) -> None:
    """Give the lines of groups that were added after a day was closed back to those that they came out of. Each works
    its lines out from today's balances, and those of accounts that moved went with them. days: ascending by group."""
    by_group = {one.group: one for one in days}
    for day in reversed(days):
        source = source_of(day.group)
        if day.log_index or source is None:
            continue
        lines, sums = by_group.get(source, GroupDay()).lines, dict[tuple[int, bool, int], list[int]]()
        for line in (*lines, *day.lines):
            key, own = (line.ledger, line.in_transit, line.code), [unsigned(getattr(line, one)) for one in _SUMS]
            sums[key] = [(one + other) % TURN for one, other in zip(sums.get(key, [0] * len(own)), own, strict=True)]
        del lines[:], day.lines[:]
        for (ledger, in_transit, code), own in sorted(sums.items()):
            if any(own):
                line = lines.add(ledger=ledger, in_transit=in_transit, code=code)
                for name, number in zip(_SUMS, own, strict=True):
                    getattr(line, name).high, getattr(line, name).low = divmod(number, 1 << 64)


_SUMS: Final = ("opening", "debits", "credits", "closing", "later")


def told_transfer(
    stored: Sequence[StoredTransfer], placement: "Placement", silent: Collection[int] = ()
) -> tuple[TransferAnswer, int | None]:
    """Join what groups, at least one, have on record under an id; return also the silent one that may know better."""
    words = [word_of(one) for one in stored]
    if len(words) > 1:
        words = [word._replace(body=body_of(one)) for word, one in zip(words, stored, strict=True)]
    for at, word in enumerate(words):
        if word.hold is State.EXPIRED and not stored[at].expired_everywhere:  # as on a bucket, far from its home
            accounts = stored[at].transfer.debit_account, stored[at].transfer.credit_account
            words[at] = word._replace(homes=tuple(placement.groups_of_ids(accounts).tolist()))
    found = told(words, silent)
    answer = TransferAnswer(stored=stored[found.best], duplicates=[stored[at] for at in found.others])
    best = answer.stored
    if found.ending is not Ending.AS_SAID:
        best.ClearField("outcome")
        best.ClearField("moved")
        is_refused = found.ending is Ending.REFUSED
        best.chain_state = ChainState.CHAIN_STATE_REFUSED if is_refused else ChainState.CHAIN_STATE_OPEN
    if found.holder is not None:
        holder = stored[found.holder]
        best.remaining.CopyFrom(holder.given_back if found.holder == found.best else holder.remaining)
        best.reservation_state = ReservationState.RESERVATION_STATE_OPEN
        best.ClearField("given_back")
    return answer, found.waits_for


def word_of(one: StoredTransfer) -> Word:
    """Return what a group has on record of a transfer, as `told` reads it."""
    decider = one.coordinator if one.HasField("coordinator") else None
    is_hold = one.transfer.kind == TransferKind.TRANSFER_KIND_RESERVE or bool(one.reservation_state)
    hold = _HOLDS[one.reservation_state] if is_hold else None
    return Word(one.group, decider, int(one.outcome), hold, one.timestamp)


def body_of(one: StoredTransfer) -> bytes:
    """Return a transfer as it was asked for, but for LINKED, which belongs to its chain."""
    body = Transfer()
    body.CopyFrom(one.transfer)
    del body.flags[:]
    body.flags.extend(flag for flag in one.transfer.flags if flag != TransferFlag.TRANSFER_FLAG_LINKED)
    return body.SerializeToString(deterministic=True)

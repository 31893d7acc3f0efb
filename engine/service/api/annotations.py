"""AnnotateTransfers on the coordinator of the transfers. `engine.core.annotations` describes the protocol."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import batched
from typing import Final, NamedTuple, cast

import msgspec
import numpy as np
from blake3 import blake3

from engine.access.callers import require_annotatable
from engine.core.annotations import BANK, CONFLICT, AnnotationState, Change, ChangeOutcome, IdBinding, Receipt, Target
from engine.core.bounds import ID_BYTES
from engine.core.formats.annotation_pairs import has_random_term, is_sealed
from engine.core.formats.status_columns import OUTCOME
from engine.core.formats.texts import TextKind, find_text_keys, is_opaque_key
from engine.core.outcomes import took_effect
from engine.core.settings import list_slot_owners
from engine.messages.annotations import build_unknown_transfer_fault, require_valid_changes
from engine.messages.message_codec import ids_to_words
from engine.messages.payment_legs import is_payment
from engine.messages.responses import log_indexes
from engine.rpc.faults import PERMISSION_DENIED, CallFailed, Fault, Logged, Reason, outcome_unknown, unavailable
from engine.rpc.grpc.server import Context
from engine.service.annotations.copier import list_copy_groups
from engine.service.callers import build_router_fault, caller_identity, is_forwarded, parse_request_metadata
from engine.service.pipeline.write import Caller
from engine.service.reading.accounts import SHORT_IDS_MAX
from engine.service.reading.atomic_reads import CURRENT_STATE
from engine.service.reading.chains import read_legs
from engine.service.reading.transfers import BATCH_IDS_MAX, encode_transfers
from engine.service.replica import Replica
from engine.storage.erasure.sealing import NoKey
from engine.storage.journal.row_reader import SIDES
from engine.upgrade_gate.levels import LEVEL_13
from postingengine.common.id_bytes import IdBytes
from postingengine.common.metadata import encode_pairs
from postingengine.v1.annotation_pb2 import (
    AnnotateTransfersRequest,
    AnnotateTransfersResponse,
    AnnotationChange,
    AnnotationOutcome,
    AnnotationResult,
)
from postingengine.v1.transfer_pb2 import Transfer
from postingengine.v1.types_pb2 import Consistency

DIGEST_BYTES: Final = 16
_APPLIED: Final = AnnotationOutcome.ANNOTATION_OUTCOME_APPLIED
_PLACEHOLDERS: Final = frozenset(text.encode() for reason in NoKey for text in (reason.pair, reason.value))
_LINEARIZABLE: Final = Consistency()
_UNDECIDED: Final = unavailable(Reason.NOT_READY, "the transfer's coordinator has no outcome for it yet; retry shortly")


class _PlannedChange(NamedTuple):
    """A change of a transfer that this group has decided, with the other groups that it needs."""

    change: Change
    transfer: Transfer
    id_group: int
    """The group that owns the slot of the change's id."""
    copy_groups: set[int]
    """The other groups that will get the change's pairs."""
    has_permanent_texts: bool
    has_text_hash: bool
    starts_chain: bool
    stored_pairs: tuple[bytes, ...] = ()
    """The transfer's current pairs."""


async def annotate_transfers(
    replica: Replica, request: AnnotateTransfersRequest, context: Context, deadline_s: float
) -> AnnotateTransfersResponse:
    """Decide the changes, and respond after every group shows those that took effect. Raises `CallFailed`.

    The bank's redaction of a payment's id then redacts the payment's other legs, because each has a copy of its texts.
    A retry of that redaction finishes the work.
    """
    require_valid_changes(request)
    response, plans = await _apply_changes(replica, request, context, deadline_s)
    redactions = [
        (plan, result.replayed)
        for plan, result in zip(plans, response.results, strict=True)
        if plan.starts_chain and plan.change.redacts and plan.change.sides == BANK and result.outcome == _APPLIED
    ]
    try:
        for changes in batched(
            await _list_leg_redactions(replica, redactions, deadline_s), BATCH_IDS_MAX, strict=False
        ):
            legs_response, _ = await _apply_changes(
                replica, AnnotateTransfersRequest(changes=changes), context, deadline_s
            )
            indexes = {index.group: index.log_index for index in (*response.log_indexes, *legs_response.log_indexes)}
            del response.log_indexes[:]
            response.log_indexes.extend(log_indexes(tuple(indexes.items())))
    except CallFailed as error:
        message = f"only a part of the payment is redacted, because {error.fault.message}; retry with the same ids"
        raise CallFailed(outcome_unknown(message)._replace(group=error.fault.group)) from error
    return response


async def _list_leg_redactions(
    replica: Replica, redactions: Sequence[tuple[_PlannedChange, bool]], deadline_s: float
) -> list[AnnotationChange]:
    """Return a redaction of each further leg of some payments. Each of `redactions` says whether it was a replay.

    A replay includes the legs that are redacted, because an interrupted attempt may not have reached their groups.
    """
    changes, chains = (
        list[AnnotationChange](),
        await read_legs(replica, [plan.transfer.id for plan, _ in redactions], deadline_s),
    )
    for (plan, is_replay), legs in zip(redactions, chains, strict=True):
        first = plan.transfer
        for stored in legs if is_payment(first.id, legs) else ():
            leg = stored.transfer
            # The caller's role may cover only this ledger.
            if leg.id != first.id and leg.ledger == first.ledger and (is_replay or not stored.redacted):
                id = blake3(plan.change.id + leg.id).digest(DIGEST_BYTES)
                changes.append(AnnotationChange(id=id, transfer=leg.id, redact=True))
    return changes


async def _apply_changes(
    replica: Replica, request: AnnotateTransfersRequest, context: Context, deadline_s: float
) -> tuple[AnnotateTransfersResponse, list[_PlannedChange]]:
    await replica.annotations.require_ready(deadline_s)
    epoch = replica.placement_epoch  # It is read before the plans, so that a cutover between them rejects the record.
    term = replica.log.status().term
    plans = await _plan_changes(replica, request.changes[:], context, deadline_s)
    require_annotatable(context, (plan.transfer for plan in plans))
    conflicts = await _bind_ids(replica, plans, epoch, deadline_s)
    bound_plans = {item: plan for item, plan in enumerate(plans) if item not in conflicts}
    sealed_changes = await replica.annotation_sealer.seal(
        [plan.change for plan in bound_plans.values()],
        [plan.stored_pairs for plan in bound_plans.values()],
        [plan.copy_groups for plan in bound_plans.values()],
        term,
        epoch,
        deadline_s,
    )
    changes = dict(zip(bound_plans, sealed_changes, strict=True))
    caller = Caller(caller_identity(context), 1, epoch=epoch)
    log_index, receipts = await replica.annotations.log(list(changes.values()), caller, deadline_s)
    results = dict(zip(changes, receipts, strict=True))
    if replays := {
        item: (request.changes[item], changes[item].target.key, receipt.version)
        for item, (receipt, is_replay) in results.items()
        if is_replay
        and receipt.outcome is ChangeOutcome.APPLIED
        and (request.changes[item].set or request.changes[item].remove)
    }:
        reused_items = await replica.applier.run(partial(_find_other_texts, replica, replays))
        results |= dict.fromkeys(reused_items, (CONFLICT, False))
    shared_keys = {
        change.target.key: None
        for item, change in changes.items()
        if change.needs_copies and results[item][0].outcome is not ChangeOutcome.ID_CONFLICT
    }
    indexes = {replica.identity.group: log_index} | await _deliver(replica, list(shared_keys), deadline_s)
    if denied := [item for item, (receipt, _) in results.items() if receipt.outcome is ChangeOutcome.DENIED]:
        raise CallFailed(_build_denial(request.changes[denied[0]], has_others=len(denied) < len(plans)))
    response = AnnotateTransfersResponse(
        results=[_build_result(*results.get(item, (CONFLICT, False)), plan) for item, plan in enumerate(plans)],
        log_indexes=log_indexes(tuple(indexes.items())),
    )
    return response, plans


async def _plan_changes(
    replica: Replica, changes: Sequence[AnnotationChange], context: Context, deadline_s: float
) -> list[_PlannedChange]:
    """Look up the transfers of all changes. Raises `CallFailed` unless this group has decided each of them."""
    plans = list[_PlannedChange]()
    for start in range(0, len(changes), BATCH_IDS_MAX):
        part, consistency = changes[start : start + BATCH_IDS_MAX], CURRENT_STATE if start else _LINEARIZABLE
        job = partial(_plan_part, replica, part, replica.gate.allows(LEVEL_13))
        for plan in await replica.read(consistency, deadline_s, job, is_short=len(part) <= SHORT_IDS_MAX):
            if plan is not None:
                plans.append(plan)
            elif replica.settings().only_group == replica.identity.group:
                raise CallFailed(build_unknown_transfer_fault(changes[len(plans)].transfer, len(plans)))
            elif is_forwarded(parse_request_metadata(context), context):
                raise CallFailed(_UNDECIDED)
            else:
                raise CallFailed(build_router_fault(replica))
    return plans


def _plan_part(replica: Replica, changes: Sequence[AnnotationChange], hides_texts: bool) -> list[_PlannedChange | None]:
    """Return each change's plan, or None unless this group has decided its transfer. Runs on the apply thread."""
    ledger_state, plans = replica.machine.ledger_state, list[_PlannedChange | None]([None] * len(changes))
    encoded = encode_transfers(replica, ids_to_words([change.transfer for change in changes]))
    transfers, records = encoded.parse(), encoded.records
    slots = ledger_state.compute_slots(ids_to_words([change.id for change in changes]).copy())
    id_groups = np.array(list_slot_owners(replica.settings()))[slots].tolist()
    columns = records.items, records.statuses[:, OUTCOME], records.details[:, SIDES : SIDES + 2]
    values = replica.machine.store.texts.read_row_values(records.rows)
    kinds = {records.items.item(index): value[0] for index, value in values.items() if value[0] != TextKind.REFERENCE}
    text_keys = {records.items.item(index): key for index, key in find_text_keys(records.rows).items()}
    bound_digests = replica.machine.store.annotations.read_digests(
        [change.id for change in changes if change.set or change.remove]
    )
    for item, outcome, sides in zip(*(column.tolist() for column in columns), strict=True):
        stored = transfers[item]
        if stored is None or not outcome or stored.coordinator != stored.group:
            continue
        transfer = stored.transfer
        key = transfer.id + transfer.debit_account + transfer.credit_account
        location = stored.group, stored.position, stored.timestamp, tuple(sides) if took_effect(outcome) else ()
        target = Target(
            key, transfer.ledger, transfer.code, *location, text_keys.get(item, b"") if item in kinds else b""
        )
        groups = list_copy_groups(ledger_state, target, is_redacted=changes[item].redact)
        is_permanent = kinds.get(item, TextKind.SEALED_TRANSFER) != TextKind.SEALED_TRANSFER
        starts_chain = bool(stored.chain_state) and not stored.leg
        has_hash = bool(target.text_key) and not is_opaque_key(target.text_key)
        change = _build_change(changes[item], target, bool(groups))
        if hides_texts and change.texts and bound_digests.get(change.id) != change.digest:
            change = _hide_texts(change)
        plans[item] = _PlannedChange(
            change,
            transfer,
            id_groups[item],
            groups,
            is_permanent,
            has_hash,
            starts_chain,
        )
    return _adapt_to_states(replica, plans) if replica.machine.store.annotations.has_states else plans


def _adapt_to_states(replica: Replica, plans: Sequence[_PlannedChange | None]) -> list[_PlannedChange | None]:
    """Return plans that reflect the earlier changes of their transfers. Runs on the apply thread.

    A change whose outcome is already certain, such as a retry, loses its texts. It then needs no key, and gives a
    redaction no further key to destroy.
    """
    store, changes = replica.machine.store.annotations, [plan.change for plan in plans if plan]
    states = store.read_states({change.target.key for change in changes})
    decided_ids = store.select_decided([change.id for change in changes if change.texts])
    redacted_keys = {change.target.key for change in changes if change.redacts} & states.keys()
    redacted_states = {key: states[key] for key in redacted_keys}
    permanent_keys = store.select_with_older_texts(redacted_states, is_sealed)
    hashed_keys = store.select_with_older_texts(redacted_states, has_random_term)

    def adapt(plan: _PlannedChange) -> _PlannedChange:
        change, key = plan.change, plan.change.target.key
        state = states.get(key) or AnnotationState(change.target)
        is_outdated = change.expected_version is not None and change.expected_version < state.version
        if change.texts and (change.id in decided_ids or is_outdated or state.is_final_for(change.sides)):
            return plan._replace(change=msgspec.structs.replace(change, pairs=(), removed_keys=()))
        if change.needs_copies and state.is_redacted:
            groups = list_copy_groups(replica.machine.ledger_state, change.target, is_redacted=True)
            plan = plan._replace(copy_groups=groups)
        return plan._replace(
            has_permanent_texts=plan.has_permanent_texts or key in permanent_keys,
            has_text_hash=plan.has_text_hash or key in hashed_keys,
            stored_pairs=state.pairs,
        )

    return [plan and adapt(plan) for plan in plans]


def _build_change(request: AnnotationChange, target: Target, needs_copies: bool) -> Change:
    pairs = tuple(pair.encode() for pair in encode_pairs(request.set))
    removed_keys = tuple(sorted({key.encode() for key in request.remove}))
    contents = pairs, removed_keys, request.expected_version if request.HasField("expected_version") else None
    digest = blake3(msgspec.msgpack.encode((request.transfer, *contents, request.redact))).digest(DIGEST_BYTES)
    return Change(request.id, digest, target, *contents, request.redact, needs_copies, request.sides)


def _hide_texts(change: Change) -> Change:
    """Return a change whose digest covers only the sizes of its texts, because the digest outlasts their erasure."""
    sizes = sorted(map(len, change.pairs)), sorted(map(len, change.removed_keys))
    contents = change.target.key[:ID_BYTES], *sizes, change.expected_version, change.redacts
    return msgspec.structs.replace(change, digest=blake3(msgspec.msgpack.encode(contents)).digest(DIGEST_BYTES))


def _find_other_texts(replica: Replica, replays: Mapping[int, tuple[AnnotationChange, bytes, int]]) -> list[int]:
    """Return the replayed changes whose stored texts are readable and differ. Runs on the apply thread.

    Each is given with the key of its transfer and the version that it made.
    """
    store = replica.machine.store
    revisions = store.annotations.read_revisions([replay[1:] for replay in replays.values()], store.keys.ring)
    return [
        item
        for (item, (change, _, _)), revision in zip(replays.items(), revisions, strict=True)
        if (texts := {*revision.pairs, *revision.removed_keys})
        and _PLACEHOLDERS.isdisjoint(texts)
        and texts != {text.encode() for text in (*encode_pairs(change.set), *change.remove)}
    ]


async def _bind_ids(replica: Replica, plans: Sequence[_PlannedChange], epoch: int, deadline_s: float) -> set[int]:
    """Bind the ids that belong to other groups, and return the indexes of the changes whose id is taken."""
    items_by_group = defaultdict[int, list[int]](list)
    for item, plan in enumerate(plans):
        if plan.id_group != replica.identity.group:
            items_by_group[plan.id_group].append(item)
    bindings = {
        group: [IdBinding(plans[item].change.id, plans[item].change.digest) for item in items]
        for group, items in items_by_group.items()
    }
    conflicts = set[int]()
    for group, response in (await replica.annotations.send(bindings, epoch, deadline_s)).items():
        if isinstance(response, Fault):
            raise CallFailed(response._replace(logged=Logged.NO))
        conflicts.update(items_by_group[group][index] for index in response.conflicts)
    return conflicts


async def _deliver(replica: Replica, transfer_keys: list[bytes], deadline_s: float) -> dict[int, int]:
    """Copy the current states of transfers to their other groups, and return those groups' log indexes."""
    if not transfer_keys:
        return {}
    try:
        states = await replica.applier.run(lambda: replica.machine.store.annotations.read_states(transfer_keys))
        results = await replica.annotation_copier.deliver(states.values(), deadline_s)
        for result in results.values():
            if isinstance(result, Fault):
                raise CallFailed(result)
    except CallFailed as error:
        message = f"the change is decided, but {error.fault.message}; retry with the same ids"
        raise CallFailed(outcome_unknown(message)._replace(group=error.fault.group)) from error
    return cast(dict[int, int], results)


def _build_denial(change: AnnotationChange, *, has_others: bool) -> Fault:
    message = (
        f"the change of transfer {IdBytes(change.transfer)} would replace or remove an annotation that the bank or "
        "another owner has set: use a key of your own, or ask that side"
    )
    if has_others:
        message += "; the call's other changes may have been applied, so resend them with the same ids"
    return Fault(PERMISSION_DENIED, Reason.ROLE_MISSING, message, Logged.UNKNOWN if has_others else Logged.NO)


def _build_result(receipt: Receipt, is_replay: bool, plan: _PlannedChange) -> AnnotationResult:
    outcome = cast(AnnotationOutcome, receipt.outcome)
    return AnnotationResult(
        outcome=outcome,
        replayed=is_replay,
        version=receipt.version,
        timestamp=receipt.time_ns,
        has_permanent_texts=plan.change.redacts and plan.has_permanent_texts,
        has_text_hash=plan.change.redacts and plan.has_text_hash,
    )

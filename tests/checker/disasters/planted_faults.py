"""Faults of restores, clocks and storage that can be planted, each of which seeds alone must find."""

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final
from unittest import mock

import numpy as np

from engine.core.business_days import CloseDay
from engine.core.cross_group.states import Step
from engine.exit_codes import EngineStopped
from engine.replication.transport.messages import HelloRefusal
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.backups.standby import _read_next_blocks
from engine.service.cross_group import transaction_steps
from engine.service.pipeline.thawing import Thawer
from engine.storage import saver
from engine.storage.archive import dependencies, rebuild
from engine.storage.archive.dependencies import MISSING, Dependencies, PairedSteps
from engine.storage.archive.reader import read_spans
from engine.storage.archive.restore_limits import RestoreLimits, compute_restore_limits
from engine.storage.cold.moves import IdChecks, plan_drop
from engine.storage.journal.journal import write_head
from engine.storage.snapshot import read_snapshot
from engine.storage.store import Store
from operations.backups import staging
from operations.common.cluster_file import FILE_NAME
from postingengine.v1.posting_service_pb2 import PostTransfersRequest
from router.post_handlers import PostHandlers

_LIMITS: Final = "engine.storage.archive.restore_limits"
_CLOCK: Final = "engine.service.clocks.clock.GroupClock"
_pass_gate = transaction_steps._pass_gate
_write_save, _commit_cluster, _post = saver.SaveBatch.write, staging._commit, PostHandlers.post
_thaw_for = Thawer._thaw_for
_WITHOUT_BOOKS_CHECK: Final = {
    f"{module}.require_balanced_books": lambda _: None
    for module in ("engine.service.backups.restore", "operations.backups.planned_promotion")
}
"""Lets a recovery create money, instead of failing."""


def _compute_limits_by_time(archive, manifest, tails, *arguments) -> RestoreLimits:
    """Assume that a decision's prepare has survived if the participant's tail is as late as that decision."""
    tail_ends_ns = {group: spans[-1].last_header.timestamp_ns for group, spans in tails.items() if spans}
    times_ns = {
        (group.group, log_index): time_ns
        for group in manifest.groups
        for span in read_spans(archive, group)
        for log_index, time_ns in zip(span.log_indexes.tolist(), span.timestamps_ns.tolist(), strict=True)
    }

    def match_steps(pairs: PairedSteps) -> Iterator[Dependencies]:
        on_prepares, *others = dependencies.match_steps(pairs)
        is_trusted = [
            needed_index == MISSING and times_ns.get((group, log_index), MISSING) <= tail_ends_ns.get(source, 0)
            for group, log_index, source, needed_index in on_prepares.tolist()
        ]
        yield on_prepares[~np.array(is_trusted, np.bool_)]
        yield from others

    with mock.patch(f"{_LIMITS}.match_steps", match_steps):
        return compute_restore_limits(archive, manifest, tails, *arguments)


def _trust_tail_decisions(pairs: PairedSteps) -> Iterator[Dependencies]:
    """Keep each decision of a tail, even if the participant has released its prepare."""
    on_prepares, *others = dependencies.match_steps(pairs)
    yield on_prepares[~pairs.decisions["is_tail"][pairs.decisions["log_index"] != MISSING]]
    yield from others


def _end_at_common_time(manifest, at_ns):
    return at_ns or manifest.last_ns


async def _reject_prepares_if_apart(replica, record, *arguments):
    is_apart = np.isin(record.steps["decider"], list(replica.clock.apart_groups))
    if (is_apart & (record.steps["step"] == Step.RESERVE)).all():
        raise CallFailed(unavailable(Reason.MOMENT_UNKNOWN, "the times of two groups are more than 60 s apart"))
    return await _pass_gate(replica, record, *arguments)


class _FinalRefusal:
    """Takes the place of the refusal that lets a replacement date itself after its predecessor."""

    def __new__(cls, reason, incarnation, wiped, _):
        return HelloRefusal(reason, incarnation, wiped)


def _write_head_first(batch: saver.SaveBatch) -> None:
    with saver.write_transaction(batch.store.environment, batch.store.folder) as transaction:
        write_head(transaction, batch.store.state, batch.head)
    _write_save(batch)


def _commit_config_first(target) -> None:
    config = target / staging.STAGING_FOLDER / staging.CLUSTER_FOLDER / FILE_NAME
    (target / FILE_NAME).write_bytes(config.read_bytes())
    _commit_cluster(target)


def _read_until_damage(*arguments):
    with suppress(EngineStopped):
        yield from read_spans(*arguments)


def _keep_later_records(folder, archive, group, tail, end_index, limits, *_):
    """Advance a standby's store, but never take it back to an earlier record."""
    with Store(folder.store, map_bytes_max=limits.map_bytes_max, cold_storage=limits.cold_storage) as store:
        end_index = max(end_index, store.head().log_index)
    return rebuild.advance_store(folder, archive, group, tail, end_index, limits)


def _plan_drop_with_wrong_id_checks(*arguments):
    drop = plan_drop(*arguments)
    first_position, values = drop.id_checks
    return drop._replace(id_checks=IdChecks(first_position, ~values))


async def _ignore_cold_outage(*arguments):
    try:
        await _thaw_for(*arguments)
    except CallFailed as error:
        if error.fault.reason != Reason.COLD_HISTORY_UNAVAILABLE:
            raise


async def _repeat_cancelled_post(handlers, request, *arguments):
    """Post the transfers of a cancelled call again under other ids."""
    try:
        return await _post(handlers, request, *arguments)
    except asyncio.CancelledError:
        repeat = PostTransfersRequest.FromString(request)
        for transfer in repeat.transfers:
            transfer.id = transfer.id[::-1]
        if arguments[1].time_remaining() > 1:
            await _post(handlers, repeat.SerializeToString(), *arguments)
        raise


def _read_unverified(storage, chunks):
    return [storage._objects.read(chunk.name, chunk.offset, chunk.size) for chunk in chunks]


def _wait_only_for_closed_days(change):
    return change.closed.cut_ns + 1 if isinstance(change, CloseDay) else 0


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "restore-trusts-time-of-deposed-leader": {
        "operations.backups.selection.compute_restore_limits": _compute_limits_by_time,
        **_WITHOUT_BOOKS_CHECK,
    },
    "restore-revives-overruled-decision": {f"{_LIMITS}.match_steps": _trust_tail_decisions, **_WITHOUT_BOOKS_CHECK},
    "restore-ends-at-common-time": {f"{_LIMITS}.choose_time_limit": _end_at_common_time},
    "groups-apart-reject-payments": {
        "engine.service.cross_group.transaction_steps._pass_gate": _reject_prepares_if_apart
    },
    "group-starts-from-one-clock": {f"{_CLOCK}._list_witness_clocks": lambda clock, _: [clock._wall_ns()] * 3},
    "time-ignores-step-of-all-clocks": {f"{_CLOCK}.accept_step": lambda *_: 0},
    "interrupted-snapshot-is-forgotten": {"engine.replication.raft.boot._finish_installation": lambda known, *_: known},
    "snapshot-keeps-old-ledger-state": {
        "engine.service.snapshots.install_snapshot": lambda path, *_: read_snapshot(path)
    },
    "replacement-trusts-clocks": {"engine.replication.raft.identity.ReplacementRefusal": _FinalRefusal},
    "restart-forgets-voters": {"engine.replication.raft.boot.read_voters": lambda *_: None},
    "save-commits-head-first": {"engine.storage.saver.SaveBatch.write": _write_head_first},
    "restore-commits-config-first": {"operations.backups.staging._commit": _commit_config_first},
    "promotion-forgets-its-progress": {"operations.backups.promotion._read_marker": lambda _: None},
    "restore-ends-at-damage": {
        f"{_LIMITS}.read_spans": _read_until_damage,
        "engine.storage.archive.rebuild.read_spans": _read_until_damage,
    },
    "promotion-keeps-all-of-standby": {
        "engine.service.backups.standby.ArchiveManifest.last_consistent_time": lambda *_: 1 << 62,
        "engine.service.backups.restore.advance_store": _keep_later_records,
    },
    "standby-skips-blocks": {
        "engine.service.backups.standby._read_next_blocks": lambda *arguments: _read_next_blocks(*arguments)[1:]
    },
    "backup-skips-sync": {"engine.storage.archive.folder_target.sync_descriptor": lambda *_: None},
    "cold-chunks-are-not-verified": {"engine.storage.cold.cold_storage.ColdStorage._read": _read_unverified},
    "mover-forgets-cold-ids": {"engine.service.cold.mover.plan_drop": _plan_drop_with_wrong_id_checks},
    "leader-ignores-cold-outage": {"engine.service.pipeline.thawing.Thawer._thaw_for": _ignore_cold_outage},
    "restore-drops-period-lock": {"engine.storage.archive.rebuild.find_earliest_time_ns": _wait_only_for_closed_days},
    "calendar-moves-locked-days": {
        f"{module}.keep_locked_days": lambda _before, after, _locked_day: after
        for module in ("engine.settings.days", "engine.service.api.ledgers")
    },
    "chart-moves-locked-amounts": {"engine.settings.books.find_reclassified_codes": lambda *_: []},
    "router-repeats-cancelled-post": {"router.post_handlers.PostHandlers.post": _repeat_cancelled_post},
}
"""The replacements that revert each fix, by the dotted name of their target."""

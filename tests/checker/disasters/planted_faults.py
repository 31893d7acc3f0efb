"""Faults of restores and clocks that can be planted again, each of which seeds alone must find."""

from collections.abc import Iterator, Mapping
from typing import Final
from unittest import mock

import numpy as np

from engine.core.cross_group.states import Step
from engine.rpc.faults import CallFailed, Reason, unavailable
from engine.service.cross_group.api import transaction_steps
from engine.storage.archive import dependencies
from engine.storage.archive.dependencies import MISSING, Dependencies, PairedSteps
from engine.storage.archive.reader import read_spans
from engine.storage.archive.restore_limits import RestoreLimits, compute_restore_limits

_LIMITS: Final = "engine.storage.archive.restore_limits"
_CLOCK: Final = "engine.service.writing.clock.GroupClock"
_pass_gate = transaction_steps._pass_gate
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


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "restore-trusts-time-of-deposed-leader": {
        "operations.backups.selection.compute_restore_limits": _compute_limits_by_time,
        **_WITHOUT_BOOKS_CHECK,
    },
    "restore-revives-overruled-decision": {f"{_LIMITS}.match_steps": _trust_tail_decisions, **_WITHOUT_BOOKS_CHECK},
    "restore-ends-at-common-time": {f"{_LIMITS}.choose_time_limit": _end_at_common_time},
    "groups-apart-reject-payments": {
        "engine.service.cross_group.api.transaction_steps._pass_gate": _reject_prepares_if_apart
    },
    "group-starts-from-one-clock": {f"{_CLOCK}._list_witness_clocks": lambda clock, _: [clock._wall_ns()] * 3},
    "time-ignores-step-of-all-clocks": {f"{_CLOCK}.accept_step": lambda *_: 0},
}
"""The replacements that revert each fix, by the dotted name of their target."""

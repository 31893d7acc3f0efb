"""Past faults of concurrent callers, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final
from unittest import mock

import numpy as np

from engine.core.accounts.metadata import SetAccountMetadata, apply_metadata_change, describe_metadata_changes
from engine.core.conditions import has_conditions
from engine.core.formats.log_record import WITHDRAWAL_RULES
from engine.core.formats.records import LAST_WORD, Flag, extract_flags
from engine.core.outcomes import Outcome
from engine.core.settings_change import encode_change
from engine.service.api.post_requests import post
from router.cross_group.coordinator_choice import _find_obstacles
from tests.checker.old_rules import has_prepare, log_steps_with


async def _post_and_label(replica, commands, caller, deadline_s):
    """Post account commands without their names, and log the names in a second record."""
    response = await post(replica, commands.rows, commands.faults, caller, deadline_s, commands.texts)
    is_accepted = np.isin(response.results["outcome"], (Outcome.ACCOUNT_CREATED, Outcome.ACCOUNT_UPDATED))
    items = [item for item, tagged in enumerate(commands.tagged) if tagged and is_accepted[item]]
    changes = list(describe_metadata_changes(commands.rows[items], (commands.tagged[item] for item in items)))
    accounts = [change.account for change in changes]
    stored = await replica.applier.run(lambda: replica.machine.store.account_metadata.read(accounts))
    if values := [(change.account, value) for change in changes if (value := apply_metadata_change(stored, change))]:
        await replica.pipeline.log_change(encode_change(SetAccountMetadata(tuple(values))), caller.identity)
    return response


def _find_obstacles_without_limits(transaction, coordinator):
    return {obstacle for obstacle in _find_obstacles(transaction, coordinator) if not obstacle.flags}


def _fills_debts(record) -> bool:
    flags = int(np.bitwise_or.reduce(extract_flags(record.rows[:, LAST_WORD])))
    return bool(flags & Flag.BALANCING_CREDIT and flags & Flag.REMAINDER)


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "rejected-payment-posts": {
        "engine.service.pipeline.write.WriteScope.__exit__": lambda *_: None,
        "engine.service.split.underfunded_steps.Reason": mock.Mock(),
    },
    "sweeps-swap-balances": log_steps_with(lambda record: WITHDRAWAL_RULES if has_prepare(record) else None),
    "condition-takes-no-lock": log_steps_with(
        lambda record: WITHDRAWAL_RULES if has_prepare(record) and has_conditions(record.rows.tobytes()) else None
    ),
    "repayment-locks-no-debt": log_steps_with(
        lambda record: WITHDRAWAL_RULES if has_prepare(record) and _fills_debts(record) else None
    ),
    "full-wallets-deadlock": {"engine.service.in_doubt.deadlocks.must_step_back": lambda *_: False},
    "sources-exceed-maximum": {
        "router.cross_group.coordinator_choice._find_obstacles_by_shape": _find_obstacles_without_limits
    },
    "name-has-its-own-record": {
        "engine.service.api.account_commands._post_in_parts": _post_and_label,
        "engine.storage.sums.account_selection.CLOSED": np.uint64(0),
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""

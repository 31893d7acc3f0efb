"""Past faults of concurrent callers, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final
from unittest import mock

import numpy as np

from engine.core.formats import versions
from engine.service.api.separate_labels import _post_and_label
from engine.service.writing.request_queue import QueueContext

_choose_version = QueueContext.choose_version


def _choose_version_without_locks(context: QueueContext, features: int) -> int:
    return _choose_version(context, features & ~versions.ISOLATED_STEP if features & versions.PREPARE else features)


PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "rejected-payment-posts": {
        "engine.service.writing.write_scope.WriteScope.__exit__": lambda *_: None,
        "engine.service.api.underfunded_steps.Reason": mock.Mock(),
    },
    "lookup-sees-half-a-capture": {"engine.service.reading.transfers._find_locks": lambda *_: {}},
    "sweeps-swap-balances": {
        "engine.service.writing.request_queue.QueueContext.choose_version": _choose_version_without_locks
    },
    "full-wallets-deadlock": {"engine.service.recovery.deadlocks.must_step_back": lambda *_: False},
    "sources-exceed-maximum": {"engine.service.api.lookups.HAS_BALANCE_MAX": 0},
    "name-has-its-own-record": {
        "engine.service.api.account_commands._post_in_parts": _post_and_label,
        "engine.service.api.separate_labels.CLOSED": np.uint64(0),
        "engine.storage.sums.account_selection.CLOSED": np.uint64(0),
    },
}
"""The replacements that revert each fix, by the dotted name of their target."""

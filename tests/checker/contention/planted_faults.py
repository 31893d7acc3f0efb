"""Past faults of concurrent callers, each of which can be planted again to show that seeds alone find it."""

from collections.abc import Mapping
from typing import Final
from unittest import mock

PLANTED_FAULTS: Final[Mapping[str, Mapping[str, object]]] = {
    "rejected-payment-posts": {
        "engine.service.writing.write_scope.WriteScope.__exit__": lambda *_: None,
        "engine.service.api.underfunded_steps.Reason": mock.Mock(),
    },
    "lookup-sees-half-a-capture": {"engine.service.reading.transfers._find_locks": lambda *_: {}},
}
"""The replacements that revert each fix, by the dotted name of their target."""

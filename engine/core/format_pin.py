"""The format pin, which keeps a group at an earlier release's format level during a reversible upgrade.

The pin must be in the log before the first replica is upgraded, and must stay readable after a rollback. It is thus
stored as the cursor of a subscription with a reserved name.

1. `upgrade --reversible` stores the pin in every group, and only then restarts processes.
2. Every upgraded leader finds the pin in its ledger state, and its upgrade gate allows no higher level.
3. `upgrade --finalize` deletes the pin.

Both commands can be repeated after a crash. For example, a group with the cursor `posting-engine:format-pin:10` refuses
the formats of level 11, even after all of its replicas have reported that level.
"""

import re
from collections.abc import Iterable
from typing import Final, Protocol

PIN_PREFIX: Final = "posting-engine:format-pin:"
_PIN_PATTERN: Final = re.compile(re.escape(PIN_PREFIX) + r"([0-9]{1,9})")


class NamedCursor(Protocol):
    """A subscription's cursor in the ledger state or in a message of the API."""

    @property
    def subscription(self) -> str:
        """The subscription's name."""


def is_pin(cursor: NamedCursor) -> bool:
    """Return whether a cursor is a format pin instead of a subscriber's position."""
    return _PIN_PATTERN.fullmatch(cursor.subscription) is not None


def find_pinned_level(cursors: Iterable[NamedCursor]) -> int | None:
    """Return the highest format level that the pins among these cursors allow, or None if there is no pin."""
    return min(
        (int(cursor.subscription.removeprefix(PIN_PREFIX)) for cursor in cursors if is_pin(cursor)), default=None
    )

"""Spells the cursors and the ids of events, which are the same in every interface."""

import re
from collections.abc import Mapping
from typing import Final

CLUSTER_ID_PREFIX_LENGTH: Final = 12
"""The number of characters of a cluster id that an event's id contains."""
_POSITION_PATTERN: Final = r"[0-9]{1,4}:[0-9]{1,19}:[0-9]{1,19}"
_CURSOR: Final = re.compile(f"{_POSITION_PATTERN}(,{_POSITION_PATTERN})*")


def format_cursor(places: Mapping[int, tuple[int, int]]) -> str:
    """Format the journal position and the journal time of each group as one cursor."""
    return ",".join(f"{group}:{position}:{time_ns}" for group, (position, time_ns) in sorted(places.items()))


def parse_cursor(cursor: str) -> dict[int, tuple[int, int]] | None:
    """Return the argument of `format_cursor`, or None if the text is no cursor."""
    if _CURSOR.fullmatch(cursor) is None:
        return None
    entries = (map(int, entry.split(":")) for entry in cursor.split(","))
    return {group: (position, time_ns) for group, position, time_ns in entries}


def format_event_id(group: int, number: int | str, origin_position: int, cluster_id: str) -> str:
    """Format an event's id, given the first position and the id of the cluster that logged it (see EventOrigin)."""
    return f"{group}:{number}@{cluster_id[:CLUSTER_ID_PREFIX_LENGTH]}" if origin_position else f"{group}:{number}"

"""The rule that a stored cursor belongs to one target and one filter.

A cursor says only how far a consumer has read. A consumer with another target or filter that took it would skip every
earlier event without an error. Each cursor is therefore stored with a *binding*, which holds a digest of both. A cursor
without a binding, as 0.4.0 stored it, adopts the binding of its next consumer.
"""

import hashlib
from typing import Final

BINDING_CHARACTERS_MAX: Final = 64
_DIGEST_BYTES: Final = 12


def build_binding(target: str, event_filter: str) -> str:
    """Return the binding for the descriptions of a target and a filter. Bindings are stored, so never change it."""
    texts = target.encode(errors="backslashreplace"), event_filter.encode(errors="backslashreplace")
    return ":".join(hashlib.blake2b(text, digest_size=_DIGEST_BYTES).hexdigest() for text in texts)


def has_other_target(stored: str, wanted: str) -> bool:
    """Return whether two bindings name different targets. An empty binding matches every target."""
    return bool(stored and wanted) and stored.partition(":")[0] != wanted.partition(":")[0]


def describe_mismatch(stored: str, wanted: str) -> str:
    """Return why a consumer with the binding `wanted` must not use a cursor, or "" if that consumer may use it."""
    if not (stored and wanted) or stored == wanted:
        return ""
    difference = "target" if has_other_target(stored, wanted) else "filter"
    return f"belongs to another {difference}, so this consumer would miss the events before its cursor"

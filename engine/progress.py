"""The interface through which long offline work reports its progress to a command."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TypeAlias

Advance: TypeAlias = Callable[[int], None]
"""Receives the number of items that were completed since the previous call."""
ProgressDisplay: TypeAlias = Callable[[str, int | None, str], AbstractContextManager[Advance]]
"""Shows one stage of work, given its label, its number of items (None if unknown) and the items' unit."""


def hide_progress(_label: str, _total: int | None, _unit: str) -> AbstractContextManager[Advance]:
    """Act as a `ProgressDisplay` that shows nothing."""
    return nullcontext(lambda _: None)

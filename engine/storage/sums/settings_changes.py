"""Reconstructs the history of a group's settings from the journal."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import msgspec

from engine.core.books import Books
from engine.core.business_days import Calendar
from engine.core.formats.log_record import RecordKind, read_record_kind
from engine.core.reshard_history import extend_cutover_positions
from engine.core.roles import ChangeGrants
from engine.core.settings import Settings, allows_reused_ids, decode_settings
from engine.core.settings_change import ApplyProposal, apply_settings_change, decode_change, describe_settings
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal


class SettingsChange(NamedTuple):
    """A journal block that changed the settings, with the differences that it made."""

    block: Block
    settings_after: Settings
    """The group's settings after this journal block was applied."""
    differences: list[tuple[str, str, str]]
    """(name, old value, new value) for each setting that changed."""


def read_settings_changes(
    journal: Journal, positions: Sequence[int], before: Settings | None = None
) -> Iterator[SettingsChange]:
    """Yield the settings change that the journal block at each of `positions` made.

    `before` holds the settings in effect before the first of those blocks.
    """
    for block, settings in replay_settings(journal, positions, before):
        callers = _list_changed_callers(block, before, settings)
        has_same_books = before is not None and before.books is settings.books
        old_values, new_values = (_describe(state, callers, omits_books=has_same_books) for state in (before, settings))
        names = (name for name in {**old_values, **new_values} if old_values.get(name) != new_values.get(name))
        yield SettingsChange(
            block, settings, [(name, old_values.get(name, ""), new_values.get(name, "")) for name in names]
        )
        before = settings


def _list_changed_callers(block: Block, before: Settings | None, after: Settings) -> set[str] | None:
    """Return the callers whose roles a block has changed, or None if all callers must be compared."""
    if before is not None and before.roles is after.roles:
        return set()
    if before is None or read_record_kind(block.preamble) != RecordKind.CHANGE:
        return None
    if isinstance(change := decode_change(block.extra), ApplyProposal):
        change = change.change
    return change.callers if isinstance(change, ChangeGrants) else None


def _describe(settings: Settings | None, callers: set[str] | None, *, omits_books: bool) -> dict[str, str]:
    if settings is None:
        return {}
    roles = settings.roles if callers is None else settings.roles.select_callers(callers)
    return describe_settings(
        msgspec.structs.replace(settings, roles=roles, books=Books() if omits_books else settings.books)
    )


def replay_settings(
    journal: Journal, positions: Iterable[int], before: Settings | None = None
) -> Iterator[tuple[Block, Settings]]:
    """Yield the journal block at each of `positions`, with the group's settings after that block.

    `before` holds the settings in effect before the first of those blocks.
    """
    for position in positions:
        block = journal.block_at(position)
        if block is None:
            return
        before = _apply_settings_block(block, before)
        yield block, before


def find_first_calendar(journal: Journal, settings: Settings) -> Calendar:
    """Return the calendar under which the first business day was closed. Later calendars do not affect earlier days."""
    for _, settings_after in replay_settings(journal, (0, *settings.changes)):
        if settings_after.days.closed:
            return settings_after.days.calendar
    return settings.days.calendar


def find_cutover_positions(journal: Journal, settings: Settings | None) -> tuple[int, ...]:
    """Return the journal position at which this group recorded each cutover in its settings."""
    cutover_positions: tuple[int, ...] = ()
    if settings is not None and settings.cuts:
        positions = (0, *settings.changes)
        for position, (_, settings_after) in zip(positions, replay_settings(journal, positions), strict=False):
            cutover_positions = extend_cutover_positions(cutover_positions, settings_after, position)
    return cutover_positions


def were_ids_always_unique(journal: Journal, settings: Settings | None) -> bool:
    """Return whether no settings in a group's history have allowed two transfers under one id."""
    if settings is None or not (settings.unique_ids and settings.changes) or len(settings.slots) == 1:
        return settings is None or not allows_reused_ids(settings)
    for _, settings_after in replay_settings(journal, (0, *settings.changes)):
        if allows_reused_ids(settings_after) or settings_after.unique_ids:
            return settings_after.unique_ids
    return False


def was_restored(journal: Journal, settings: Settings | None) -> bool:
    """Return whether a cluster with id claims began under another cluster id, as a restored or promoted one does."""
    if settings is None or not (settings.unique_ids and settings.changes) or len(settings.slots) == 1:
        return False
    return any(first.cluster_id != settings.cluster_id for _, first in replay_settings(journal, (0,)))


def _apply_settings_block(block: Block, before: Settings | None) -> Settings:
    """Return the settings after a block that changed them."""
    if before is None or read_record_kind(block.preamble) != RecordKind.CHANGE:
        return decode_settings(block.extra)
    return apply_settings_change(before, decode_change(block.extra)) or before

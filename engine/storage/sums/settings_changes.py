"""How the settings came about: what each record of a journal changed, by the names of the settings."""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from engine.core.business_days import Calendar
from engine.core.log_record import RecordKind, kind_of
from engine.core.reshard_history import noting_cuts
from engine.core.settings import Settings, decode_settings
from engine.core.settings_change import changed, decode_change, described
from engine.storage.journal.block import Block
from engine.storage.journal.journal import Journal


class SettingsChanged(NamedTuple):
    """A record that changed settings."""

    block: Block
    behind: Settings
    """As they were then."""
    lines: list[tuple[str, str, str]]
    """Of each setting: its name, its value before, and behind."""


def settings_changed(
    journal: Journal, positions: Sequence[int], before: Settings | None = None
) -> Iterator[SettingsChanged]:
    """Yield what the records at these positions changed, one after another. before: the settings that they found."""
    was = {} if before is None else described(before)
    for block, behind in settings_behind(journal, positions, before):
        now = described(behind)
        names = (name for name in {**was, **now} if was.get(name) != now.get(name))
        yield SettingsChanged(block, behind, [(name, was.get(name, ""), now.get(name, "")) for name in names])
        was = now


def settings_behind(
    journal: Journal, positions: Iterable[int], before: Settings | None = None
) -> Iterator[tuple[Block, Settings]]:
    """Yield the records at these positions, each with the settings behind it. before: as above."""
    for position in positions:
        block = journal.block_at(position)
        if block is None:
            return
        before = _behind(block, before)
        yield block, before


def first_closed_by(journal: Journal, settings: Settings) -> Calendar:
    """Return the calendar by which the first business day was closed: later ones change nothing about days before."""
    for _, behind in settings_behind(journal, (0, *settings.changes)):
        if behind.days.closed:
            return behind.days.calendar
    return settings.days.calendar


def cuts_noted(journal: Journal, settings: Settings | None) -> tuple[int, ...]:
    """Return where a group learned of each cut in its settings."""
    noted: tuple[int, ...] = ()
    if settings is not None and settings.cuts:
        positions = (0, *settings.changes)
        for position, (_, behind) in zip(positions, settings_behind(journal, positions), strict=False):
            noted = noting_cuts(noted, behind, position)
    return noted


def _behind(block: Block, before: Settings | None) -> Settings:
    """Return the settings behind a block that changed them."""
    if before is None or kind_of(block.preamble) != RecordKind.CHANGE:
        return decode_settings(block.extra)
    return changed(before, decode_change(block.extra)) or before

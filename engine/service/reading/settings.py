"""Reads a group's settings and their change history from its journal."""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from threading import Lock
from typing import Final

import numpy as np

from engine.core.log_record import callers_of
from engine.core.records import Kind, as_words, kinds_of
from engine.core.settings import Settings
from engine.core.settings_change import described
from engine.core.velocity_limits import NO_LIMIT, limits_in
from engine.formatting import amount_text
from engine.service.replica import Replica
from engine.storage.events import Events
from engine.storage.journal.journal import Journal
from engine.storage.sums.settings_changes import settings_changed
from postingengine.v1.admin_service_pb2 import ReadSettingsResponse, Setting, SettingChange
from postingengine.v1.types_pb2 import Consistency

HISTORY_MAX: Final = 10_000
"""Maximum number of history entries in a response. The newest entries are kept."""
LINES_AT_ONCE: Final = 64
"""Number of history entries read per job on the apply thread, because posts wait while a job runs."""


async def read_settings(replica: Replica, deadline_s: float) -> ReadSettingsResponse:
    """Return the settings and their history; raises `CallFailed`."""

    def begin() -> tuple[ReadSettingsResponse, Iterator[SettingChange]]:
        settings, cursors, group = replica.settings(), replica.machine.book.places, replica.place.group
        cursor_settings = {
            f"subscription {cursor.subscription}": f"at position {cursor.position} of group {group}"
            for cursor in cursors
        }
        current = [Setting(name=name, value=value) for name, value in (described(settings) | cursor_settings).items()]
        return ReadSettingsResponse(read_at=replica.read_point(), settings=current), _history(replica, settings)

    response, history = await replica.read(Consistency(), deadline_s, begin)
    newest, stale_read = deque[SettingChange](maxlen=HISTORY_MAX), Consistency(stale=Consistency.Stale())
    while part := await replica.read(stale_read, deadline_s, lambda: list(islice(history, LINES_AT_ONCE))):
        newest.extend(part)
    response.history.extend(newest)
    return response


def _history(replica: Replica, settings: Settings) -> Iterator[SettingChange]:
    """Yield every change of a setting, starting with the initial settings at journal position 0.

    Iterate only on the apply thread.
    """
    for change in settings_changed(replica.machine.store.journal, (0, *settings.changes)):
        callers = callers_of(change.block.preamble)
        for name, before, after in change.lines:
            yield SettingChange(
                timestamp=change.block.header.timestamp_ns,
                changed_by=callers[0].identity if callers else "",
                name=name,
                before=before,
                after=after,
                log_index=change.block.header.log_index,
            )


# Descriptions of settings events for subscribers. They show the same changes as `posting-engine settings`.

FIRST: Final = "the first settings, of cluster.yml"


class SettingsTold:
    """Describes the settings events of one group.

    The descriptions are cached, because each change is computed from all earlier settings records. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._told: dict[int, str] = {}
        """The description of each settings record, by ascending journal position."""
        self._behind: Settings | None = None
        """The settings in effect after the last cached record."""

    def add(self, found: Events, journal: Journal, settings: Settings | None) -> Events:
        """Return the events with a description added to each SETTINGS event.

        `settings` are the group's current settings.
        """
        if settings is None or Kind.SETTINGS not in found.kinds:
            return found
        indexes = np.flatnonzero(kinds_of(as_words(found.packed)[:, 15]) == Kind.SETTINGS).tolist()
        with self._lock:
            self._read_on(journal, settings)
            descriptions = [(index, "", self._told.get(int(found.positions[index]), "")) for index in indexes]
        return found._replace(texts=tuple(sorted((*found.texts, *descriptions))))

    def _read_on(self, journal: Journal, settings: Settings) -> None:
        positions = [candidate for candidate in (0, *settings.changes) if candidate not in self._told]
        for position, change in zip(positions, settings_changed(journal, positions, self._behind), strict=False):
            lines = (
                f"{name}: {f'{before} -> ' if before else ''}{after or 'none'}" for name, before, after in change.lines
            )
            self._told[position] = "; ".join(lines) if position else FIRST
            self._behind = change.behind


_LIMITS: Final = [f"{side}{span}-max" for side in ("", "credit-") for span in ("payment", "day", "month")]


def with_limits_told(found: Events, settings: Settings | None) -> Events:
    """Return the events with a description added to each account update that sets velocity limits.

    Updates have no description of their own.
    """
    if settings is None or not found.limiting:
        return found
    scales, texts = {ledger.ledger: ledger.scale for ledger in settings.ledgers}, list(found.texts)
    for index, command in found.limiting:
        if command.kind == Kind.UPDATE_ACCOUNT:
            limits = [
                (name, maximum)
                for name, maximum in zip(_LIMITS, limits_in(command), strict=True)
                if maximum is not None
            ]
            scale = scales.get(command.ledger, 0)
            phrases = (
                f"{name} {'none' if maximum == NO_LIMIT else amount_text(maximum, scale)}" for name, maximum in limits
            )
            texts.append((index, "", ", ".join(phrases)))
    return found._replace(texts=tuple(sorted(texts)))

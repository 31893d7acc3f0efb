"""How the group's settings came about, read out of its journal."""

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
"""Lines of an answer: the newest."""
LINES_AT_ONCE: Final = 64
"""Posts wait while so many are read."""


async def read_settings(replica: Replica, deadline_s: float) -> ReadSettingsResponse:
    """Return the settings and their history; raises `CallFailed`."""

    def begin() -> tuple[ReadSettingsResponse, Iterator[SettingChange]]:
        settings, kept, group = replica.settings(), replica.machine.book.places, replica.place.group
        places = {f"subscription {one.subscription}": f"at position {one.position} of group {group}" for one in kept}
        held = [Setting(name=name, value=value) for name, value in (described(settings) | places).items()]
        return ReadSettingsResponse(read_at=replica.read_point(), settings=held), _history(replica, settings)

    answer, history = await replica.read(Consistency(), deadline_s, begin)
    newest, as_it_is = deque[SettingChange](maxlen=HISTORY_MAX), Consistency(stale=Consistency.Stale())
    while part := await replica.read(as_it_is, deadline_s, lambda: list(islice(history, LINES_AT_ONCE))):
        newest.extend(part)
    answer.history.extend(newest)
    return answer


def _history(replica: Replica, settings: Settings) -> Iterator[SettingChange]:
    """Yield what each record changed, on the apply thread. The first row of a journal marks the first settings."""
    for one in settings_changed(replica.machine.store.journal, (0, *settings.changes)):
        callers = callers_of(one.block.preamble)
        for name, before, after in one.lines:
            yield SettingChange(
                timestamp=one.block.header.timestamp_ns,
                changed_by=callers[0].identity if callers else "",
                name=name,
                before=before,
                after=after,
                log_index=one.block.header.log_index,
            )


# What events say of changed settings: the same as `posting-engine settings`.

FIRST: Final = "the first settings, of cluster.yml"


class SettingsTold:
    """Of one group. Each record is read once: what it changed depends on all before it. Any thread."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._told: dict[int, str] = {}
        """By journal position, ascending."""
        self._behind: Settings | None = None
        """The settings behind the last of them."""

    def add(self, found: Events, journal: Journal, settings: Settings | None) -> Events:
        """Return events with a description where they tell of settings; `settings`: those that the group has now."""
        if settings is None or Kind.SETTINGS not in found.kinds:
            return found
        which = np.flatnonzero(kinds_of(as_words(found.packed)[:, 15]) == Kind.SETTINGS).tolist()
        with self._lock:
            self._read_on(journal, settings)
            described = [(at, "", self._told.get(int(found.positions[at]), "")) for at in which]
        return found._replace(texts=tuple(sorted((*found.texts, *described))))

    def _read_on(self, journal: Journal, settings: Settings) -> None:
        positions = [one for one in (0, *settings.changes) if one not in self._told]
        for position, one in zip(positions, settings_changed(journal, positions, self._behind), strict=False):
            lines = (
                f"{name}: {f'{before} -> ' if before else ''}{after or 'none'}" for name, before, after in one.lines
            )
            self._told[position] = "; ".join(lines) if position else FIRST
            self._behind = one.behind


_LIMITS: Final = [f"{side}{span}-max" for side in ("", "credit-") for span in ("payment", "day", "month")]


def with_limits_told(found: Events, settings: Settings | None) -> Events:
    """Return events with a description of updates, which have no other, that says which limits over time they name."""
    if settings is None or not found.limiting:
        return found
    scales, texts = {one.ledger: one.scale for one in settings.ledgers}, list(found.texts)
    for at, command in found.limiting:
        if command.kind == Kind.UPDATE_ACCOUNT:
            named = [(name, most) for name, most in zip(_LIMITS, limits_in(command), strict=True) if most is not None]
            scale = scales.get(command.ledger, 0)
            words = (f"{name} {'none' if most == NO_LIMIT else amount_text(most, scale)}" for name, most in named)
            texts.append((at, "", ", ".join(words)))
    return found._replace(texts=tuple(sorted(texts)))

"""Reads a group's settings and their change history from its journal."""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from threading import Lock
from typing import Final

import numpy as np

from engine.core.accounts.amounts import VELOCITY_LIMIT_NAMES, decode_amounts
from engine.core.accounts.velocity_limits import NO_LIMIT
from engine.core.formats.log_record import read_callers
from engine.core.formats.record_objects import NO_ID
from engine.core.formats.records import LAST_WORD, Kind, as_words, extract_kinds
from engine.core.formats.tagged_settings import NO_SETTINGS
from engine.core.formats.texts import ResolvedReference
from engine.core.settings import Settings
from engine.core.settings_change import SUBSCRIPTIONS_MAX, SubscriptionCursor, describe_settings, list_shared_cursors
from engine.formatting import format_amount
from engine.service.replica import Replica
from engine.storage.journal.journal import Journal
from engine.storage.reading.events import JournalEvents
from engine.storage.sums.settings_changes import read_settings_changes
from postingengine.v1.admin_service_pb2 import ReadSettingsResponse, Setting, SettingChange
from postingengine.v1.types_pb2 import Consistency

HISTORY_MAX: Final = 10_000
"""Maximum number of history entries in a response. The newest entries are kept."""
ENTRIES_PER_JOB: Final = 64
"""Number of history entries read per job on the apply thread, because posts wait while a job runs."""


async def read_settings(replica: Replica, deadline_s: float, *, with_history: bool = True) -> ReadSettingsResponse:
    """Return the settings and their history; raises `CallFailed`."""

    settings, cursors, read_at = await replica.read(
        Consistency(),
        deadline_s,
        lambda: (replica.settings(), replica.machine.ledger_state.cursors, replica.read_point()),
    )
    values = describe_settings(settings) | {
        f"subscription {cursor.subscription}": f"at position {cursor.position} of group {replica.identity.group}"
        for cursor in select_listed_cursors(cursors)
    }
    response = ReadSettingsResponse(
        read_at=read_at, settings=[Setting(name=name, value=value) for name, value in values.items()]
    )
    if not with_history:
        return response
    history = _iterate_history(replica, settings)
    newest_changes, stale_read = deque[SettingChange](maxlen=HISTORY_MAX), Consistency(stale=Consistency.Stale())
    while history_chunk := await replica.read(stale_read, deadline_s, lambda: list(islice(history, ENTRIES_PER_JOB))):
        newest_changes.extend(history_chunk)
    response.history.extend(newest_changes)
    return response


def _iterate_history(replica: Replica, settings: Settings) -> Iterator[SettingChange]:
    """Yield every change of a setting, starting with the initial settings at journal position 0.

    Iterate only on the apply thread.
    """
    for change in read_settings_changes(replica.machine.store.journal, (0, *settings.changes)):
        callers = read_callers(change.block.preamble)
        for name, old_value, new_value in change.differences:
            yield SettingChange(
                timestamp=change.block.header.timestamp_ns,
                changed_by=callers[0].identity if callers else "",
                name=name,
                before=old_value,
                after=new_value,
                log_index=change.block.header.log_index,
            )


# Descriptions of settings events for subscribers. They show the same changes as `posting-engine settings`.

INITIAL_SETTINGS_DESCRIPTION: Final = "the first settings, of cluster.yml"


class SettingsEventDescriber:
    """Describes the settings events of one group.

    The descriptions are cached, because each change is computed from all earlier settings records. Thread-safe.
    """

    def __init__(self) -> None:
        self._lock = Lock()
        self._descriptions: dict[int, str] = {}
        """The description of each settings record, by ascending journal position."""
        self._latest_settings: Settings | None = None
        """The settings in effect after the last cached record."""

    def add_descriptions(self, events: JournalEvents, journal: Journal, settings: Settings | None) -> JournalEvents:
        """Return the events with a description added to each SETTINGS event.

        `settings` are the group's current settings.
        """
        if settings is None or Kind.SETTINGS not in events.kinds:
            return events
        indexes = np.flatnonzero(extract_kinds(as_words(events.packed)[:, LAST_WORD]) == Kind.SETTINGS).tolist()
        with self._lock:
            self._read_new_records(journal, settings)
            descriptions = {
                index: _NO_TEXTS._replace(description=self._descriptions.get(int(events.positions[index]), ""))
                for index in indexes
            }
        return events._replace(texts={**events.texts, **descriptions})

    def _read_new_records(self, journal: Journal, settings: Settings) -> None:
        positions = [candidate for candidate in (0, *settings.changes) if candidate not in self._descriptions]
        for position, change in zip(
            positions, read_settings_changes(journal, positions, self._latest_settings), strict=False
        ):
            lines = (
                f"{name}: {f'{old_value} -> ' if old_value else ''}{new_value or 'none'}"
                for name, old_value, new_value in change.differences
            )
            self._descriptions[position] = "; ".join(lines) if position else INITIAL_SETTINGS_DESCRIPTION
            self._latest_settings = change.settings_after


_NO_TEXTS: Final = ResolvedReference(NO_ID, "", "")
_LIMIT_NAMES: Final = [f"{side}{span}-max" for side in ("", "credit-") for span in ("payment", "day", "month")]


def describe_limit_updates(events: JournalEvents, settings: Settings | None) -> JournalEvents:
    """Return the events with a description added to each account update that sets velocity limits.

    Updates have no description of their own.
    """
    if settings is None or not events.limit_commands:
        return events
    scales, texts = {ledger.ledger: ledger.scale for ledger in settings.ledgers}, dict(events.texts)
    for index, command in events.limit_commands:
        if command.kind == Kind.UPDATE_ACCOUNT:
            amounts = decode_amounts(command, events.tagged_settings.get(command.timestamp, NO_SETTINGS))
            limits = [
                (name, maximum)
                for name, maximum in zip(_LIMIT_NAMES, map(amounts.get, VELOCITY_LIMIT_NAMES), strict=True)
                if maximum is not None
            ]
            scale = scales.get(command.ledger, 0)
            phrases = (
                f"{name} {'none' if maximum == NO_LIMIT else format_amount(maximum, scale)}" for name, maximum in limits
            )
            texts[index] = texts.get(index, _NO_TEXTS)._replace(description=", ".join(phrases))
    return events._replace(texts=texts)


def select_listed_cursors(
    cursors: tuple[SubscriptionCursor, ...], private_suffix: str | None = None
) -> tuple[SubscriptionCursor, ...]:
    """Return the shared cursors, and the private cursors with a suffix. Without one, return those only if few exist."""
    shared = list_shared_cursors(cursors)
    if private_suffix is None:
        return cursors if len(cursors) <= SUBSCRIPTIONS_MAX else shared
    return (*shared, *(cursor for cursor in cursors[len(shared) :] if cursor.subscription.endswith(private_suffix)))

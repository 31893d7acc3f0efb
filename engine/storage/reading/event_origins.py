"""Finds the cluster that logged each range of a group's journal, which makes the ids of events permanent.

A restore or a promotion cuts the journal, and continues it under a new cluster id. The new cluster reuses the positions
of the lost events, so an event's id also names the cluster that logged the event. The result depends only on blocks
that changed the settings, which every replica keeps, even if they are cold.
"""

from typing import NamedTuple

from engine.core.formats.log_record import read_callers
from engine.core.settings import Settings
from engine.storage.journal.journal import Journal
from engine.storage.sums.settings_changes import replay_settings


class ClusterOrigin(NamedTuple):
    """The journal position from which a cluster has logged a group's rows."""

    position: int
    cluster_id: str


def find_origins(journal: Journal, settings: Settings) -> list[ClusterOrigin]:
    """Return the clusters that have logged a journal, oldest first. `settings` are the group's current settings.

    A restore may log other settings changes just before the new cluster id, all with one caller entry. Their events are
    new too, so the cluster's range starts with the first of them.
    """
    origins, positions = list[ClusterOrigin](), (0, *settings.changes)
    previous_callers, first_position = None, 0
    for position, (block, settings_after) in zip(positions, replay_settings(journal, positions), strict=False):
        callers = read_callers(block.preamble)
        if callers != previous_callers:
            previous_callers, first_position = callers, position
        if not origins or origins[-1].cluster_id != settings_after.cluster_id:
            origins.append(ClusterOrigin(first_position, settings_after.cluster_id))
            previous_callers = None
        if settings_after.cluster_id == settings.cluster_id:
            break
    return origins

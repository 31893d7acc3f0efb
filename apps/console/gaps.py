"""Records the parts of a page that could not be read, so that no page shows the unknown as empty or as fine.

The macro `unread` in parts.html prints them, and base.html calls it for every page.
"""

from collections.abc import Sequence
from typing import Final

from operations.cluster_watch.snapshot import ClusterSnapshot

TOO_SLOW: Final = "the cluster did not respond in time"


class Gaps:
    """The parts of one page, or of one live section, that could not be read. Use it only on the event loop."""

    def __init__(self) -> None:
        self.subjects_by_reason = dict[str, list[str]]()
        self.outage = ""
        """A clause that names the part of the cluster that the page could not reach, or ""."""

    def __bool__(self) -> bool:
        """Return whether anything could not be read."""
        return bool(self.subjects_by_reason)

    def add(self, subject: str, reason: str) -> None:
        """Record a noun phrase such as "the statement", with a clause such as "group 1 is unavailable"."""
        subjects = self.subjects_by_reason.setdefault(reason, [])
        if subject not in subjects:
            subjects.append(subject)


def describe_unavailable(groups: Sequence[int]) -> str:
    """Return a clause that names unavailable groups, or "" for none."""
    names = " and ".join(f"group {group}" for group in groups)
    return names and f"{names} {'is' if len(groups) == 1 else 'are'} unavailable"


def describe_outage(snapshot: ClusterSnapshot | None) -> str:
    """Return a clause that says why not all groups can be read, or "" if they can."""
    if snapshot is None:
        return "the cluster has not responded yet"
    if snapshot.is_blind:
        return f"the router at {snapshot.routers[0].address} does not answer"
    outage = describe_unavailable([group.number for group in snapshot.groups if group.fault])
    return outage if snapshot.groups else "no group is available"

"""Combines the groups' reports on each named subscription or relay, for the commands and the console."""

from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from engine.core.format_pin import is_pin
from postingengine.v1.admin_service_pb2 import Consumer, DescribeClusterResponse, SubscriptionPlace

WAITING_MS_MAX: Final = 300_000
"""The wait of an event above which its subscription is late, as in the alert PostingEngineSubscriptionBehind."""
PARQUET_PREFIX: Final = "relay:parquet:"


class SubscriptionStatus(NamedTuple):
    """The progress of one subscription, and the state of its consumer."""

    name: str
    cursors: Mapping[int, SubscriptionPlace | None]
    """The cursor in each group, or None if the group is unavailable or has none."""
    consumer: Consumer
    """The last report of the consumer, which is empty if the leader has received none."""
    is_connected: bool | None
    """Whether a consumer is running, or None if that is unknown."""

    @property
    def behind(self) -> int:
        """The number of unprocessed journal rows in the groups whose cursors are known."""
        return sum(cursor.behind for cursor in self.cursors.values() if cursor)

    @property
    def waiting_ms(self) -> int | None:
        """The age of the oldest unprocessed row in those groups, 0 if there is none, or None if it is unknown."""
        lagging = [cursor for cursor in self.cursors.values() if cursor and cursor.behind]
        if all(cursor.HasField("waiting_ms") for cursor in lagging) and (lagging or all(self.cursors.values())):
            return max((cursor.waiting_ms for cursor in lagging), default=0)
        return None

    @property
    def dead_letters(self) -> int | None:
        """The number of events that the consumer has given up on, or None if it has not reported any number."""
        return self.consumer.dead_letters if self.consumer.HasField("dead_letters") else None

    @property
    def is_late(self) -> bool:
        """Whether an event has waited too long. A running Parquet relay collects events on purpose."""
        is_collecting = self.is_connected is not False and self.name.startswith(PARQUET_PREFIX)
        return (self.waiting_ms or 0) > WAITING_MS_MAX and not is_collecting

    def list_problems(self) -> Iterator[str]:
        """Yield a sentence without a period for each reason why events do not reach their target."""
        if self.is_connected and self.consumer.problem:
            yield f"subscription {self.name} is not delivering: {self.consumer.problem}"
        if self.dead_letters:
            yield f"subscription {self.name} has dead letters ({self.dead_letters}): see `posting-engine relay dead`"
        if self.is_late:
            yield (
                f"subscription {self.name} is more than {WAITING_MS_MAX // 60_000} minutes behind: check its consumer, "
                "or delete it with `posting-engine subscriptions forget NAME`"
            )


def list_subscriptions(description: DescribeClusterResponse) -> list[SubscriptionStatus]:
    """Return the subscriptions by name. A group without a leader is ignored, because its cursors may be outdated."""
    unavailable = {group.group for group in description.unreachable}
    groups = [group for group in description.groups if group.group not in unavailable]
    cursors = {(cursor.subscription, group.group): cursor for group in groups for cursor in group.subscriptions}
    consumers = {consumer.subscription: consumer for group in groups for consumer in group.consumers}
    knows_consumers = any(group.lists_consumers for group in groups)
    statuses = []
    for name in sorted({name for name, _ in cursors} | consumers.keys()):
        if not is_pin(consumer := consumers.get(name) or Consumer(subscription=name)):
            own_cursors = {group.group: cursors.get((name, group.group)) for group in description.groups if group.slots}
            is_connected = consumer.is_connected if knows_consumers or name in consumers else None
            statuses.append(SubscriptionStatus(name, own_cursors, consumer, is_connected))
    return statuses

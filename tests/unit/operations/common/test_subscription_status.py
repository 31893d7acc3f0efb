"""Tests which subscriptions get a warning, and that an unknown lag never counts as none."""

import pytest

from operations.common.subscription_status import WAITING_MS_MAX, list_subscriptions
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse


def describe(name: str, *, is_connected: bool = True, **cursor: int) -> DescribeClusterResponse:
    groups = [{"group": group, "slots": [{}], "subscriptions": [{"subscription": name, **cursor}]} for group in (0, 1)]
    groups[0] |= {"lists_consumers": True, "consumers": [{"subscription": name, "is_connected": is_connected}]}
    return DescribeClusterResponse(groups=groups)


@pytest.mark.parametrize(
    ("name", "is_connected", "is_late"),
    [("books", True, True), ("relay:parquet:lake:1", True, False), ("relay:parquet:lake:1", False, True)],
)
def test_a_long_wait_is_a_problem_except_for_a_running_parquet_relay(
    name: str, is_connected: bool, is_late: bool
) -> None:
    (status,) = list_subscriptions(describe(name, is_connected=is_connected, behind=1, waiting_ms=WAITING_MS_MAX + 1))
    assert ["minutes behind" in problem for problem in status.list_problems()] == [True] * is_late


def test_the_wait_and_the_consumer_are_unknown_without_a_group_or_from_an_older_release() -> None:
    description = describe("books")
    assert [(status.waiting_ms, status.is_connected) for status in list_subscriptions(description)] == [(0, True)]
    description.unreachable.add(group=0)
    assert [(status.waiting_ms, status.is_connected) for status in list_subscriptions(description)] == [(None, None)]
    assert list_subscriptions(describe("books", behind=1))[0].waiting_ms is None

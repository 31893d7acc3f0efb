"""Tests the age of the last backup on the console's Health page."""

import pytest

from apps.console.backups import find_backup_status
from operations.cluster_watch.snapshot import ClusterSnapshot, GroupStatus, ProcessStatus
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, ReplicaDescription

HOUR_S = 3600
NOW_HOUR = 100


def build_snapshot(*hours_by_group: list[int]) -> ClusterSnapshot:
    """Build a cluster whose replicas report backups at these hours."""
    groups = []
    for number, hours in enumerate(hours_by_group):
        reports = (ReplicaDescription(backup_as_of=hour * HOUR_S * 10**9) for hour in hours)
        replicas = tuple(ProcessStatus("", "", "", 0, report, None) for report in reports)
        groups.append(GroupStatus(number, "a", "", 0, 0, 0, replicas))
    return ClusterSnapshot(NOW_HOUR * HOUR_S, DescribeClusterResponse(), tuple(groups), ())


@pytest.mark.parametrize(("hour", "is_recent"), [(97, True), (70, False)])
def test_backup_age_is_that_of_the_group_with_the_oldest_backup(hour: int, is_recent: bool) -> None:
    status = find_backup_status(build_snapshot([99], [0, hour, 5]))
    assert (status.age_s, status.is_recent) == ((NOW_HOUR - hour) * HOUR_S, is_recent)


@pytest.mark.parametrize(("hours", "problem"), [([0], "no backup"), ([], "not responded")])
def test_backup_age_is_unknown_if_one_group_reports_none(hours: list[int], problem: str) -> None:
    status = find_backup_status(build_snapshot([99], hours))
    assert (problem in status.problem, "group 1" in status.problem, status.is_recent) == (True, True, False)

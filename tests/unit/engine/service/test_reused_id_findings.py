"""Tests that the findings of release 0.3.0 lose no pending lookup."""

from engine.peer.v1.peer_service_pb2 import BlockBoundary, ComparedIds, ReadReusedIdsResponse, SuspectedIds
from engine.service.reused_id_findings import ComparisonCursor, ReusedIdFindings


def test_search_resumes_at_a_range_that_an_earlier_release_had_not_looked_up() -> None:
    start, end = BlockBoundary(position=10, log_index=4), BlockBoundary(position=20, log_index=8)
    suspected = {1: SuspectedIds(start=start, end=end), 2: SuspectedIds(start=end, end=end)}
    compared = [ComparedIds(group=group, position=30, log_index=9) for group in (1, 2)]
    findings = ReusedIdFindings()
    findings.adopt(ReadReusedIdsResponse(compared=compared, suspected=suspected))
    assert [findings.get_cursor(group) for group in (1, 2)] == [ComparisonCursor(10, 4), ComparisonCursor(30, 9)]
    assert (findings.lag(30, [1, 2]), len(findings.report.suspected)) == (20, 0)

"""Tests the comparison of each cluster with its base, and the label of a projection."""

from bench.harness.report import render_html
from bench.harness.scale_out.loads import Shape, list_clusters
from bench.harness.scale_out.machines import CpuLimit
from bench.harness.scale_out.report import build_scale_out_report
from bench.harness.scale_out.results import CpuUse, Measurement, compare_with_bases, find_warnings


def measure(groups: int, replicas: int, posted: int, load: str = "app", changes: int = 0, host_busy: float = 0.5):
    use, latency_ms = CpuUse(1.0, 1.0, 0.0, 0.5 if groups > 1 else 1.0, changes), {"p50": 1.0, "p99": 2.0}
    return Measurement(
        groups, replicas, groups == 1, load, load, 1, posted, 2.0, use, 0, latency_ms, 4, 4, 0, host_busy
    )


def test_each_cluster_is_compared_by_its_median_with_the_base_of_the_same_load_and_replicas() -> None:
    rounds = [measure(4, 1, posted) for posted in (3000, 100, 2000)]
    others = [measure(1, 3, 400), measure(2, 3, 200), measure(4, 1, 9, load="fee")]
    rows = compare_with_bases([measure(1, 1, 1000), *rounds, *others], is_measured=True)
    assert [(row.groups, row.replicas, row.scale_out, row.projected_scale_out) for row in rows] == [
        (1, 1, 1, 1),
        (4, 1, 2, 4),
        (1, 3, 1, 1),
        (2, 3, 0.5, 1),
        (4, 1, None, None),
    ]
    assert rows[1].transfers_per_s_range == (50, 1500)


def test_one_group_of_this_release_is_its_own_base_unless_another_release_runs_the_bases() -> None:
    shapes = [Shape(2, 3), Shape(4, 1), Shape(1, 1)]
    clusters = [(Shape(1, 1), True), (Shape(4, 1), False), (Shape(1, 3), True), (Shape(2, 3), False)]
    assert list_clusters(shapes, has_base_release=False) == clusters
    assert list_clusters(shapes, has_base_release=True) == [clusters[0], (Shape(1, 1), False), *clusters[1:]]


def test_leader_changes_and_a_fully_busy_computer_cause_warnings() -> None:
    assert not find_warnings(measure(1, 3, 100), is_measured=True)
    assert len(find_warnings(measure(1, 3, 100, changes=2, host_busy=0.95), is_measured=True)) == 2


def test_every_report_format_labels_a_projection_and_only_a_projection() -> None:
    measurements = [measure(1, 1, 100), measure(2, 1, 150)]
    for limit, ratio in ((CpuLimit("projection", reason="of a test"), "3.00"), (CpuLimit("quota", 0.2), "1.50")):
        report = build_scale_out_report(measurements, limit, [], {}, {})
        assert report.tables[0].rows[1][2] == ratio
        for text in (render_html(report), report.title, report.notes[0], report.document["summary"]["note"]):
            assert ("project" in text) == (limit.method == "projection")

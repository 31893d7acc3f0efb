"""Tests the comparison of each cluster with its base, and the label of a projection."""

from msgspec.structs import replace

from bench.harness.report import render_html
from bench.harness.scale_out.loads import Shape, list_clusters
from bench.harness.scale_out.machines import CpuLimit
from bench.harness.scale_out.report import build_scale_out_report
from bench.harness.scale_out.results import CpuUse, Measurement, compare_with_bases, find_warnings


def measure(groups: int, replicas: int, posted: int, load: str = "app", changes: int = 0, host_busy: float = 0.5):
    use, latency_ms = CpuUse(1.0, 1.0, 0.0, 0.5 if groups > 1 else 1.0, changes), {"p50": 1.0, "p99": 2.0}
    return Measurement(
        groups,
        replicas,
        groups == 1,
        load,
        load,
        1,
        posted,
        2.0,
        use,
        0,
        latency_ms,
        4,
        4,
        0,
        host_busy,
        "untuned",
        1.0,
        0.3,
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


def test_each_reason_to_distrust_a_measurement_causes_a_warning() -> None:
    sound = replace(measure(1, 3, 100), measured_s=1.0)
    assert not find_warnings(sound, is_measured=True)
    doubts = {
        "a leader changed": {"cpu_s": replace(sound.cpu_s, leader_changes=2)},
        "fully busy": {"host_busy": 0.95},
        "used only 50% of its core and the busiest client 30%": {"measured_s": 2.0},
        "slow flows outlast": {"warm_up_s": 0.001},
    }
    for text, fields in doubts.items():
        (warning,) = find_warnings(replace(sound, **fields), is_measured=True)
        assert text in warning


def test_mix_is_compared_with_the_weighted_sum_of_its_flows_on_the_same_layout() -> None:
    mix, fee, balance = measure(1, 1, 1000, "fee,balance=3"), measure(1, 1, 1000, "fee"), measure(1, 1, 4000, "balance")
    report = build_scale_out_report([mix, fee, balance], CpuLimit("cores"), [], {}, {})
    assert report.tables[2].rows == [["fee,balance=3", "base 1x1", "2,000.0", "875.0"]]
    other_layout = replace(balance, layout="tuned")
    assert len(build_scale_out_report([mix, fee, other_layout], CpuLimit("cores"), [], {}, {}).tables) == 2


def test_every_report_format_labels_a_projection_and_only_a_projection() -> None:
    measurements = [measure(1, 1, 100), measure(2, 1, 150)]
    for limit, ratio in ((CpuLimit("projection", reason="of a test"), "3.00"), (CpuLimit("quota", 0.2), "1.50")):
        report = build_scale_out_report(measurements, limit, [], {}, {})
        assert report.tables[0].rows[1][2] == ratio
        for text in (render_html(report), report.title, report.notes[0], report.document["summary"]["note"]):
            assert ("project" in text) == (limit.method == "projection")

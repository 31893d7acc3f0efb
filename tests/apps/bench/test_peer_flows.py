"""Tests the ratios of the comparison of flows."""

from bench.harness.flows.measurement import FlowMetrics, Measurement
from bench.peers.flows import NO_OTHER_LOAD, PAYER, POSTGRESQL, Case, Run, format_flow_tables, summarize_rounds


def build_rounds(*values):
    """Return one measurement per value, which is both its rate and its p99."""
    return [Run(Measurement("app", None, 1, FlowMetrics(1, value, {"p99": value}), {}, {}, 1, 1)) for value in values]


def test_benchmark_ratio_to_postgres_compares_throughput_within_the_same_round():
    rows = summarize_rounds(
        {
            Case("pgx", "app", 8): {POSTGRESQL: build_rounds(1, 2, 8)},
            Case("grpc", "app", 8): {"1 group": build_rounds(4, 1, 24)},
            Case("pgx", "app", 64): {POSTGRESQL: build_rounds(9, 9, 9)},
        }
    )
    assert (rows[1]["per_s"], rows[1]["ratio"]) == (4, 3)
    assert "0.50 to 4.00" in format_flow_tables(rows)


def test_benchmark_compares_a_single_payer_under_load_with_its_unloaded_baseline():
    alone = {POSTGRESQL: build_rounds(1), "1 group": build_rounds(4)}
    loaded = {POSTGRESQL: build_rounds(2), "1 group": build_rounds(6)}
    rows = summarize_rounds({Case(PAYER, NO_OTHER_LOAD, 1): alone, Case(PAYER, "recent@50", 1): loaded})
    assert [row["ratio"] for row in rows] == [1, 1, 2, 1.5]

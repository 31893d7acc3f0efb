"""Tests that each counter series that an alert can select exists before its first event.

`rate` and `increase` miss the first value of a series, so an alert would otherwise miss the first burst after a start.
"""

import re
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Final

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from apps.gateway.application import OPERATIONS
from apps.gateway.monitoring import GatewayMetrics
from apps.gateway.problems import PROBLEM_TYPES
from engine.config import RouterConfig
from engine.core.cross_group.states import Step
from engine.core.formats.records import Kind
from engine.core.outcomes import Outcome
from engine.process.metrics import Histogram
from engine.rpc.faults import Reason
from tests.support.clusters.metrics_scrape import fetch, with_metrics
from tests.support.clusters.running_cluster import routing
from tests.support.clusters.running_node import cluster, running_node
from tests.support.paths import ROOT
from tests.support.ports import free_address

SELECTOR: Final = re.compile(r"\b(\w+_(?:total|count|sum|bucket))\b\s*(?:\{([^}]*)\})?")
MATCHER: Final = re.compile(r'(\w+)\s*(=~|!~|!=|=)\s*"([^"]*)"')
TARGET_LABELS: Final = {"job", "instance", "cluster", "group", "replica", "router", "gateway", "standby"}
"""The labels that Prometheus adds from its list of targets."""
OUTCOMES: Final = [outcome.name.lower() for outcome in Outcome if outcome]
LABEL_VALUES: Final = {
    "posting_engine_router_transfers_total": {"outcome": OUTCOMES},
    "posting_engine_router_transfers_unanswered_total": {"reason": [reason.lower() for reason in Reason]},
    "posting_engine_journal_rows_total": {
        "kind": [kind.name.lower() for kind in Kind],
        "step": ["local", *(step.name.lower() for step in Step if step)],
        "outcome": OUTCOMES,
    },
    "posting_engine_sync_seconds_bucket": {"le": [bound for bound, _ in Histogram().cumulative()]},
    "posting_engine_gateway_responses_total": {
        "status": [str(status) for status in {*PROBLEM_TYPES, *(operation.status for operation in OPERATIONS)}]
    },
}
"""Every value that each label of a counter can take. A counter that is not listed must have no labels."""


def list_selectable_series(name: str, matchers: str) -> list[dict[str, str]]:
    """Return the labels of each series that a selector can match."""
    values = dict(LABEL_VALUES.get(name, {}))
    for label, operator, operand in MATCHER.findall(matchers):
        if label not in TARGET_LABELS:
            assert label in values, f"list the values of the label {label} of {name} in LABEL_VALUES"
            pattern = operand if "~" in operator else re.escape(operand)
            values[label] = [
                value for value in values[label] if bool(re.fullmatch(pattern, value)) != ("!" in operator)
            ]
    assert all(values.values()), f"{name}{{{matchers}}} can match nothing"
    return [dict(zip(values, combination, strict=True)) for combination in product(*values.values())]


def find_missing_series(expression: str, scrapes: list[str]) -> Iterator[str]:
    """Yield each selectable series that is missing from a process that has its metric, or from all processes."""
    processes = [list(text_string_to_metric_families(scrape)) for scrape in scrapes]
    for name, matchers in SELECTOR.findall(expression):
        families = [family for process in processes for family in process if family.name == name.rpartition("_")[0]]
        for samples in [family.samples for family in families] or [[]]:
            exported = [sample.labels for sample in samples if sample.name == name]
            yield from (
                f"{name}{labels}" for labels in list_selectable_series(name, matchers) if labels not in exported
            )


async def test_idle_processes_export_every_counter_series_that_an_alert_can_select(tmp_path: Path) -> None:
    node_address, router_address = free_address(), free_address()
    router = RouterConfig(grpc=free_address(), metrics=router_address)
    config = msgspec.structs.replace(with_metrics(cluster(tmp_path), node_address), routers=(router,))
    async with running_node(config), routing(config):
        scrapes = [(await fetch(address))[1] for address in (node_address, router_address)]
    scrapes.append(GatewayMetrics(int).render().decode())
    groups = msgspec.yaml.decode((ROOT / "monitoring" / "alerts.yml").read_bytes())["groups"]
    expressions = "\n".join(rule["expr"] for group in groups for rule in group["rules"])
    assert {name for name, _ in SELECTOR.findall(expressions)} >= LABEL_VALUES.keys()
    assert not list(find_missing_series(expressions, scrapes))


@pytest.mark.parametrize(
    ("selector", "missing_count"),
    [
        ('posting_engine_router_transfers_total{outcome="posted", cluster="c"}', 0),
        ('posting_engine_router_transfers_total{outcome=~"posted|day_closed"}', 1),
        ('posting_engine_router_transfers_total{outcome!="posted"}', len(OUTCOMES) - 1),
        ("posting_engine_unknown_total", 1),
        ("posting_engine_labelled_total", 1),
    ],
)
def test_check_reports_the_series_that_a_new_alert_would_miss(selector: str, missing_count: int) -> None:
    scrape = (
        "# TYPE posting_engine_router_transfers_total counter\n"
        'posting_engine_router_transfers_total{outcome="posted"} 0\n'
        "# TYPE posting_engine_labelled_total counter\n"
        'posting_engine_labelled_total{role="read"} 0\n'
    )
    assert len(list(find_missing_series(f"rate({selector}[5m]) > 0", [scrape]))) == missing_count

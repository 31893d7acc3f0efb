"""Generates the references of metrics and alerts.

Metrics are read from the source instead of from a running cluster, because some appear only under certain conditions.
"""

import ast
from collections.abc import Iterator
from typing import Final

import yaml

from docs.generator.markdown import ROOT, escape_prose, format_code, format_table
from engine.process.metrics import PREFIX

SOURCES: Final = {
    "Replicas": ["engine/service/metrics/exposition.py"],
    "Routers": ["router/metrics.py", "engine/telemetry/requests.py", "router/workers/metrics.py"],
    "Replicas and routers": [
        "engine/process/capacities.py",
        "engine/telemetry/metrics_server.py",
        "engine/access/caller_limits.py",
    ],
    "`match --follow`": ["apps/matching/session/metrics.py"],
}
"""The files that define metrics, by the kind of process that serves them."""
TYPE_WORDS: Final = ("gauge", "counter", "histogram")
"""The name of each function or class that creates a metric contains one of these words."""


def render_metrics() -> Iterator[str]:
    """Yield the Markdown blocks of the page of metrics."""
    yield "# Metrics"
    yield (
        "Each process serves `/metrics` at the `metrics` address in cluster.yml, together with Prometheus's standard "
        "`process_*` metrics. Counters start at zero when the process starts. [Monitor](../operating/monitor.md) says "
        "which metrics to watch."
    )
    for process, paths in SOURCES.items():
        yield f"## {process}"
        yield format_table(("metric", "type", "meaning"), sorted(row for path in paths for row in _find_metrics(path)))


def render_alerts() -> Iterator[str]:
    """Yield the Markdown blocks of the page of alerts."""
    yield "# Alerts"
    yield "These rules are in `monitoring/alerts.yml`. The [runbook](runbook.md) has the remedies."
    for group in yaml.safe_load((ROOT / "monitoring" / "alerts.yml").read_text())["groups"]:
        for rule in group["rules"]:
            delay = f"after the condition has held for {rule['for']}" if "for" in rule else "at once"
            yield f"## {rule['alert']}"
            yield from map(escape_prose, rule["annotations"].values())
            yield f"Severity: {rule['labels']['severity']}. The alert fires {delay}."
            yield format_code(rule["expr"], "promql")


def _find_metrics(path: str) -> Iterator[tuple[str, str, str]]:
    """Yield the name, type and help text of each metric that a file creates with a literal name."""
    tree = ast.parse((ROOT / path).read_text())
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call) and len(node.args) > 1):
        metric_type = next((word for word in TYPE_WORDS if word in ast.unparse(call.func).lower()), None)
        match call.args[0]:
            case ast.Constant(value=str(name)) | ast.BinOp(right=ast.Constant(value=str(name))) if metric_type:
                suffix = "_total" if metric_type == "counter" else ""
                yield f"`{PREFIX}{name}{suffix}`", metric_type, _resolve_text(tree, call.args[1])


def _resolve_text(tree: ast.Module, expression: ast.expr) -> str:
    """Return a string literal, or the literal that was last assigned to a variable above the expression."""
    if not isinstance(expression, ast.Name):
        return str(ast.literal_eval(expression))
    assignments = {}
    for node in ast.walk(tree):
        match node:
            case (
                ast.Assign(targets=[ast.Name(id=name)], value=value)
                | ast.AnnAssign(target=ast.Name(id=name), value=ast.expr() as value)
            ) if name == expression.id and node.lineno <= expression.lineno:
                assignments[node.lineno] = value
    return _resolve_text(tree, assignments[max(assignments)])

"""A router's Prometheus metrics: calls in progress, background commits and split-account activity."""

from typing import Final

from prometheus_client.metrics_core import Metric

from engine.commit_driver.background import BackgroundCommits
from engine.process.metrics import counter, gauge
from engine.rpc.grpc.server import CallLimiter
from router.split.buckets import BucketManager
from router.split.maintenance import SplitMaintenance

_RECALLED_HELP: Final = "Always 0, because leaders fund buckets now. See their recall_rounds and recall_moves."
_BACKGROUND_HELP: Final = "Answered transfers whose last steps are still being sent."
_LEFT_TO_RECOVERY_HELP: Final = "Transfers whose last steps were left to recovery workers."


def list_router_metrics(
    calls: CallLimiter, background: BackgroundCommits, buckets: BucketManager, maintenance: SplitMaintenance
) -> list[Metric]:
    """Return a router's metrics about its calls, background commits and split accounts."""
    return [
        gauge("router_calls", "Calls being served.", calls.running),
        counter("router_calls_refused", "Calls refused because too many were being served.", calls.refused),
        gauge("router_behind", _BACKGROUND_HELP, background.rows),
        counter("router_left_to_couriers", _LEFT_TO_RECOVERY_HELP, background.left_to_recovery),
        gauge("router_split_accounts", "Accounts ever split that this router knows.", len(buckets.map)),
        counter("router_relief_rounds", _RECALLED_HELP, 0),
        counter("router_pulls", _RECALLED_HELP, 0),
        counter("router_rebalancing_moves", _RECALLED_HELP, 0),
        counter("router_splits", "Accounts split by policy.", maintenance.splits),
    ]

"""Names the changes to cluster.yml that an upgrade needs before it may restart a process."""

from collections.abc import Iterator

from cli.security.roles import POLICY_SETTING
from engine.access.start_checks import find_policy_problem, find_start_problems
from engine.config import ClusterConfig
from engine.core.roles import Policy
from engine.exit_codes import EngineStopped
from operations.common.cluster_reader import ClusterReader
from postingengine.v1.admin_service_pb2 import ReadSettingsRequest


def read_policy(cluster: ClusterReader) -> Policy | None:
    """Return the cluster's policy of roles, or None if this caller cannot read it."""
    try:
        settings = cluster.call("ReadSettings", ReadSettingsRequest()).settings
    except EngineStopped:
        return None
    return next((Policy(setting.value) for setting in settings if setting.name == POLICY_SETTING), Policy.OFF)


def find_required_steps(config: ClusterConfig, policy: Policy | None) -> Iterator[str]:
    """Yield each change to cluster.yml without which a restarted process would refuse to start."""
    yield from find_start_problems(config)
    if policy is not None and (problem := find_policy_problem(config, policy)):
        yield problem

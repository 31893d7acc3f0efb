"""Names the steps that a cluster of the previous release needs before this release may run it."""

from collections.abc import Iterator
from typing import Final

from msgspec import UNSET

from cli.security.roles import POLICY_SETTING
from engine.access.start_checks import (
    PUBLISHED_CLUSTER_IDS,
    TOKEN_ISSUER_MISSING,
    find_network_address,
    find_policy_problem,
    find_start_problems,
)
from engine.config import ClusterConfig, SecurityConfig
from engine.core.roles import Policy
from engine.exit_codes import EngineStopped
from engine.upgrade_gate.levels import FORMAT_LEVEL
from operations.common.cluster_reader import ClusterReader
from postingengine.v1.admin_service_pb2 import DescribeClusterResponse, ReadSettingsRequest
from router.tokens import has_token_keys

_OLD_UP_REJECTS_KEY: Final = (
    "the running `posting-engine up` is of release 0.4.0, and cannot reload a file with `insecure`, `token_audience` "
    "or `token_discovery_url`"
)
_OLD_UP_STEP: Final = (
    "to keep serving without an outage, run `posting-engine certs` and add the line `security: {plain: preferred}` "
    "instead of `insecure`, which keeps admitting callers without TLS"
)
_STEPS_OUTSIDE_THE_CLUSTER: Final = (
    "the new version's files are readable only by their owner: run the programs that read data folders, archives or "
    "cold history as the user that writes them",
    "a new archive includes cold history: give its disk enough space",
    "create each Kafka topic before `relay kafka` starts, and start each relay once with its old options",
    "a gateway on a network address needs --plain if the cluster has neither tokens nor `insecure`",
)


def read_policy(cluster: ClusterReader) -> Policy | None:
    """Return the cluster's policy of roles, or None if this caller cannot read it."""
    try:
        settings = cluster.call("ReadSettings", ReadSettingsRequest()).settings
    except EngineStopped:
        return None
    return next((Policy(setting.value) for setting in settings if setting.name == POLICY_SETTING), Policy.OFF)


def find_required_steps(config: ClusterConfig, policy: Policy | None, *, is_under_old_up: bool) -> Iterator[str]:
    """Yield each change to cluster.yml without which a restarted process would refuse to start."""
    security = config.security if isinstance(config.security, SecurityConfig) else None
    is_open = security is None and find_network_address(config) is not None
    has_new_key = config.insecure is not UNSET or bool(
        security and (security.token_audience or security.token_discovery_url)
    )
    if is_under_old_up and has_new_key:
        yield f"{_OLD_UP_REJECTS_KEY}: remove that key, or stop `up` and start it again, which upgrades all processes"
    if is_under_old_up and is_open:
        yield f"the cluster serves {find_network_address(config)} without TLS, which now needs consent: {_OLD_UP_STEP}"
    else:
        yield from find_start_problems(config)
    if policy is not None and (problem := find_policy_problem(config, policy)):
        yield problem


def list_advice(config: ClusterConfig, policy: Policy | None, description: DescribeClusterResponse) -> Iterator[str]:
    """Yield the steps that do not block the restart of routers and replicas."""
    if isinstance(config.security, SecurityConfig):
        has_token_port = any(router.tokens for router in config.routers)
        if has_token_keys(config) and not has_token_port and config.security.token_issuer is None:
            yield f"the console will not start, because {TOKEN_ISSUER_MISSING}"
        if policy in (Policy.OFF, Policy.TRIAL):
            yield (
                f"the cluster keeps the policy `{policy}`, so every authenticated caller may do everything: grant "
                "their roles, and run `posting-engine roles policy enforced`"
            )
        if has_token_port and config.cluster_id in PUBLISHED_CLUSTER_IDS and config.security.token_audience is None:
            yield (
                "the cluster keeps the cluster_id of an example, so it accepts the tokens of other clusters with that "
                "id: after the upgrade, set `token_audience`"
            )
    if any(0 < replica.format_level < FORMAT_LEVEL for group in description.groups for replica in group.replicas):
        yield from _STEPS_OUTSIDE_THE_CLUSTER

"""Tests the steps that `upgrade --check` demands of a cluster.yml."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.cluster.upgrade_steps import find_required_steps
from engine.config import PlainTextMode, RouterConfig, SecurityConfig
from engine.core.roles import Policy
from tests.support.clusters.running_node import cluster

PREFERRED = SecurityConfig(plain=PlainTextMode.PREFERRED)


@pytest.mark.parametrize(
    ("keys", "policy", "steps"),
    [
        ({}, Policy.OFF, ["`insecure: true`"]),
        ({"insecure": True}, Policy.OFF, []),
        ({"security": PREFERRED}, Policy.OFF, []),
        ({"security": PREFERRED}, Policy.ENFORCED, ["remove `plain`"]),
        ({"insecure": True}, Policy.ENFORCED, ["`insecure: despite-roles`"]),
        ({"security": SecurityConfig()}, Policy.ENFORCED, []),
    ],
)
def test_check_names_the_steps_that_the_running_processes_can_take(
    tmp_path: Path, keys: dict[str, object], policy: Policy, steps: list[str]
) -> None:
    config = replace(cluster(tmp_path), routers=(RouterConfig(grpc="0.0.0.0:7000"),), **keys)
    found_steps = find_required_steps(config, policy)
    assert all(step in text for step, text in zip(steps, found_steps, strict=True))

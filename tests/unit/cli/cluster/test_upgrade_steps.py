"""Tests the steps that `upgrade --check` demands of a cluster.yml of the previous release."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.cluster.upgrade_steps import find_required_steps
from engine.config import PlainTextMode, RouterConfig, SecurityConfig
from engine.core.roles import Policy
from tests.support.clusters.running_node import cluster

PREFERRED = SecurityConfig(plain=PlainTextMode.PREFERRED)


@pytest.mark.parametrize(
    ("keys", "policy", "is_under_old_up", "steps"),
    [
        ({}, Policy.OFF, False, ["`insecure: true`"]),
        ({"insecure": True}, Policy.OFF, False, []),
        ({}, Policy.OFF, True, ["`security: {plain: preferred}`"]),
        (
            {"insecure": True},
            Policy.OFF,
            True,
            ["cannot reload a file with `insecure`", "`security: {plain: preferred}`"],
        ),
        ({"security": PREFERRED}, Policy.OFF, True, []),
        ({"security": PREFERRED}, Policy.ENFORCED, False, ["remove `plain`"]),
        ({"insecure": True}, Policy.ENFORCED, False, ["`insecure: despite-roles`"]),
        ({"security": SecurityConfig()}, Policy.ENFORCED, True, []),
    ],
)
def test_check_names_the_steps_that_the_running_processes_can_take(
    tmp_path: Path, keys: dict[str, object], policy: Policy, is_under_old_up: bool, steps: list[str]
) -> None:
    config = replace(cluster(tmp_path), routers=(RouterConfig(grpc="0.0.0.0:7000"),), **keys)
    found_steps = find_required_steps(config, policy, is_under_old_up=is_under_old_up)
    assert all(step in text for step, text in zip(steps, found_steps, strict=True))

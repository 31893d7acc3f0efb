"""Tests the permissions of each role, how a group adopts role changes and the errors for missing roles."""

import logging

import msgspec
import numpy as np
import pytest

from engine.access import authorization as access
from engine.access.authorization import AccessControl
from engine.access.caller_limits import CallerLimits, CallerRules
from engine.config import LimitsConfig
from engine.core.formats.records import RECORD_DTYPE, Flag, Kind, Words
from engine.core.roles import GRANTS_MAX, Grant, OwnerGrant, Policy, Role, Roles, check_roles
from engine.core.settings import Settings, decode_settings, encode_settings
from engine.core.settings_change import SetRoles, apply_settings_change, decode_change, describe_settings, encode_change
from engine.process.metrics import render_metrics
from engine.rpc.faults import CallFailed, Reason
from tests.support.storage.histories import SETTINGS

ALICE = Grant("alice", Role.ADMIN)
CLUSTER = "0123456789abcdef" * 2


def with_roles(version: int, *grants: Grant, policy: Policy = Policy.ENFORCED) -> Roles:
    return Roles(version, policy, tuple(sorted((ALICE, *grants))))


def behind(settings: Settings, roles: Roles) -> Settings:
    return apply_settings_change(settings, decode_change(encode_change(SetRoles(roles)))) or settings


def transfers(*items: tuple[int, int]) -> Words:
    """Rows in these ledgers, with these flags."""
    rows = np.zeros(len(items), RECORD_DTYPE)
    rows["kind"] = Kind.POST
    rows["ledger"], rows["flags"] = zip(*items, strict=True)
    return rows.view(np.uint64).reshape(-1, 16)


def test_group_adopts_only_a_newer_roles_version() -> None:
    first, second = with_roles(1), with_roles(2, Grant("bob", Role.READ, 1))
    newest = behind(behind(SETTINGS, second), first)
    assert newest.roles == second
    assert behind(newest, with_roles(2)) == newest, "of two changes at a time the later one changes nothing"


@pytest.mark.parametrize(
    ("roles", "problem"),
    [
        (Roles(1, Policy.TRIAL), "no caller would have the admin role, so roles could no longer be granted"),
        (with_roles(1, Grant("bob", Role.ADMIN, 1)), "the admin role cannot be limited to one ledger"),
        (with_roles(1, *(Grant(f"{index}", Role.READ) for index in range(GRANTS_MAX))), "more than 80000 roles"),
    ],
    ids=["no administrator", "an administrator of one ledger", "too many"],
)
def test_invalid_roles_are_never_adopted(roles: Roles, problem: str) -> None:
    assert problem in str(check_roles(roles))
    assert behind(SETTINGS, roles) == SETTINGS


def test_encoded_settings_omit_empty_roles_for_compatibility() -> None:
    assert b"roles" not in encode_settings(SETTINGS)
    assert b"roles" not in msgspec.msgpack.encode(SETTINGS)
    assert not any("roles" in name for name in describe_settings(SETTINGS))
    settings = behind(SETTINGS, with_roles(1))
    assert decode_settings(encode_settings(settings)) == settings


def lacking(grants: tuple[Grant, ...], words: Words) -> list[int]:
    """Which transfers `bob` may not post."""
    faults = AccessControl(CLUSTER, lambda: with_roles(1, *grants)).denied_transfers("bob", words)
    assert {one.reason for one in faults} <= {Reason.ROLE_MISSING}
    return [one.item for one in faults if one.item is not None]


def test_transfer_needs_the_post_role_for_its_ledger_and_a_forced_one_also_the_force_role() -> None:
    posts, forces = Grant("bob", Role.POST, 1), Grant("bob", Role.FORCE, 1)
    batch = transfers((1, 0), (2, 0), (1, Flag.FORCE), (1, Flag.LINKED), (2, 0), (1, 0))
    assert lacking((posts,), batch) == [1, 2, 3, 4], "with a leg its chain is denied"
    assert lacking((posts, forces), batch) == [1, 3, 4]
    assert lacking((posts, forces), np.tile(batch, (2, 1))) == [1, 3, 4, 7, 9, 10], (
        "nor does it matter how many there are"
    )
    assert lacking((posts, forces), np.tile(batch[:1], (99, 1))) == []
    assert lacking((posts, Grant("bob", Role.POST, 2), forces), batch) == []
    assert lacking((Grant("bob", Role.POST), Grant("bob", Role.FORCE)), batch) == []
    with pytest.raises(
        CallFailed, match=r"bob lacks the role post in ledger 2: .* `posting-engine roles grant bob post"
    ):
        lacking((posts,), transfers((2, 0), (2, 0)))


@pytest.mark.parametrize("count", [1, 99])
@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.ADJUST, Kind.REVERSE])
def test_forced_dependent_transfer_needs_the_role_force(kind: Kind, count: int) -> None:
    batch = transfers((1, Flag.FORCE), *[(1, 0)] * count)
    batch.view(RECORD_DTYPE)["kind"] = kind

    assert lacking((Grant("bob", Role.POST),), batch) == [0]
    assert lacking((Grant("bob", Role.POST), Grant("bob", Role.FORCE)), batch) == []


@pytest.mark.parametrize("count", [1, 99])
def test_exempting_a_transfer_from_limits_needs_the_role_force(count: int) -> None:
    posts, forces = Grant("bob", Role.POST), Grant("bob", Role.FORCE, 1)
    batch = transfers((1, Flag.LIMIT_EXEMPT), *[(1, 0)] * count)
    assert lacking((posts,), batch) == [0]
    assert lacking((posts, forces), batch) == []


def test_authorization_in_dry_run_mode_allows_calls_and_logs_would_be_denials(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(access, "WARNING_ENTRIES_MAX", 2)
    tried = AccessControl(CLUSTER, lambda: with_roles(1, policy=Policy.TRIAL))
    with caplog.at_level(logging.WARNING):
        for _ in range(3):
            assert tried.denied_transfers("bob", transfers((1, 0))) == []
            assert not tried.require("bob", (Role.AUDIT,))
        assert [one.getMessage() for one in caplog.records] == [
            "bob lacks the role post in ledger 1 and would be denied",
            "bob lacks the role audit and would be denied",
        ]
        for number in range(10):
            tried.require(f"caller {number}", (Role.READ,))
    assert tried.denied == {(Role.POST, "trial"): 3, (Role.AUDIT, "trial"): 3, (Role.READ, "trial"): 10}
    assert len(tried._warned_at_s) <= 2, "callers are not remembered without end"


def test_role_changes_take_effect_immediately() -> None:
    holds = [with_roles(1)]
    checked = AccessControl(CLUSTER, lambda: holds[-1])
    name = f"spiffe://{CLUSTER}/client/shop"
    with pytest.raises(CallFailed, match=r"^client/shop lacks the role read in ledger 1: .* --ledger 1`\. That "):
        checked.require(name, (Role.READ,), [1])
    holds.append(with_roles(2, Grant(name, Role.READ, 1)))
    assert checked.require(name, (Role.READ,), [1])
    with pytest.raises(CallFailed, match="lacks the role read for all ledgers"):
        checked.require(name, (Role.READ,), [0])


def describe_denial(checked: AccessControl, name: str, role: Role) -> str:
    with pytest.raises(CallFailed) as denied:
        checked.require(name, (role,), [1])
    return denied.value.fault.message


@pytest.mark.parametrize("role", Role)
def test_denial_never_advises_a_grant_to_a_possible_tenant_without_its_risk(role: Role) -> None:
    tenant_grant = OwnerGrant("acme", Role.READ, 0, "acme")
    roles = msgspec.structs.replace(with_roles(1, Grant("bob", Role.READ, 2)), for_owners=(tenant_grant,))
    checked = AccessControl(CLUSTER, lambda: roles)
    is_for_tenants = role in (Role.READ, Role.POST, Role.ANNOTATE, Role.MANAGE)
    warning = f"Do not grant {role} to a tenant, because"
    for message in (describe_denial(checked, "acme", role), checked.build_owner_denial("acme", role, "").message):
        assert ("only for the tenant's own accounts" if is_for_tenants else warning) in message
        assert ("roles grant" in message) == is_for_tenants and "--ledger" not in message
    assert ("covers the accounts of every owner" if is_for_tenants else warning) in describe_denial(checked, "cy", role)
    assert describe_denial(checked, "bob", role).endswith(f"roles grant bob {role} --ledger 1`")


def test_metrics_count_denials_by_role_and_policy() -> None:
    rules = CallerRules(
        AccessControl(CLUSTER, lambda: with_roles(1, policy=Policy.TRIAL)), CallerLimits(LimitsConfig())
    )
    for _ in range(2):
        rules.access.require("bob", (Role.READ,))
    told = render_metrics(rules.metrics()).decode()
    assert 'posting_engine_denied_total{policy="trial",role="read"} 2.0' in told
    assert "posting_engine_refused_by_share_total 0.0" in told

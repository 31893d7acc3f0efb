"""Tests that grants for owners are stored and described so that no earlier release can misread them."""

import random

import msgspec
import pytest

from engine.core import roles
from engine.core.roles import (
    Grant,
    OwnerGrant,
    Policy,
    Role,
    Roles,
    check_roles,
    decode_roles,
    describe_grant,
    encode_roles,
    parse_grant,
    plan_grant_changes,
    rebind_roles_to_cluster,
)

ADMINISTRATOR = Grant("spiffe://old/client/root", Role.ADMIN)
GRANTS = [OwnerGrant("spiffe://old/client/a", Role.POST, ledger, "fees", bool(ledger)) for ledger in (0, 1)]
ROLES = Roles(1, Policy.ENFORCED, (ADMINISTRATOR,)).with_owner_grants(GRANTS)


def test_roles_without_grants_for_owners_keep_the_bytes_of_format_level_9():
    grant = {"name": ADMINISTRATOR.name, "role": "admin", "ledger": 0}
    expected = msgspec.msgpack.encode({"version": 1, "policy": "enforced", "grants": [grant]})
    assert encode_roles(ROLES.with_owner_grants(())) == expected
    assert decode_roles(encode_roles(ROLES)) == ROLES


@pytest.mark.parametrize("grant", GRANTS)
def test_a_console_of_format_level_9_reads_no_known_role_in_a_grant_for_an_owner(grant):
    assert describe_grant(grant).partition(" in ledger ")[0] not in list(Role)
    assert parse_grant(grant.name, describe_grant(grant)) == grant


def test_a_restore_renames_the_callers_of_grants_for_owners():
    restored = rebind_roles_to_cluster(ROLES, "old", "new")
    assert [grant.name for grant in restored.owner_grants] == ["spiffe://new/client/a"] * 2


@pytest.mark.parametrize(
    "changes", [{"role": Role.AUDIT}, {"role": Role.READ, "credit_only": True}, {"owner": ""}, {"owner": "a, read"}]
)
def test_an_invalid_grant_for_an_owner_is_rejected(changes):
    assert check_roles(ROLES) is None
    assert check_roles(ROLES.with_owner_grants([msgspec.structs.replace(GRANTS[0], **changes)]))


@pytest.mark.parametrize("seed", range(20))
def test_a_group_that_has_missed_changes_reaches_the_newest_roles_in_changes_of_bounded_size(seed, monkeypatch):
    monkeypatch.setattr(roles, "GRANTS_PER_CHANGE_MAX", 3)
    rng, grants, newest = random.Random(seed), set(GRANTS), ROLES
    for version in range(2, rng.randrange(3, 9)):
        grants ^= {OwnerGrant(rng.choice("abc"), Role.MANAGE, 0, rng.choice("xyz")) for _ in range(rng.randrange(4))}
        newest = Roles(version, rng.choice(list(Policy)), ROLES.grants).with_owner_grants(grants)
    current = ROLES
    for change in plan_grant_changes(ROLES, newest):
        assert change.added.grant_count + change.removed.grant_count <= 3
        current, before = change.apply_to(current), current
        assert current.version > before.version and change.apply_to(current) is current
    assert current == newest

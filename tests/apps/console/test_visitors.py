"""Tests that the console of a secure cluster authenticates visitors and shows only the data that their roles allow."""

import json
import ssl
from pathlib import Path
from typing import Any

import pytest

from apps.console.visitors import Visitor, parse_roles
from engine.access.authorization import AccessControl
from engine.config import SecurityConfig
from engine.core.roles import Grant, Policy, Role, Roles, describe_roles
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import client_name
from operations.common.credentials import OPERATOR
from operations.common.values import id_text
from operations.local_cluster.certificates import build_client_specs, issue_certificates
from postingengine.v1.transfer_pb2 import TransferKind
from tests.support.apps.console_server import Served, console
from tests.support.apps.console_visitors import GRANTED, grant_roles
from tests.support.clusters.running_cluster import running, two_groups
from tests.support.clusters.running_node import CLUSTER_ID, identity, write_cluster
from tests.support.security.secure_cluster import DAYS, Shown, secured, shown_by
from tests.support.security.tokens import token, write_keys


def test_roles_round_trip_through_the_settings_description() -> None:
    grants = (Grant("a, b", Role.READ, 1), Grant("a, b", Role.READ, 2), Grant("spiffe://c/client/x", Role.ADMIN))
    roles = Roles(1, Policy.ENFORCED, tuple(sorted(grants)))
    assert parse_roles(describe_roles(roles)) == roles
    assert parse_roles({"cluster_id": "1"}) == Roles()


def test_unknown_roles_from_a_newer_engine_grant_nothing() -> None:
    told = {"roles": "stricter", "roles of a": "dance, read in ledger 2, dance in ledger 1"}
    assert parse_roles(told) == Roles(1, Policy.ENFORCED, (Grant("a", Role.READ, 2),))


def test_unloadable_roles_are_reported_as_unreachable_not_as_a_missing_role() -> None:
    roles: list[Roles] = []
    visitor = Visitor("operator", AccessControl("c", lambda: roles[0] if roles else None))
    with pytest.raises(EngineStopped, match="your roles cannot be loaded") as told:
        visitor.require_any_role()
    assert told.value.code is ExitCode.UNREACHABLE
    roles.append(Roles(1, Policy.ENFORCED, ()))
    with pytest.raises(EngineStopped, match="operator has no role in this cluster"):
        visitor.require_any_role()


async def test_console_authenticates_users_and_restricts_each_page_by_their_roles(tmp_path: Path) -> None:
    config = secured(two_groups(tmp_path), tmp_path)
    write_cluster(config, tmp_path)
    assert isinstance(config.security, SecurityConfig)
    issue_certificates(Path(config.security.folder), CLUSTER_ID, build_client_specs(GRANTED), DAYS)
    write_keys(Path(config.security.folder))
    names = {name: shown_by(config, client_name(name)) for name in GRANTED}
    async with running(config, names[OPERATOR].credentials) as cluster:
        here, there = identity(1), identity(2)
        await cluster.node.make_accounts(here, there)
        hold = cluster.pay(here, there, 700, kind=TransferKind.TRANSFER_KIND_RESERVE)
        assert await cluster.post(hold) == [1]
        await grant_roles(cluster)
        async with console(tmp_path) as served:
            seen: dict[str, dict[str, Any]] = {}
            browsers = {name: served.shown(shown.context) for name, shown in names.items()}
            await browsers["auditor"].until("/open", "Open transfers and reservations")
            for name, browser in browsers.items():
                pages = {
                    path: await browser.get(path) for path in ("/", "/open", "/books", f"/account/{id_text(here)}")
                }
                seen[name] = {path.split("/")[1]: page for path, page in pages.items()}
                told = await browser.get("/now")
                assert (told.status == 200) == (name != "nobody")
                assert (id_text(hold.id) in told.text) == (name in {"auditor", OPERATOR})

            assert {name: pages["account"].status for name, pages in seen.items()} == {
                OPERATOR: 200,
                "reader": 200,
                "auditor": 403,
                "dollars": 403,
                "nobody": 403,
            }
            shown = {name: id_text(hold.id) in pages["open"].text for name, pages in seen.items()}
            assert shown == {OPERATOR: True, "reader": False, "auditor": True, "dollars": False, "nobody": False}
            assert "7.00 EUR" in seen["auditor"]["books"].text
            assert "EUR" not in seen["dollars"]["books"].text
            assert "Group" not in seen["nobody"][""].text, "who has no role learns nothing"
            assert [seen[name][""].status for name in GRANTED] == [200, 200, 200, 200, 403]

            for id in (here, hold.id):  # A match in another ledger must look like no match.
                found = await browsers["dollars"].get(f"/find?q={id_text(id)}")
                assert (found.status, "Nothing that you may read matches" in found.text) == (200, True)
            assert (await browsers["auditor"].get(f"/find?q={id_text(here)}")).status == 403
            assert "you do not have" in (await browsers["reader"].get("/subscriptions")).text.lower()

            stranger = served.shown(Shown(names["reader"].ca).context)
            assert (await stranger.get("/")).status == 401
            by_token = await stranger.get(f"/account/{id_text(here)}", Authorization=f"Bearer {token()}")
            assert by_token.status == 200
            assert (await stranger.get("/", Authorization=f"Bearer {token(aud='another')}")).status == 401
            with pytest.raises((ssl.SSLError, ConnectionError, json.JSONDecodeError)):
                plain = Served(served.port)
                await plain.get("/")

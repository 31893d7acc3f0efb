"""The `roles` commands, which control what each caller may do in a secure cluster."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import click

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import missing_json
from apps.common.output import json_option, print_json, print_table, say
from apps.common.values import time_text
from cli.admin.ledgers import unfinished
from cli.options import with_cluster
from engine.core.roles import ALL_LEDGERS, PER_LEDGER, Policy, Role
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.security.certificates import client_name, uri_of
from postingengine.v1.admin_service_pb2 import (
    ChangeRolesRequest,
    ChangeRolesResponse,
    ReadSettingsRequest,
    RoleGrant,
    SettingChange,
)
from postingengine.v1.types_pb2 import Ledger

ME: Final = "me"
SETTING: Final = "roles"
"""Name of the setting that stores the role policy. The names of the per-caller role settings start with it."""
_OF: Final = f"{SETTING} of "

role_argument = click.argument("role", type=click.Choice([str(item) for item in Role]), nargs=-1, required=True)
ledger_option = click.option(
    "--ledger",
    "ledgers",
    multiple=True,
    help="Limit the role to this ledger (code or number). May be repeated. Defaults to all ledgers.",
)


@click.group()
def roles() -> None:
    """List, grant, revoke and enforce roles.

    \b
    read      balances, statements, transfers, events
    post      transfers
    force     transfers that skip limits (also needs post)
    accounts  open, change, freeze and close accounts
    operate   split accounts, move leadership, add ledgers, close days
    audit     audits, open items, settings, backups
    admin     grant and revoke roles

    Start with `roles grant me admin`, then grant the roles that your services need. Test them with
    `roles policy trial`, and finish with `roles policy enforced`.
    """


@roles.command("list")
@json_option
@with_cluster
def list_roles(cluster: ClusterReader, as_json: bool) -> None:
    """List each caller's roles and the change history."""
    response = cluster.ask("ReadSettings", ReadSettingsRequest())
    role_settings = {
        setting.name: setting.value
        for setting in response.settings
        if setting.name == SETTING or setting.name.startswith(_OF)
    }
    policy = role_settings.pop(SETTING, str(Policy.OFF))
    changes = [change for change in response.history if change.name == SETTING or change.name.startswith(_OF)]
    cluster_prefix = uri_of(cluster.description.cluster_id, "")
    callers = {name.removeprefix(_OF).removeprefix(cluster_prefix): value for name, value in role_settings.items()}
    if as_json:
        print_json(
            {"policy": policy, "roles": callers, "history": [_json(change, cluster_prefix) for change in changes]}
        )
        return
    say(f"The policy is {policy}.")
    _say_exceptions(cluster)
    print_table(["caller", "roles"], list(callers.items()))
    if changes:
        say("")
        rows = [tuple(str(value or "") for value in _json(change, cluster_prefix).values()) for change in changes]
        print_table(["changed", "of", "from", "to", "by"], rows)


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@json_option
@with_cluster
def grant(cluster: ClusterReader, name: str, role: tuple[str, ...], ledgers: tuple[str, ...], as_json: bool) -> None:
    """Grant roles to a caller.

    NAME is the URI or DNS name in the caller's certificate. Use `client/shop` for the certificate from `posting-engine
    certs --client shop`, and `me` for yourself.

    Example: `posting-engine roles grant client/shop read post`
    """
    _change(cluster, ChangeRolesRequest(grant=_grants(cluster, name, role, ledgers)), as_json)


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@json_option
@with_cluster
def revoke(cluster: ClusterReader, name: str, role: tuple[str, ...], ledgers: tuple[str, ...], as_json: bool) -> None:
    """Revoke roles from a caller.

    Give NAME, ROLE and --ledger exactly as they were granted.
    """
    grants = _grants(cluster, name, role, ledgers)
    response = _change(cluster, ChangeRolesRequest(revoke=grants), as_json)
    caller_names = {role_grant.name for role_grant in grants}
    for remaining in response.grants:
        if remaining.name in caller_names and remaining.role in role and (not ledgers or not remaining.ledger):
            remedy = (
                f"repeat this with --ledger {remaining.ledger}" if remaining.ledger else "repeat this without --ledger"
            )
            scope = f"in ledger {remaining.ledger}" if remaining.ledger else "in all ledgers"
            raise EngineStopped(
                ExitCode.REFUSED, f"{name} still has the role {remaining.role}, granted {scope}: {remedy}"
            )
    if name != ME and caller_names.isdisjoint(role_grant.name for role_grant in response.grants):
        with suppress(EngineStopped):  # The revocation has already succeeded.
            changed = {change.name for change in cluster.ask("ReadSettings", ReadSettingsRequest()).history}
            if changed.isdisjoint(_OF + caller for caller in caller_names):
                message = (
                    f"nothing was taken, as no role of {name} is on record: `posting-engine roles list` has the names"
                )
                click.echo(f"warning: {message}", err=True)


@roles.command()
@click.argument("policy", type=click.Choice([str(item) for item in Policy]))
@json_option
@with_cluster
def policy(cluster: ClusterReader, policy: str, as_json: bool) -> None:
    """Set how strictly roles are enforced.

    With `off`, roles are not checked. With `trial`, a call that lacks a role is served, but logged and counted. With
    `enforced`, it is denied.
    """
    _change(cluster, ChangeRolesRequest(policy=policy), as_json)
    if policy == Policy.ENFORCED and not as_json:
        _say_exceptions(cluster)


def _say_exceptions(cluster: ClusterReader) -> None:
    """Print each reported configuration difference that keeps the role policy from applying."""
    for difference in cluster.description.differences:
        if "roles" in difference:
            say(f"But {difference}")


def _grants(cluster: ClusterReader, name: str, roles: tuple[str, ...], ledgers: tuple[str, ...]) -> list[RoleGrant]:
    """Build the role grants that the command's arguments describe. Raises `EngineStopped` for invalid arguments."""
    if not name.strip():
        raise EngineStopped(ExitCode.USAGE, f"name a caller, or write `{ME}` for yourself")
    description = cluster.description
    caller = "" if name == ME else uri_of(description.cluster_id, name) if name.startswith(client_name("")) else name
    cluster_wide_role = next((role for role in roles if role not in PER_LEDGER), None)
    if ledgers and cluster_wide_role is not None:
        raise EngineStopped(ExitCode.USAGE, f"{cluster_wide_role} is for the whole cluster: leave out --ledger")
    numbers = [_number(description.ledgers, ledger) for ledger in ledgers] or [ALL_LEDGERS]
    return [RoleGrant(name=caller, role=role, ledger=number) for number in numbers for role in roles]


def _number(known: Iterable[Ledger], ledger: str) -> int:
    for candidate in known:
        if ledger in (candidate.code, str(candidate.ledger)):
            return candidate.ledger
    codes = ", ".join(candidate.code for candidate in known)
    raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {ledger}; it has {codes}")


def _change(cluster: ClusterReader, request: ChangeRolesRequest, as_json: bool) -> ChangeRolesResponse:
    response: ChangeRolesResponse = cluster.ask("ChangeRoles", request)
    if as_json:
        grants = [
            {"name": role_grant.name, "role": role_grant.role, "ledger": role_grant.ledger or None}
            for role_grant in response.grants
        ]
        missing = [missing_json(unreachable) for unreachable in response.unreachable]
        print_json({"policy": response.policy, "grants": grants, "missing": missing})
    if response.unreachable:
        raise unfinished("some groups may still use the old roles", response.unreachable)
    if not as_json:
        count = len(response.grants)
        granted = "1 role is" if count == 1 else f"{count} roles are"
        say(f"{granted} granted, and the policy is {response.policy}, in every group")
        if response.policy == Policy.OFF:
            say("roles are not checked yet: `posting-engine roles policy trial` shows which callers would be denied")
    return response


def _json(one: SettingChange, own: str) -> dict[str, Any]:
    return {
        "time": time_text(one.timestamp),
        "of": one.name.removeprefix(_OF).removeprefix(own) if one.name != SETTING else "policy",
        "from": one.before or None,
        "to": one.after or None,
        "by": one.changed_by.removeprefix(own) or None,
    }

"""`posting-engine roles`: who may do what in a secure cluster."""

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
"""The policy's name among the settings; that of a caller's roles begins with it."""
_OF: Final = f"{SETTING} of "

role_argument = click.argument("role", type=click.Choice([str(one) for one in Role]), nargs=-1, required=True)
ledger_option = click.option(
    "--ledger",
    "ledgers",
    multiple=True,
    help="Only in this ledger, a number or code; repeat it for more. Without it, in all.",
)


@click.group()
def roles() -> None:
    """List, grant and revoke roles, and have them enforced.

    \b
    read      balances, statements, transfers, events
    post      transfers
    force     transfers that skip limits; needs post, too
    accounts  open, change, freeze and close accounts
    operate   split accounts, move leadership, add ledgers, close days
    audit     audits, what is open, settings, backups
    admin     grant and revoke roles

    Begin with `roles grant me admin`, grant what your services need, try them by `roles policy trial`, and
    end with `roles policy enforced`.
    """


@roles.command("list")
@json_option
@with_cluster
def list_roles(cluster: ClusterReader, as_json: bool) -> None:
    """List who has which roles, and who changed them when."""
    found = cluster.ask("ReadSettings", ReadSettingsRequest())
    held = {one.name: one.value for one in found.settings if one.name == SETTING or one.name.startswith(_OF)}
    policy = held.pop(SETTING, str(Policy.OFF))
    changes = [one for one in found.history if one.name == SETTING or one.name.startswith(_OF)]
    own = uri_of(cluster.description.cluster_id, "")
    callers = {name.removeprefix(_OF).removeprefix(own): value for name, value in held.items()}
    if as_json:
        print_json({"policy": policy, "roles": callers, "history": [_json(one, own) for one in changes]})
        return
    say(f"The policy is {policy}.")
    _say_exceptions(cluster)
    print_table(["caller", "roles"], list(callers.items()))
    if changes:
        say("")
        rows = [tuple(str(value or "") for value in _json(one, own).values()) for one in changes]
        print_table(["changed", "of", "from", "to", "by"], rows)


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@json_option
@with_cluster
def grant(cluster: ClusterReader, name: str, role: tuple[str, ...], ledgers: tuple[str, ...], as_json: bool) -> None:
    """Grant roles to a caller.

    NAME is what its certificate says, a URI or DNS name; `client/shop` is what `posting-engine certs --client shop`
    made, and `me` is whoever runs this.
    """
    _change(cluster, ChangeRolesRequest(grant=_grants(cluster, name, role, ledgers)), as_json)


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@json_option
@with_cluster
def revoke(cluster: ClusterReader, name: str, role: tuple[str, ...], ledgers: tuple[str, ...], as_json: bool) -> None:
    """Revoke roles that a caller was granted, in the same words."""
    grants = _grants(cluster, name, role, ledgers)
    answer = _change(cluster, ChangeRolesRequest(revoke=grants), as_json)
    named = {one.name for one in grants}
    for one in answer.grants:
        if one.name in named and one.role in role and (not ledgers or not one.ledger):
            how = f"repeat this with --ledger {one.ledger}" if one.ledger else "repeat this without --ledger"
            where = f"in ledger {one.ledger}" if one.ledger else "in all ledgers"
            raise EngineStopped(ExitCode.REFUSED, f"{name} still has the role {one.role}, granted {where}: {how}")
    if name != ME and named.isdisjoint(one.name for one in answer.grants):
        with suppress(EngineStopped):  # what was asked for is done
            changed = {one.name for one in cluster.ask("ReadSettings", ReadSettingsRequest()).history}
            if changed.isdisjoint(_OF + one for one in named):
                words = (
                    f"nothing was taken, as no role of {name} is on record: `posting-engine roles list` has the names"
                )
                click.echo(f"warning: {words}", err=True)


@roles.command()
@click.argument("policy", type=click.Choice([str(one) for one in Policy]))
@json_option
@with_cluster
def policy(cluster: ClusterReader, policy: str, as_json: bool) -> None:
    """Say what becomes of a call whose caller lacks the role.

    off: nobody asks. trial: it is served, logged and counted. enforced: it is denied.
    """
    _change(cluster, ChangeRolesRequest(policy=policy), as_json)
    if policy == Policy.ENFORCED and not as_json:
        _say_exceptions(cluster)


def _say_exceptions(cluster: ClusterReader) -> None:
    """Say where the policy does not hold."""
    for difference in cluster.description.differences:
        if "roles" in difference:
            say(f"But {difference}")


def _grants(cluster: ClusterReader, name: str, roles: tuple[str, ...], ledgers: tuple[str, ...]) -> list[RoleGrant]:
    """Return the grants that a command's words mean; raises `EngineStopped`."""
    if not name.strip():
        raise EngineStopped(ExitCode.USAGE, f"name a caller, or write `{ME}` for yourself")
    known = cluster.description
    caller = "" if name == ME else uri_of(known.cluster_id, name) if name.startswith(client_name("")) else name
    whole = next((one for one in roles if one not in PER_LEDGER), None)
    if ledgers and whole is not None:
        raise EngineStopped(ExitCode.USAGE, f"{whole} is for the whole cluster: leave out --ledger")
    numbers = [_number(known.ledgers, ledger) for ledger in ledgers] or [ALL_LEDGERS]
    return [RoleGrant(name=caller, role=one, ledger=number) for number in numbers for one in roles]


def _number(known: Iterable[Ledger], ledger: str) -> int:
    for one in known:
        if ledger in (one.code, str(one.ledger)):
            return one.ledger
    codes = ", ".join(one.code for one in known)
    raise EngineStopped(ExitCode.USAGE, f"the cluster has no ledger {ledger}; it has {codes}")


def _change(cluster: ClusterReader, request: ChangeRolesRequest, as_json: bool) -> ChangeRolesResponse:
    answer: ChangeRolesResponse = cluster.ask("ChangeRoles", request)
    if as_json:
        grants = [{"name": one.name, "role": one.role, "ledger": one.ledger or None} for one in answer.grants]
        missing = [missing_json(one) for one in answer.unreachable]
        print_json({"policy": answer.policy, "grants": grants, "missing": missing})
    if answer.unreachable:
        raise unfinished("some groups may still go by the old roles", answer.unreachable)
    if not as_json:
        count = len(answer.grants)
        say(
            f"{count} role{' is' if count == 1 else 's are'} granted, and the policy is {answer.policy}, in every group"
        )
        if answer.policy == Policy.OFF:
            say("nobody is asked for roles yet: `posting-engine roles policy trial` shows who would lack one")
    return answer


def _json(one: SettingChange, own: str) -> dict[str, Any]:
    return {
        "time": time_text(one.timestamp),
        "of": one.name.removeprefix(_OF).removeprefix(own) if one.name != SETTING else "policy",
        "from": one.before or None,
        "to": one.after or None,
        "by": one.changed_by.removeprefix(own) or None,
    }

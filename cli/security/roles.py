"""The `roles` commands, which control what each caller may do in a secure cluster."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import product
from typing import Any, Final

import click

from cli.admin.ledgers import resolve_ledger_number
from cli.security.proposing import Proposing, proposal_options
from engine.access.callers import encode_granted_name
from engine.core.roles import (
    ALL_LEDGERS,
    ALL_OWNERS,
    NEEDING_APPROVAL,
    PER_LEDGER_ROLES,
    THRESHOLD_MAX,
    Grant,
    Policy,
    Role,
    describe_grant,
    parse_grant,
)
from engine.core.roles import OwnerGrant as StoredOwnerGrant
from engine.exit_codes import EngineStopped, ExitCode
from engine.rpc.tls.certificates import client_name, spiffe_uri
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import unreachable_group_json
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.settings_changes import build_incomplete_error
from operations.common.values import format_timestamp, parse_amount
from operations.options.common import with_cluster
from operations.options.owners import OWNER
from postingengine.common.totals import STATEMENT_LEDGER_SUFFIX
from postingengine.v1.admin_service_pb2 import (
    ChangeRolesRequest,
    ChangeRolesResponse,
    OwnerGrant,
    ReadSettingsRequest,
    ReadSettingsResponse,
    RoleGrant,
    SettingChange,
)
from postingengine.v1.types_pb2 import Ledger

SELF_NAME: Final = "me"
POLICY_SETTING: Final = "roles"
"""Name of the setting that stores the role policy. The names of the per-caller role settings start with it."""
_CALLER_SETTING_PREFIX: Final = f"{POLICY_SETTING} of "
WARNING_NAMES_MAX: Final = 5
_OVERRIDING_ROLES: Final = {
    Role.ACCOUNTS: "lift the bank's blocks, freezes and limits, and create money with an overdraft: give a tenant the "
    "role manage instead",
    Role.FORCE: "pay despite the bank's blocks and limits: do not give it to a tenant",
}

role_argument = click.argument(
    "role",
    type=click.Choice([str(item) for item in Role if item not in NEEDING_APPROVAL.values()]),
    nargs=-1,
    required=True,
)
approval_option = click.option(
    "--needs-approval",
    is_flag=True,
    help="For post, force, accounts, unlock and admin: the caller can only propose, and another caller must approve.",
)
ledger_option = click.option(
    "--ledger",
    "ledgers",
    multiple=True,
    help="Limit the role to this ledger (code or number). May be repeated. Defaults to all ledgers.",
)
owner_option = click.option(
    "--owner",
    "owners",
    type=OWNER,
    multiple=True,
    help="Limit the role to the accounts of this owner. May be repeated. Defaults to all accounts.",
)
credit_option = click.option(
    "--credit-only", is_flag=True, help="With --owner, for post and force: money may only move into those accounts."
)


@click.group()
def roles() -> None:
    """List, grant, revoke and enforce roles.

    \b
    read      balances, statements, transfers, events
    post      transfers
    force     transfers that skip limits or blocks (also needs post)
    annotate  annotate and redact stored transfers
    accounts  open, change, freeze and close accounts
    manage    the same for a tenant: no overdrafts, and the bank's controls stay
    operate   split accounts, move leadership, add ledgers, close days
    audit     audits, open items, settings, backups
    unlock    unlock a period
    admin     grant and revoke roles
    approve   approve and reject the proposals of other callers

    A new secure cluster enforces roles, and `client/operator` has all but approve. In a cluster whose policy is `off`,
    start with `roles grant me admin`, grant the roles that your services need, test them with `roles policy trial`, and
    finish with `roles policy enforced`.
    """


@roles.command("list")
@json_option
@with_cluster
def list_roles(cluster: ClusterReader, as_json: bool) -> None:
    """List each caller's roles and the change history."""
    response = cluster.call("ReadSettings", ReadSettingsRequest())
    policy, callers = _read_roles(cluster, response)
    changes = [
        change
        for change in response.history
        if change.name == POLICY_SETTING or change.name.startswith(_CALLER_SETTING_PREFIX)
    ]
    cluster_prefix = spiffe_uri(cluster.description.cluster_id, "")
    grants = _parse_grants(callers)
    history = [_change_to_json(change, cluster_prefix) for change in changes]
    if as_json:
        forcing_callers = _list_forcing_callers(grants)
        print_json({"policy": policy, "roles": callers, "can_force_alone": forcing_callers, "history": history})
        return
    print_line(f"The policy is {policy}.")
    _print_policy_exceptions(cluster)
    print_table(["caller", "roles"], list(callers.items()))
    _print_bypasses(policy, grants)
    _warn_of_overrides(
        {(item.name, item.role) for item in grants if isinstance(item, StoredOwnerGrant) and not item.credit_only}
    )
    if changes:
        print_line("")
        rows = [tuple(str(value or "") for value in change.values()) for change in history]
        print_table(["changed", "of", "from", "to", "by"], rows)


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@owner_option
@credit_option
@approval_option
@click.option(
    "--above",
    metavar="AMOUNT",
    help="With post, --needs-approval and --ledger: requests up to this amount need no approval. With --owner, that "
    "holds only for those owners' accounts, and the caller can propose any other request in the ledger.",
)
@click.option(
    "--as-bank",
    is_flag=True,
    help="Grant `accounts` or `force` with --owner. The caller can then override the bank's blocks and limits and "
    "create money, so it must be one of the bank's own services.",
)
@proposal_options
@json_option
@with_cluster
def grant(
    cluster: ClusterReader,
    name: str,
    role: tuple[str, ...],
    ledgers: tuple[str, ...],
    owners: tuple[str, ...],
    credit_only: bool,
    needs_approval: bool,
    above: str | None,
    as_bank: bool,
    proposing: Proposing | None,
    as_json: bool,
) -> None:
    """Grant roles to a caller.

    NAME is the URI or DNS name in the caller's certificate, or its token's `sub`. Use `client/shop` for the
    certificate from `posting-engine certs --client shop`, and `me` for yourself.

    Grants add up, so a role with --owner limits nothing while the caller also has that role for all accounts. Give a
    tenant `manage`, because `accounts` and `force` override the bank's blocks and limits. A grant with --needs-approval
    replaces the same grant without it, and the reverse.

    Example: `posting-engine roles grant client/shop read post`
    """
    grants = _build_grants(cluster, name, _choose_form(role, needs_approval=needs_approval), ledgers)
    owner_grants = _limit_to_owners(grants, owners, credit_only=credit_only)
    if not as_bank:
        _require_tenant_roles(name, owner_grants, cluster.description.ledgers)
    request = ChangeRolesRequest(grant_for_owners=owner_grants) if owners else ChangeRolesRequest(grant=grants)
    if above is not None:
        thresholds = _build_thresholds(cluster, grants, above, owners or (ALL_OWNERS,), credit_only=credit_only)
        request = ChangeRolesRequest(grant=grants, grant_for_owners=thresholds)
    if proposing is not None:
        proposing.submit(cluster, roles=request, as_json=as_json)
        return
    response = _change_roles(cluster, request, as_json)
    if not owners or above is not None:
        if needs_approval:
            _warn_of_bypasses(cluster)
        return
    for other in response.grants:
        if other.name == encode_granted_name(grants[0].name) and any(
            other.role == limited.role and other.ledger in (ALL_LEDGERS, limited.ledger) for limited in grants
        ):
            option = f" --ledger {other.ledger}" * bool(other.ledger)
            message = f"{name} also has the role {other.role} for all accounts, so the owner limits nothing"
            remedy = f"run `posting-engine roles revoke {name} {other.role}{option}`"
            raise EngineStopped(ExitCode.INCOMPLETE, f"the grant was made, but {message}: {remedy}")


@roles.command()
@click.argument("name")
@role_argument
@ledger_option
@owner_option
@credit_option
@approval_option
@proposal_options
@json_option
@with_cluster
def revoke(
    cluster: ClusterReader,
    name: str,
    role: tuple[str, ...],
    ledgers: tuple[str, ...],
    owners: tuple[str, ...],
    credit_only: bool,
    needs_approval: bool,
    proposing: Proposing | None,
    as_json: bool,
) -> None:
    """Revoke roles from a caller.

    Give NAME, ROLE and the options exactly as they were granted. The command fails if it removes no grant of a role
    that the caller has for an owner.
    """
    role = _choose_form(role, needs_approval=needs_approval)
    grants = _build_grants(cluster, name, role, ledgers)
    owner_grants = _limit_to_owners(grants, owners, credit_only=credit_only)
    request = ChangeRolesRequest(revoke_for_owners=owner_grants) if owners else ChangeRolesRequest(revoke=grants)
    if proposing is not None:
        proposing.submit(cluster, roles=request, as_json=as_json)
        return
    response = _change_roles(cluster, request, as_json)
    for revoked in owner_grants or grants:
        revoked.name = response.caller if name == SELF_NAME else encode_granted_name(revoked.name)
    caller_names = {role_grant.name for role_grant in owner_grants or grants}
    _require_no_owner_grant(name, owner_grants or grants, response)
    for remaining_grant in response.grants:
        if (
            remaining_grant.name in caller_names
            and not {remaining_grant.role, remaining_grant.role.partition(":")[0]}.isdisjoint(role)
            and (not ledgers or not remaining_grant.ledger)
            and not owners
        ):
            ledger = remaining_grant.ledger
            remedy = f"repeat this with --ledger {ledger}" if ledger else "repeat this without --ledger"
            scope = f"in ledger {ledger}" if ledger else "in all ledgers"
            raise EngineStopped(
                ExitCode.REFUSED, f"{name} still has the role {remaining_grant.role}, granted {scope}: {remedy}"
            )
    if name != SELF_NAME and not response.revoked_roles and _was_never_granted(cluster, caller_names):
        problem = f"nothing was revoked, because {name} was never granted a role"
        raise EngineStopped(ExitCode.REFUSED, f"{problem}: check the name with `posting-engine roles list`")


def _was_never_granted(cluster: ClusterReader, callers: set[str]) -> bool:
    """Return whether the settings and their history are readable, and mention none of these callers."""
    try:
        response = cluster.call("ReadSettings", ReadSettingsRequest())
    except EngineStopped:
        return False
    names = {setting.name for setting in (*response.settings, *response.history)}
    return names.isdisjoint(_CALLER_SETTING_PREFIX + caller for caller in callers)


@roles.command()
@click.argument("policy", type=click.Choice([str(item) for item in Policy]))
@proposal_options
@json_option
@with_cluster
def policy(cluster: ClusterReader, policy: str, proposing: Proposing | None, as_json: bool) -> None:
    """Set how strictly roles are enforced.

    With `off`, roles are not checked. With `trial`, a call that lacks a role is served, but logged and counted. With
    `enforced`, it is denied.
    """
    if proposing is not None:
        proposing.submit(cluster, roles=ChangeRolesRequest(policy=policy), as_json=as_json)
        return
    _change_roles(cluster, ChangeRolesRequest(policy=policy), as_json)
    if policy == Policy.ENFORCED and not as_json:
        _print_policy_exceptions(cluster)


def _read_roles(cluster: ClusterReader, response: ReadSettingsResponse) -> tuple[str, dict[str, str]]:
    """Return the policy, and each caller's roles as text by its short name."""
    settings = {setting.name: setting.value for setting in response.settings}
    cluster_prefix = spiffe_uri(cluster.description.cluster_id, "")
    return settings.get(POLICY_SETTING, str(Policy.OFF)), {
        name.removeprefix(_CALLER_SETTING_PREFIX).removeprefix(cluster_prefix): value
        for name, value in settings.items()
        if name.startswith(_CALLER_SETTING_PREFIX)
    }


def _parse_grants(callers: Mapping[str, str]) -> list[Grant | StoredOwnerGrant]:
    grants = (parse_grant(name, text) for name, value in callers.items() for text in value.split(", "))
    return list(filter(None, grants))


def _choose_form(roles: tuple[str, ...], *, needs_approval: bool) -> tuple[str, ...]:
    """Return the roles in the form that `--needs-approval` selects. Raises `EngineStopped` if one has no such form."""
    if not needs_approval:
        return roles
    for role in (role for role in roles if role not in NEEDING_APPROVAL):
        problem = f"only the roles {', '.join(NEEDING_APPROVAL)} can need approval; got {role}"
        raise EngineStopped(ExitCode.USAGE, f"{problem}: name it in a separate command, without --needs-approval")
    return tuple(NEEDING_APPROVAL[Role(role)] for role in roles)


def _warn_of_bypasses(cluster: ClusterReader) -> None:
    with suppress(EngineStopped):  # The grant was made, so a failed read must not fail the command.
        policy, callers = _read_roles(cluster, cluster.call("ReadSettings", ReadSettingsRequest(without_history=True)))
        _print_bypasses(policy, _parse_grants(callers))


def _print_bypasses(policy: str, grants: Sequence[Grant | StoredOwnerGrant]) -> None:
    """Warn of everything that keeps the grants which need approval from working as intended."""
    proposing = {(item.name, item.role) for item in grants if item.role in NEEDING_APPROVAL.values()}
    if not proposing:
        return
    warnings = [f"the policy is {policy}, so callers are served without approval"] * (policy != Policy.ENFORCED)
    if not any(item.role is Role.APPROVE for item in grants):
        warnings.append("no caller can approve yet: run `posting-engine roles grant NAME approve`")
    warnings += [
        f"{item.name} also has the role {describe_grant(item)}, which needs no approval"
        for item in grants
        if (item.name, NEEDING_APPROVAL.get(item.role)) in proposing
    ][:WARNING_NAMES_MAX]
    if administrators := [item.name for item in grants if item.role is Role.ADMIN][:WARNING_NAMES_MAX]:
        warnings.append(f"{', '.join(administrators)} can change roles alone, and so can lift the need for approval")
    if forcing := _list_forcing_callers(grants):
        warnings.append(f"{', '.join(forcing)} can move money alone with force, which passes limits and blocks")
    posting = {item.name for item in grants if isinstance(item, Grant) and item.role is Role.POST}.difference(forcing)
    if posting:
        warnings.append(f"{', '.join(sorted(posting))} can post alone, within the accounts' limits")
    for warning in warnings:
        click.echo(f"warning: {warning}", err=True)


def _list_forcing_callers(grants: Sequence[Grant | StoredOwnerGrant]) -> list[str]:
    """Return the callers that have both `force` and `post` in some ledger without approval."""
    post_ledgers = defaultdict[str, set[int]](set)
    for item in grants:
        if item.role is Role.POST or (isinstance(item, StoredOwnerGrant) and item.threshold):
            post_ledgers[item.name].add(item.ledger)
    forcing = (item for item in grants if item.role is Role.FORCE and post_ledgers[item.name])
    return sorted(
        {item.name for item in forcing if not item.ledger or post_ledgers[item.name] & {ALL_LEDGERS, item.ledger}}
    )


def _require_tenant_roles(name: str, grants: Iterable[OwnerGrant], ledgers: Iterable[Ledger]) -> None:
    """Raise `EngineStopped` if a grant for an owner would let its caller create money."""
    statement_ledgers = {ledger.ledger for ledger in ledgers if ledger.code.endswith(STATEMENT_LEDGER_SUFFIX)}
    for item in grants:
        risk = _OVERRIDING_ROLES.get(Role(item.role))
        if risk is not None and not item.credit_only and item.ledger not in statement_ledgers:
            problem = f"nothing was granted, because with the role {item.role} for an owner, {name} could {risk}"
            raise EngineStopped(ExitCode.REFUSED, f"{problem}. For one of the bank's own services, pass --as-bank")


def _warn_of_overrides(owner_roles: set[tuple[str, str]]) -> None:
    """Warn of the pairs of caller and role for an owner that let a tenant override the bank's controls."""
    for role, risk in _OVERRIDING_ROLES.items():
        if names := sorted(name for name, granted in owner_roles if granted == role):
            others = f" and {len(names) - WARNING_NAMES_MAX} more" * (len(names) > WARNING_NAMES_MAX)
            callers = ", ".join(names[:WARNING_NAMES_MAX]) + others
            click.echo(f"warning: with the role {role} for an owner, {callers} can {risk}", err=True)


def _print_policy_exceptions(cluster: ClusterReader) -> None:
    """Print each configuration problem that the cluster reports as preventing the enforcement of access roles."""
    for difference in cluster.description.differences:
        if "roles" in difference:
            print_line(f"But {difference}")


def _build_grants(
    cluster: ClusterReader, name: str, roles: tuple[str, ...], ledgers: tuple[str, ...]
) -> list[RoleGrant]:
    """Build the role grants that the command's arguments describe. Raises `EngineStopped` for invalid arguments."""
    if not name.strip():
        raise EngineStopped(
            ExitCode.USAGE, f"the caller's name is empty: name a caller, or write `{SELF_NAME}` for yourself"
        )
    caller = "" if name == SELF_NAME else name
    if name.startswith(client_name("")):
        caller = spiffe_uri(cluster.description.cluster_id, name)
    cluster_wide_role = next((role for role in roles if role not in PER_LEDGER_ROLES), None)
    if ledgers and cluster_wide_role is not None:
        raise EngineStopped(
            ExitCode.USAGE, f"the role {cluster_wide_role} is for the whole cluster: leave out --ledger"
        )
    numbers = [resolve_ledger_number(cluster, ledger) for ledger in ledgers] or [ALL_LEDGERS]
    return [RoleGrant(name=caller, role=role, ledger=ledger_number) for ledger_number in numbers for role in roles]


def _limit_to_owners(grants: list[RoleGrant], owners: tuple[str, ...], *, credit_only: bool) -> list[OwnerGrant]:
    """Return each grant once per owner. Raises `EngineStopped` for invalid arguments."""
    if credit_only and not owners:
        raise EngineStopped(ExitCode.USAGE, "--credit-only needs the owner of the accounts: add --owner")
    return [
        OwnerGrant(name=grant.name, role=grant.role, ledger=grant.ledger, owner=owner, credit_only=credit_only)
        for grant in grants
        for owner in owners
    ]


def _build_thresholds(
    cluster: ClusterReader, grants: list[RoleGrant], amount: str, owners: tuple[str, ...], *, credit_only: bool
) -> list[OwnerGrant]:
    """Return a threshold per grant and owner. Raises `EngineStopped` for invalid arguments."""
    if credit_only or any(grant.role != Role.PROPOSE_POST or not grant.ledger for grant in grants):
        message = "--above needs only the role post, with --needs-approval and --ledger, and without --credit-only"
        raise EngineStopped(ExitCode.USAGE, message)
    scales = {ledger.ledger: ledger.scale for ledger in cluster.description.ledgers}
    thresholds = _limit_to_owners(grants, owners, credit_only=False)
    for grant in thresholds:
        try:
            units = parse_amount(amount, scales[grant.ledger])
        except ValueError as error:
            raise EngineStopped(ExitCode.USAGE, f"--above is invalid: {error}") from error
        if not 0 < units <= THRESHOLD_MAX:
            raise EngineStopped(ExitCode.USAGE, f"--above must be 1 to {THRESHOLD_MAX} minor units; got {amount}")
        grant.threshold = units
    return thresholds


def _require_no_owner_grant(
    name: str, revoked: Sequence[RoleGrant | OwnerGrant], response: ChangeRolesResponse
) -> None:
    """Raise `EngineStopped` if a grant for an owner remains that the revocation was probably meant to remove.

    That is a grant which allows a part of what was revoked, or a grant of a role of which nothing was removed.
    """
    for remaining, item in product(response.owner_grants, revoked):
        if remaining.role != item.role or remaining.name != item.name:
            continue
        shares_ledger = ALL_LEDGERS in (remaining.ledger, item.ledger) or remaining.ledger == item.ledger
        is_same_owner = isinstance(item, OwnerGrant) and item.owner == remaining.owner
        if (shares_ledger and is_same_owner) or item.role not in response.revoked_roles:
            options = (
                f" --ledger {remaining.ledger}" * bool(remaining.ledger) + " --credit-only" * remaining.credit_only
            )
            message = f"{name} still has the role {remaining.role} for owner {remaining.owner}"
            raise EngineStopped(
                ExitCode.REFUSED, f"{message}: repeat this with only --owner {remaining.owner}{options}"
            )
        if shares_ledger and isinstance(item, RoleGrant):
            click.echo(f"{name} keeps the role {remaining.role} for owner {remaining.owner}", err=True)


def _change_roles(cluster: ClusterReader, request: ChangeRolesRequest, as_json: bool) -> ChangeRolesResponse:
    request.only_named_callers = not as_json
    response: ChangeRolesResponse = cluster.call("ChangeRoles", request)
    if as_json:
        grants = [
            {"name": role_grant.name, "role": role_grant.role, "ledger": role_grant.ledger or None}
            for role_grant in response.grants
        ]
        missing_groups = [unreachable_group_json(unreachable) for unreachable in response.unreachable]
        owner_grants = [
            {"name": item.name, "role": item.role, "ledger": item.ledger or None}
            | {"owner": item.owner, "credit_only": item.credit_only}
            | ({"threshold": item.threshold} if item.threshold else {})
            for item in response.owner_grants
        ]
        print_json(
            {"policy": response.policy, "grants": grants, "owner_grants": owner_grants, "missing": missing_groups}
        )
    if response.unreachable:
        raise build_incomplete_error("some groups may still use the old roles", response.unreachable)
    if not as_json:
        count = response.grant_count or len(response.grants) + len(response.owner_grants)
        count_text = "1 role is" if count == 1 else f"{count} roles are"
        print_line(f"{count_text} granted, and the policy is {response.policy}, in every group")
        if response.policy == Policy.OFF:
            print_line(
                "roles are not checked yet: `posting-engine roles policy trial` shows which callers would be denied"
            )
    return response


def _change_to_json(change: SettingChange, cluster_prefix: str) -> dict[str, Any]:
    return {
        "time": format_timestamp(change.timestamp),
        "of": change.name.removeprefix(_CALLER_SETTING_PREFIX).removeprefix(cluster_prefix)
        if change.name != POLICY_SETTING
        else "policy",
        "from": change.before or None,
        "to": change.after or None,
        "by": change.changed_by.replace(cluster_prefix, "") or None,
    }

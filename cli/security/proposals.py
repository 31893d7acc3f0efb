"""The `proposals` commands, which list, show, approve and reject requests that need a second caller."""

import re
from collections.abc import Iterator
from typing import Any, Final

import click

from engine.exit_codes import EngineStopped, ExitCode
from operations.common.connection import Server, read_pages
from operations.common.output import json_option, print_json, print_line, print_table
from operations.common.proposals import summarize_proposal
from operations.common.values import format_timestamp, id_text
from operations.options.common import ID, with_server
from postingengine import Ledger, Proposal, ProposalState
from postingengine.proposals import decode_proposal, encode_decision
from postingengine.v1 import admin_service_pb2 as admin

_DIGEST: Final = re.compile("[0-9a-fA-F]{32}")
_CLUSTER_PREFIX: Final = re.compile(r"\Aspiffe://[0-9a-f]{32}/(?=client/)")
_LABELS: Final = {"debit_account": "debit", "credit_account": "credit"}
"""The labels under which a table shows an account's name."""


@click.group()
def proposals() -> None:
    """Approve or reject requests of other callers.

    A caller whose grant needs approval adds --propose to `post`, `pay`, `commit`, `release`, `refund`, `accounts
    create`, `accounts update`, `period unlock`, `ledgers rename` or a `roles` command. Another caller with the role
    approve then decides.
    """


@proposals.command("list")
@click.option("--all", "with_ended", is_flag=True, help="Also list the 1000 proposals that have ended last.")
@json_option
@with_server
def list_proposals(server: Server, with_ended: bool, as_json: bool) -> None:
    """List the open proposals that you may see."""
    pages = read_pages(server, server.admin.ListProposals, admin.ListProposalsRequest(with_ended=with_ended))
    listed = [_decode(server, message) for page in pages for message in page.proposals]
    if as_json:
        print_json(list(map(_to_json, listed)))
    elif not listed:
        print_line(f"There is no {'' if with_ended else 'open '}proposal that you have made or may decide.")
    else:
        rows = [
            (
                id_text(proposal.id),
                proposal.state,
                format_timestamp(proposal.proposed_at),
                _shorten(proposal.proposer),
                _shorten(proposal.decider),
                _shorten(summarize_proposal(proposal)),
                proposal.reason,
            )
            for proposal in listed
        ]
        print_table(["proposal", "state", "proposed", "proposer", "decider", "request", "reason"], rows)


@proposals.command()
@click.argument("id", type=ID)
@json_option
@with_server
def show(server: Server, id: bytes, as_json: bool) -> None:
    """Show a proposal's fields and its dry run."""
    proposal = _read(server, id)
    if as_json:
        print_json(_to_json(proposal))
        return
    print_table(["proposal", id_text(id)], list(_list_facts(proposal)))
    for number, item in enumerate(proposal.items, 1):
        print_line("")
        title = f"item {number} of {len(proposal.items)}"
        print_table([title, ""], [(_LABELS.get(name, name), _shorten(value)) for name, value in item.items()])
    if proposal.dry_run:
        print_line("")
        print_line("An approval would now have this effect:")
        names = list({name: None for row in proposal.dry_run for name in row})
        rows = [tuple(_shorten(row.get(name, "")) for name in names) for row in proposal.dry_run]
        print_table([_LABELS.get(name, name) for name in names], rows)
    if proposal.state is ProposalState.OPEN and proposal.items:
        print_line("")
        print_line(f"To approve exactly this: posting-engine proposals approve {id_text(id)} {proposal.digest}")


@proposals.command()
@click.argument("id", type=ID)
@click.argument("digest")
@json_option
@with_server
def approve(server: Server, id: bytes, digest: str, as_json: bool) -> None:
    """Approve a proposal, and run its request once.

    DIGEST is printed by `proposals show`, and ties the approval to the content that you have read. After a failure,
    repeat the command to get the outcome. The command fails with `REFUSED` if the ledger refuses any item.
    """
    if not _DIGEST.fullmatch(digest):
        message = (
            f"must be the 32 hexadecimal digits that `posting-engine proposals show ID` prints; got {digest[:80]!r}"
        )
        raise click.BadParameter(message, param_hint="DIGEST")
    proposal = _decide(server, id, digest, approves=True, as_json=as_json)
    if proposal.state is not ProposalState.DONE:
        message = "the proposal is approved, but its request was refused"
        advice = "`posting-engine errors NAME` explains an outcome, and a new attempt needs a new proposal"
        raise EngineStopped(ExitCode.REFUSED, f"{message}: {advice}")


@proposals.command()
@click.argument("id", type=ID)
@click.option("--reason", default="", help="One line for the proposer and for auditors.")
@json_option
@with_server
def reject(server: Server, id: bytes, reason: str, as_json: bool) -> None:
    """Reject a proposal, or withdraw your own."""
    _decide(server, id, _read(server, id).digest, approves=False, as_json=as_json, reason=reason)


def _decide(server: Server, id: bytes, digest: str, *, approves: bool, as_json: bool, reason: str = "") -> Proposal:
    response = server.call(server.admin.DecideProposal, encode_decision(id, digest, approves=approves, reason=reason))
    proposal = decode_proposal(response.proposal, {})
    if as_json:
        print_json(_to_json(proposal))
    else:
        outcomes = f": {_format_outcomes(proposal)}" * bool(proposal.outcomes)
        print_line(f"proposal {id_text(id)} is {proposal.state}{outcomes}")
    return proposal


def _read(server: Server, id: bytes) -> Proposal:
    return _decode(server, server.call(server.admin.ListProposals, admin.ListProposalsRequest(id=id)).proposals[0])


def _decode(server: Server, message: admin.Proposal) -> Proposal:
    ledgers = {number: Ledger(number, ledger.code, ledger.scale) for number, ledger in server.ledgers.items()}
    return decode_proposal(message, ledgers)


def _shorten(name: str) -> str:
    return _CLUSTER_PREFIX.sub("", name)


def _format_outcomes(proposal: Proposal) -> str:
    outcomes = enumerate(proposal.outcomes)
    return ", ".join(f"{name} (replayed)" if index in proposal.replayed_items else name for index, name in outcomes)


def _list_facts(proposal: Proposal) -> Iterator[tuple[str, str]]:
    yield "state", proposal.state
    yield "request", proposal.kind.replace("_", " ")
    yield "proposed", f"{format_timestamp(proposal.proposed_at)} by {_shorten(proposal.proposer)}"
    if proposal.reason:
        yield "reason", proposal.reason
    if proposal.decider:
        yield "decided", f"{format_timestamp(proposal.decided_at)} by {_shorten(proposal.decider)}"
    elif not proposal.outcomes:
        yield "expires", format_timestamp(proposal.expires_at)
    if proposal.rejection_reason:
        yield "rejected because", proposal.rejection_reason
    if proposal.outcomes:
        yield "outcomes", _format_outcomes(proposal)


def _to_json(proposal: Proposal) -> dict[str, Any]:
    return {
        "proposal": id_text(proposal.id),
        "digest": proposal.digest,
        "state": proposal.state,
        "kind": proposal.kind,
        "proposer": proposal.proposer,
        "proposed_at": format_timestamp(proposal.proposed_at),
        "expires_at": format_timestamp(proposal.expires_at),
        "reason": proposal.reason or None,
        "items": proposal.items,
        "decider": proposal.decider or None,
        "decided_at": format_timestamp(proposal.decided_at) if proposal.decider else None,
        "outcomes": proposal.outcomes,
        "replayed_items": proposal.replayed_items,
        "rejection_reason": proposal.rejection_reason or None,
        "dry_run": proposal.dry_run,
    }

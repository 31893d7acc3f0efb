"""Reads the open proposals that a visitor may see."""

from collections.abc import Mapping, Sequence
from typing import Any, Final
from uuid import UUID

from apps.console.reading import PageReader
from apps.console.visitors import Visitor
from engine.core.roles import Role
from operations.common.connection import read_pages
from operations.common.proposals import summarize_proposal
from postingengine import Ledger
from postingengine.proposals import decode_proposal
from postingengine.v1 import admin_service_pb2 as admin
from postingengine.v1 import types_pb2

ACCOUNT_FIELDS: Final = ("debit_account", "credit_account", "account")
SHOWN_ITEMS_MAX: Final = 20
"""The most items of one proposal on the page. The command line shows all."""
DRY_RUNS_MAX: Final = 20
"""The most proposals of one page that get a dry run, because each needs its own reads."""


async def build_proposals_context(reader: PageReader, ledgers: Mapping[int, types_pb2.Ledger]) -> dict[str, Any]:
    """Return the variables of the Proposals page. Raises `EngineStopped` if the console may not read them."""
    server = reader.server
    pages = await reader.run(
        "the open proposals", lambda: list(read_pages(server, server.admin.ListProposals, admin.ListProposalsRequest()))
    )
    known = {number: Ledger(number, ledger.code, ledger.scale) for number, ledger in ledgers.items()}
    visible = [message for page in pages or () for message in page.proposals if _may_see(reader.visitor, message)]
    page = reader.pager.slice("list", [decode_proposal(item, known) for item in visible], is_complete=pages is not None)
    readable = {message.id for message in visible if _may_see_dry_run(reader.visitor, message)}
    dry_runs = dict[bytes, Sequence[Mapping[str, str]]]()

    def read_dry_runs() -> None:
        for id in [proposal.id for proposal in page.items if proposal.id in readable][:DRY_RUNS_MAX]:
            (message,) = server.call(server.admin.ListProposals, admin.ListProposalsRequest(id=id)).proposals
            dry_runs[id] = decode_proposal(message, known).dry_run

    await reader.run("the dry runs of the proposals", read_dry_runs)
    shown_runs = dict(dry_runs)  # After a timeout, the thread may still add to the original.
    rows = (*(proposal.items for proposal in page.items), *shown_runs.values())
    items = (item for listed in rows for item in listed[:SHOWN_ITEMS_MAX])
    accounts = [UUID(item[name]).bytes for item in items for name in ACCOUNT_FIELDS if name in item]
    return {
        "proposals": page,
        "dry_runs": shown_runs,
        "sees_all": None in (reader.visitor.ledgers(Role.APPROVE), reader.visitor.ledgers(Role.AUDIT)),
        "accounts": await reader.read_names(accounts),
        "account_fields": ACCOUNT_FIELDS,
        "items_max": SHOWN_ITEMS_MAX,
        "summarize": summarize_proposal,
    }


def _may_see(visitor: Visitor, proposal: admin.Proposal) -> bool:
    """Apply the rule of ListProposals to a visitor, because the console has listed the proposals as an auditor."""
    approved_ledgers = visitor.ledgers(Role.APPROVE)
    may_decide = approved_ledgers is None or set(proposal.ledgers).issubset(approved_ledgers)
    return may_decide or visitor.name == proposal.proposer or visitor.ledgers(Role.AUDIT) is None


def _may_see_dry_run(visitor: Visitor, proposal: admin.Proposal) -> bool:
    granted = visitor.ledgers(Role.APPROVE), visitor.ledgers(Role.READ)
    covers_ledgers = any(ledgers is None or set(proposal.ledgers).issubset(ledgers) for ledgers in granted)
    return covers_ledgers or visitor.ledgers(Role.AUDIT) is None

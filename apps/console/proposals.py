"""Reads the open proposals that a visitor may see."""

from collections.abc import Mapping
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


async def build_proposals_context(reader: PageReader, ledgers: Mapping[int, types_pb2.Ledger]) -> dict[str, Any]:
    """Return the variables of the Proposals page. Raises `EngineStopped` if the console may not read them."""
    server = reader.server
    pages = await reader.run(
        "the open proposals", lambda: list(read_pages(server, server.admin.ListProposals, admin.ListProposalsRequest()))
    )
    known = {number: Ledger(number, ledger.code, ledger.scale) for number, ledger in ledgers.items()}
    visible = [message for page in pages or () for message in page.proposals if _may_see(reader.visitor, message)]
    page = reader.pager.slice("list", [decode_proposal(item, known) for item in visible], is_complete=pages is not None)
    items = (item for proposal in page.items for item in proposal.items[:SHOWN_ITEMS_MAX])
    accounts = [UUID(item[name]).bytes for item in items for name in ACCOUNT_FIELDS if name in item]
    return {
        "proposals": page,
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

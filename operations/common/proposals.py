"""Describes proposals for the command line and the console."""

from typing import Final

from postingengine import Proposal

_NOUNS: Final = {
    "transfers": "transfer",
    "payments": "payment",
    "new_accounts": "new account",
    "account_updates": "account update",
    "roles": "role change",
}


def summarize_proposal(proposal: Proposal) -> str:
    """Return the kind and size of a proposal's command in a few words. An approver must still read its items."""
    if not proposal.items:
        return proposal.kind.replace("_", " ")
    first, count, noun = proposal.items[0], len(proposal.items), _NOUNS.get(proposal.kind, proposal.kind)
    if count > 1:
        return f"{count} {noun}s"
    if "amount" in first:
        return f"{noun} of {first['amount']} {first.get('ledger', '')}".strip()
    return f"unlock from {first['first_day']}" if "first_day" in first else noun

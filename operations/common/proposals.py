"""Describes proposals for the command line and the console."""

from collections.abc import Mapping, Sequence
from decimal import MAX_PREC, Decimal, InvalidOperation, localcontext
from typing import Final

from postingengine import Proposal

_NOUNS: Final = {"new_accounts": "new account", "account_updates": "account update", "roles": "role change"}
_POSTING_NOUNS: Final = {
    "post": "transfer",
    "pay": "payment",
    "reserve": "reservation",
    "adjust": "adjustment",
    "reverse": "reversal",
}


def summarize_proposal(proposal: Proposal) -> str:
    """Return the kind and size of a proposal's command in a few words. An approver must still read its items."""
    if not (items := proposal.items):
        return proposal.kind.replace("_", " ")
    if proposal.kind == "unlock":
        return f"unlock from {items[0]['first_day']}"
    if proposal.kind == "rename":
        return f"rename of {items[0]['ledger']} to {items[0]['code']}"
    if proposal.kind in _NOUNS:
        return _count(len(items), _NOUNS[proposal.kind])
    items = tuple(item for item in items if not item.get("effect", "").startswith("moves nothing")) or items
    nouns = set(map(_name_posting, items))
    summary = _count(len(items), nouns.pop() if len(nouns) == 1 else proposal.kind.removesuffix("s"))
    return f"{summary} of {total}" if (total := _format_total(items)) else summary


def _count(count: int, noun: str) -> str:
    return noun if count == 1 else f"{count} {noun}s"


def _name_posting(item: Mapping[str, str]) -> str:
    actions = (name.partition(".")[0] for name in item if "." in name and not name.startswith(("meta", "conditions")))
    action = item.get("kind") or next(actions, "pay")
    return _POSTING_NOUNS.get(action, action)


def _format_total(items: Sequence[Mapping[str, str]]) -> str:
    """Return the sum of the stated amounts in each ledger, or no number if any item takes everything that is left."""
    totals = dict[str, Decimal]()
    for item in (item for item in items if "amount" in item):
        try:
            with localcontext(prec=MAX_PREC):
                totals[item.get("ledger", "")] = totals.get(item.get("ledger", ""), 0) + Decimal(item["amount"])
        except InvalidOperation:
            return "everything that is left" if len(items) == 1 else "an unstated total"
    return " and ".join(f"{total:f} {ledger}".strip() for ledger, total in totals.items())

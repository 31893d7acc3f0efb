"""Proposes the mapping of an exported file whose titles are not the default ones."""

from collections.abc import Mapping, Sequence
from pathlib import Path

from operations.files.csv_tables import quote_toml
from operations.files.proposals import PLACEHOLDER, Proposal, Role, is_minor_title
from operations.history_import.mapping import LINE_TITLE, FileKind, Layout, normalize_title


def propose_layout(path: Path, layout: Layout, samples: Mapping[str, Sequence[str]]) -> Proposal:
    """Return a mapping for the fields that `layout` does not map, given the first cells of each column by title."""
    mapped_titles = {title for source in layout.sources.values() for title in source.titles}
    unmapped = {name: cells for name, cells in samples.items() if normalize_title(name) not in mapped_titles}
    builder = _LayoutBuilder(layout, Proposal(layout.kind, unmapped))
    if layout.kind is FileKind.ACCOUNTS:
        builder.add("id", Role.ACCOUNT, Role.ID)
    elif layout.kind is FileKind.BALANCES:
        builder.add("account", Role.ACCOUNT, Role.ID)
        builder.add_balance()
    else:
        builder.add_payment(path)
    if not layout.sources:
        optional = {"description": Role.DESCRIPTION, "reference": Role.REFERENCE, "value_date": Role.VALUE_DATE}
        optional = {FileKind.ACCOUNTS: {"name": Role.NAME}, FileKind.BALANCES: {}}.get(layout.kind, optional)
        for field, role in optional.items():
            builder.proposal.add_optional(field, role)
    return builder.proposal


class _LayoutBuilder:
    def __init__(self, layout: Layout, proposal: Proposal) -> None:
        self._layout, self.proposal = layout, proposal

    def _is_mapped(self, field: str) -> bool:
        return not self._layout.sources.keys().isdisjoint((field, f"{field}_minor"))

    def _find(self, field: str, *roles: Role) -> list[str]:
        default_titles = [title for title in self.proposal.list_unused() if normalize_title(title) == field]
        return list(dict.fromkeys(default_titles + self.proposal.find(*roles[: 1 if default_titles else None])))

    def add(self, field: str, *roles: Role) -> None:
        if not self._is_mapped(field):
            guesses = self.proposal.list_unused() if field in ("id", "entry") else []
            titles = self._find(field, *roles)
            if roles[0] in (Role.MONEY_OUT, Role.MONEY_IN):
                self.proposal.add_money(f"{field}_minor" if titles and is_minor_title(titles[0]) else field, titles)
            else:
                self.proposal.add(field, titles, guesses)

    def add_balance(self) -> None:
        if not self._is_mapped("balance"):
            titles, guesses = self.proposal.find(Role.BALANCE), self.proposal.list_numbers()
            is_minor = is_minor_title(next(iter(titles or guesses), ""))
            self.proposal.add_money("balance_minor" if is_minor else "balance", titles, guesses)

    def add_payment(self, path: Path) -> None:
        proposal, is_entry = self.proposal, self._layout.kind is FileKind.ENTRIES
        if is_entry:
            self.add("entry", Role.ENTRY, Role.ID)
        elif self._is_mapped("id") or proposal.find(Role.ID):
            self.add("id", Role.ID)
        else:
            template = quote_toml(f"{path.stem}/{{{LINE_TITLE}}}")
            proposal.add_line(f"id = {template}  # or the title of a column of unique ids", is_certain=False)
        if not self._is_mapped("booked_at"):
            proposal.add_date("booked_at")
        roles = (Role.MONEY_OUT, Role.MONEY_IN) if is_entry else (Role.PAYER, Role.PAYEE)
        sides = dict(zip(("debit", "credit"), roles, strict=True))
        has_both_sides = all(self._is_mapped(field) or self._find(field, role) for field, role in sides.items())
        for field, role in sides.items() if has_both_sides else ():
            self.add(field, role)
        if is_entry:
            self.add("account", Role.ACCOUNT)
        elif not has_both_sides:
            self._add_statement_account("account", "the account whose statement this is", Role.ACCOUNT)
            self._add_statement_account("counterparty", "the account on the other side", Role.COUNTERPARTY)
        if not ((is_entry and has_both_sides) or self._is_mapped("amount")):
            title = proposal.add_amount("amount", "amount_minor")
            if not (has_both_sides or self._is_mapped("side")):
                proposal.add_side(title)

    def _add_statement_account(self, field: str, meaning: str, role: Role) -> None:
        if self._is_mapped(field) or self.proposal.find(role):
            self.add(field, role)
        else:
            line = f'{field} = {{ value = "{PLACEHOLDER}" }}  # {meaning}, or "TITLE" for a column'
            self.proposal.add_line(line, is_certain=False)

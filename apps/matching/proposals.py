"""Proposes the mapping of a bank's CSV file."""

from contextlib import suppress
from datetime import date
from typing import Final

from apps.matching.balances import BalanceStep, count_consistent_steps
from operations.files.amounts import AmountParser
from operations.files.csv_tables import HeaderRow, quote_toml
from operations.files.proposals import Proposal, Role, is_minor_title

_SAMPLE_SCALE: Final = 8


def propose_mapping(header: HeaderRow) -> Proposal:
    """Return the table [columns] for a file that no built-in mapping fits."""
    proposal = Proposal.for_header("columns", header)
    proposal.add_date("date")
    if not proposal.find(Role.AMOUNT) and proposal.find(Role.MONEY_IN) and proposal.find(Role.MONEY_OUT):
        title = proposal.add_money("credit", proposal.find(Role.MONEY_IN))
        proposal.add_money("debit", proposal.find(Role.MONEY_OUT))
    else:
        title = _add_amount(proposal, header)
    if is_minor_title(title):
        proposal.add_line("minor_units = true")
    gross, fees = proposal.find(Role.GROSS), proposal.find(Role.FEE)
    if len(gross or fees) > 1:
        proposal.add_money("gross" if gross else "fees", gross or fees)
    elif gross:
        proposal.add_line(
            f"gross = {quote_toml(gross[0])}  # if the ledger books fees separately", gross, is_certain=False
        )
    elif fees:
        advice = "; write `gross` for `net` if they are not yet deducted" * proposal.has_field("net")
        proposal.add_line(f"fees = {quote_toml(fees[0])}  # positive if charged{advice}", fees, is_certain=False)
    proposal.add_list("references", proposal.find(Role.REFERENCE) + proposal.find(Role.ID))
    roles = (Role.NAME, Role.PAYEE, Role.PAYER, Role.COUNTERPARTY, Role.DESCRIPTION)
    proposal.add_list("text", [title for role in roles for title in proposal.find(role)])
    if not proposal.has_field("text") and (texts := proposal.list_texts()):
        # The check of columns trusts `text`, so words under an unknown title go there only if no row can have failed.
        if _count_balanced_rows(header, title) >= max(1, len(header.sample_rows) - 1):
            proposal.add_list("text", texts)
        else:
            titles = ", ".join(map(quote_toml, texts))
            proposal.add_line(f"# If these columns only describe the rows, write text = [{titles}]")
    return proposal


def _add_amount(proposal: Proposal, header: HeaderRow) -> str:
    """Map the only column of amounts and its side, and return its title."""
    amounts, fees = proposal.find(Role.AMOUNT), proposal.find(Role.FEE)
    gross_titles = [
        title
        for title in (amounts if fees and not proposal.find(Role.GROSS) else ())
        if _count_balanced_rows(header, title, fees[0]) > _count_balanced_rows(header, title)
    ]
    is_gross = bool(gross_titles)
    title = proposal.add_money("gross", gross_titles) if is_gross else proposal.add_amount("net", "net")
    proposal.add_side(title)
    has_direction = proposal.has_field("side") or not proposal.is_unsigned(title)
    if not (has_direction or _count_balanced_rows(header, title) or is_gross or _has_known_balance(proposal)):
        line = '# No amount is negative. Unless all rows are money in, name the column of the direction: side = "?"'
        proposal.add_line(line, is_certain=False)
    return title


def _has_known_balance(proposal: Proposal) -> bool:
    """Return whether the file has a balance, with which the check of columns finds withdrawals without a sign."""
    return not set(proposal.find(Role.BALANCE)).isdisjoint(proposal.list_numbers())


def _count_balanced_rows(header: HeaderRow, amount_title: str, fee_title: str = "") -> int:
    """Return how many of the first rows change a running balance by their amounts, less their fees."""
    amounts = _parse_column(header, amount_title)
    fees = _parse_column(header, fee_title) if fee_title else {}
    return max(
        count_consistent_steps(
            BalanceStep(date.min, amounts[index] - fees.get(index, 0), balance)
            for index, balance in _parse_column(header, title).items()
            if index in amounts
        )
        for title in header.cells
    )


def _parse_column(header: HeaderRow, title: str) -> dict[int, int]:
    """Return a column's first numbers by row index. The result is empty unless all of its cells are numbers."""
    with suppress(ValueError):
        column = header.cells.index(title)
        cells = {index: row[column] for index, row in enumerate(header.sample_rows) if any(row[column : column + 1])}
        parser = AmountParser(cells.items(), "", _SAMPLE_SCALE)
        return {index: parser.parse(cell) for index, cell in cells.items()}
    return {}

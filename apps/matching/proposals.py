"""Proposes the mapping of a bank's CSV file."""

from operations.files.csv_tables import HeaderRow, quote_toml
from operations.files.proposals import Proposal, Role, is_minor_title


def propose_mapping(header: HeaderRow) -> Proposal:
    """Return the table [columns] for a file that no built-in mapping fits."""
    proposal = Proposal.for_header("columns", header)
    proposal.add_date("date")
    if not proposal.find(Role.AMOUNT) and proposal.find(Role.MONEY_IN) and proposal.find(Role.MONEY_OUT):
        title = proposal.add("credit", proposal.find(Role.MONEY_IN))
        proposal.add("debit", proposal.find(Role.MONEY_OUT))
    else:
        title = proposal.add_amount("net", "net")
        proposal.add_side(title)
    if is_minor_title(title):
        proposal.add_line("minor_units = true")
    if gross := proposal.find(Role.GROSS):
        proposal.add_line(
            f"gross = {quote_toml(gross[0])}  # if the ledger books fees separately", gross, is_certain=False
        )
    elif fees := proposal.find(Role.FEE):
        line = (
            f"fees = {quote_toml(fees[0])}  # positive if charged; write `gross` for `net` if they are not yet deducted"
        )
        proposal.add_line(line, fees, is_certain=False)
    proposal.add_list("references", proposal.find(Role.REFERENCE) + proposal.find(Role.ID))
    roles = (Role.NAME, Role.PAYEE, Role.PAYER, Role.COUNTERPARTY, Role.DESCRIPTION)
    proposal.add_list("text", [title for role in roles for title in proposal.find(role)] or proposal.list_prose())
    return proposal

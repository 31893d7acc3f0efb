"""The columns of other ledgers' exports that are known to leave the meaning of a row unchanged."""

from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from operations.files.cell_kinds import ANY_SET_CELL
from operations.history_import.mapping import Layout, Source


class KnownExport(NamedTuple):
    """One program's export. Titles are normalized, and separated by spaces."""

    signature: str
    """The titles by which the export is recognized."""
    harmless_titles: str
    harmless_cells: Mapping[str, tuple[str, ...]] = {}
    negative_amounts: str = ""


KNOWN_EXPORTS: Final = {
    # hledger counts pending and unmarked transactions in its balances.
    "hledger": KnownExport(
        "txnidx commodity posting_status", "txnidx date2 code status posting_status posting_comment comment"
    ),
    # A voided transaction is exported with its former amounts, so `Void Reason` and the mark `v` need a decision.
    "GnuCash": KnownExport(
        "full_account_name amount_num. reconcile",
        "number notes action memo amount_with_sym amount_num. value_with_sym value_num. reconcile_date rate/price",
        {"reconcile": ("n", "c", "y", "f")},
    ),
    "GnuCash's accounts": KnownExport(
        "full_account_name namespace placeholder", "type account_color namespace hidden tax_info placeholder"
    ),
    "Xero's accounts": KnownExport("*code *name *type", "*type *tax_code dashboard expense_claims enable_payments"),
    # The sign of an amount only repeats that the money leaves the source account.
    "Firefly III": KnownExport(
        "journal_id source_name destination_name",
        "group_id group_title source_type destination_type destination_name destination_iban reconciled category "
        "budget bill tags notes sepa_cc sepa_ct_op sepa_ct_id sepa_db sepa_country sepa_ep sepa_ci sepa_batch_id "
        "external_url interest_date book_date process_date due_date payment_date invoice_date recurrence_id "
        "internal_reference bunq_payment_id import_hash import_hash_v2 external_id original_source "
        "recurrence_total recurrence_count recurrence_date foreign_amount foreign_currency_code",
        {"type": ("withdrawal", "deposit", "transfer", "opening balance", "reconciliation", "liability credit")},
        "absolute",
    ),
    # The amounts are in the currency of the books. `Idevise` belongs to `Montantdevise`.
    "FEC": KnownExport(
        "journalcode ecriturenum comptenum",
        "journalcode journallib ecriturenum comptenum comptelib compauxnum compauxlib pieceref piecedate ecriturelib "
        "ecriturelet datelet validdate montantdevise idevise daterglt moderglt natop idclient",
    ),
}


def apply_known_export(layout: Layout, own_fields: Collection[str], titles: Collection[str]) -> Layout:
    """Add the decisions that the export of a known program needs. The user has mapped `own_fields`."""
    export = next((item for item in KNOWN_EXPORTS.values() if set(item.signature.split()).issubset(titles)), None)
    if export is None:
        return layout
    kept = {title: frozenset([ANY_SET_CELL]) for title in export.harmless_titles.split()}
    kept |= {title: frozenset(cells) for title, cells in export.harmless_cells.items()}
    kept |= {title: cells | kept.get(title, frozenset()) for title, cells in layout.decisions.kept.items()}
    sources = dict(layout.sources)
    if "code" in kept and "code" not in own_fields and sources.get("code") == Source("code"):
        del sources["code"]  # hledger's code is the number of a cheque or an invoice.
    return layout._replace(
        sources=sources,
        decisions=layout.decisions._replace(kept=kept),
        negative_amounts=layout.negative_amounts or export.negative_amounts,
    )

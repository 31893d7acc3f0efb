"""Tests that other ledgers' exports need only a mapping of their fields. The rows are invented."""

from pathlib import Path

import pytest

from postingengine import id_of_name
from tests.support.apps.old_books import import_books, list_problems, read_rows

HLEDGER = """txnidx,date,date2,status,code,description,comment,account,amount,commodity,credit,debit,\
posting-status,posting-comment
1,2024-03-04,,*,INV-7,Sale,,bank,12.50,EUR,,12.50,,
1,2024-03-04,,*,INV-7,Sale,,sales,-12.50,EUR,12.50,,!,late
2,2024-03-05,2024-03-06,,,Return,shop:north,sales,2.00,EUR,,2.00,,
2,2024-03-05,2024-03-06,,,Return,shop:north,bank,-2.00,EUR,2.00,,,
"""
GNUCASH = """Date,Transaction ID,Number,Description,Notes,Commodity/Currency,Void Reason,Action,Memo,Full Account Name,\
Account Name,Amount With Sym,Amount Num.,Value With Sym,Value Num.,Reconcile,Reconcile Date,Rate/Price
2024-03-04,a1,7,Sale,,CURRENCY::EUR,,Deposit,,bank,bank,€12.50,12.50,€12.50,12.50,y,2024-03-31,1.0000
,,,,,,,,,sales,sales,-€12.50,-12.50,-€12.50,-12.50,n,,1.0000
2024-03-05,b2,,Return,,CURRENCY::EUR,,,,sales,sales,€2.00,2.00,€2.00,2.00,n,,1.0000
2024-03-05,b2,,Return,,CURRENCY::EUR,,,,bank,bank,-€2.00,-2.00,-€2.00,-2.00,c,,1.0000
"""
XERO = """JournalNumber,JournalDate,SourceType,AccountCode,AccountType,AccountName,NetAmount,GrossAmount,TaxAmount,\
TaxType,TaxName,Reference,Description,TrackingCategory1
1,04 Mar 2024,CASHREC,090,BANK,bank,12.50,12.50,0.00,,,INV-7,Sale,
1,04 Mar 2024,CASHREC,200,REVENUE,sales,-12.50,-12.50,0.00,OUTPUT,Tax on Sales,INV-7,Sale,North
2,05 Mar 2024,ACCRECCREDIT,200,REVENUE,sales,2.00,2.00,0.00,OUTPUT,Tax on Sales,,Return,
2,05 Mar 2024,ACCRECCREDIT,090,BANK,bank,-2.00,-2.00,0.00,,,,Return,
"""
FIREFLY = """user_id,group_id,journal_id,created_at,updated_at,group_title,type,amount,foreign_amount,currency_code,\
foreign_currency_code,description,date,source_name,source_iban,source_type,destination_name,destination_iban,\
destination_type,reconciled,category,budget,bill,tags,notes
1,1,1,2024-04-01T10:00:00+00:00,2024-04-01T10:00:00+00:00,,Withdrawal,-12.500000000000,-14.00,EUR,USD,Shop,\
2024-03-04T00:00:00+00:00,bank,,Asset account,sales,,Expense account,true,Pets,Home,,trip,
1,2,2,2024-04-01T10:00:00+00:00,2024-04-01T10:00:00+00:00,,Deposit,2.000000000000,,EUR,,Return,\
2024-03-05T00:00:00+00:00,sales,,Revenue account,bank,,Asset account,false,,,,,
"""
FEC = """JournalCode|JournalLib|EcritureNum|EcritureDate|CompteNum|CompteLib|CompAuxNum|CompAuxLib|PieceRef|PieceDate|\
EcritureLib|Debit|Credit|EcritureLet|DateLet|ValidDate|Montantdevise|Idevise
VE|Ventes|1|20240304|512000|bank|||F7|20240304|Vente|12,50|0,00|||20240331||
VE|Ventes|1|20240304|706000|sales|C1|Dupont|F7|20240304|Vente|0,00|12,50|AA|20240320|20240331|14,00|USD
OD|Divers|2|20240305|706000|sales|||A1|20240305|Avoir|2,00|0,00|||20240331||
OD|Divers|2|20240305|512000|bank|||A1|20240305|Avoir|0,00|2,00|||20240331||
"""
SIGNED = 'side = { value = "debit" }'
GNUCASH_FIELDS = f'entry = "Transaction ID"\naccount = "Full Account Name"\namount = "Amount Num."\n{SIGNED}'
EXPORTS = {
    "hledger": ("entries", HLEDGER, 'entry = "txnidx"'),
    "GnuCash": ("entries", GNUCASH, GNUCASH_FIELDS),
    "Xero": (
        "entries",
        XERO,
        f'entry = "JournalNumber"\nbooked_at = "JournalDate"\naccount = "AccountName"\namount = "NetAmount"\n{SIGNED}',
    ),
    "Firefly III": ("transfers", FIREFLY, 'id = "journal_id"\ndebit = "source_name"\ncredit = "destination_name"'),
    "FEC": ("entries", FEC, 'entry = "EcritureNum"\nbooked_at = "EcritureDate"\naccount = "CompteLib"'),
}
ACCOUNTS = "id\nbank\nsales\n"


@pytest.mark.parametrize(("kind", "text", "fields"), EXPORTS.values(), ids=EXPORTS)
def test_export_is_imported_with_a_mapping_of_its_fields(tmp_path: Path, kind: str, text: str, fields: str) -> None:
    import_books(tmp_path / "data", accounts=ACCOUNTS, mapping=f"[{kind}]\n{fields}", **{kind: text})
    posts = [(post.debit, post.amount) for post in read_rows(tmp_path / "data")]
    assert posts == [(id_of_name("bank").bytes, 1250), (id_of_name("sales").bytes, 200)]


def test_voided_transaction_of_gnucash_needs_a_decision(tmp_path: Path) -> None:
    text = GNUCASH.replace("Return,,CURRENCY::EUR,", "Return,,CURRENCY::EUR,typo")
    problems = list_problems(tmp_path / "data", accounts=ACCOUNTS, entries=text, mapping=f"[entries]\n{GNUCASH_FIELDS}")
    assert "'typo' under 'Void Reason'" in problems

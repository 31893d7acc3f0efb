"""The titles and values whose meaning the check of columns knows.

A harmless word that is missing here only costs the user one line in a mapping. Add such a word only if it cannot mean
that a row failed, was withdrawn, or moved its money the other way. The words for exceptions let no column pass. They
only withdraw the trust that a column has earned by its title or its form.
"""

import re
import unicodedata
from collections.abc import Collection
from enum import Enum
from typing import Final

from operations.files.csv_tables import SIGN_BY_SIDE


def split_words(text: str) -> list[str]:
    """Return the lower-case words of a title or a cell, without accents and digits. `bookedAt` has two words."""
    spaced = re.sub(r"(?<=[a-z]{2})(?=[A-Z])", " ", text[:200])
    plain = "".join(part for part in unicodedata.normalize("NFKD", spaced) if not unicodedata.combining(part))
    return re.findall(r"[^\W\d_]+", plain.casefold())


def consists_of(text: str, words: Collection[str], fillers: Collection[str] = ()) -> bool:
    """Return whether a text has one of the `words`, and otherwise only `fillers`."""
    own_words = [word for word in split_words(text) if word in words or word not in fillers]
    return bool(own_words) and all(word in words for word in own_words)


def find_sign(cell: str) -> int:
    """Return 1 or -1 if a cell names a direction, as `CR` and `Money out` do, and otherwise 0."""
    direction = " ".join(word for word in cell.lower().split() if word not in ("money", "paid", "payment", "transfer"))
    return SIGN_BY_SIDE.get(direction) or _SIGN_BY_DIRECTION.get(direction, 0)


def _parse_words(text: str) -> frozenset[str]:
    return frozenset(word for part in text.split() for word in split_words(part))


_SIGN_BY_DIRECTION: Final = dict.fromkeys(("income", "incoming", "inflow", "einnahme", "eingang"), 1)
_SIGN_BY_DIRECTION.update(dict.fromkeys(("expense", "expenses", "outgoing", "outflow", "ausgabe", "ausgang"), -1))


class RowKind(Enum):
    """The meaning of a file's rows, which decides the harmless statuses."""

    PAYMENTS = "payments"
    """Payments that have been made."""
    PAYROLL = "payroll"
    """Payments that are still to be made."""
    HOLDS = "holds"
    ACCOUNTS = "accounts"


SETTLED_WORDS: Final = _parse_words("""
posted booked settled cleared complete completed success successful succeeded executed applied processed committed
reconciled gebucht verbucht ausgeführt abgeschlossen erfolgreich exécuté effectué terminé comptabilisé eseguito eseguita
contabilizzato completato realizado realizada completado contabilizado concluído voltooid geboekt uitgevoerd bokförd
""")
"""The statuses that only a payment that has moved its money can have."""
_VALID_WORDS: Final = "ok okay active live livemode valid normal aktiv actif activo attivo"
_APPROVALS: Final = "pay zahlen auszahlen überweisen payer pagar pagare betalen uitbetalen freigegeben genehmigt"
HARMLESS_STATUSES: Final = {
    RowKind.PAYMENTS: SETTLED_WORDS | _parse_words(f"{_VALID_WORDS} book done paid final captured confirmed bezahlt"),
    RowKind.PAYROLL: _parse_words(f"{_VALID_WORDS} {_APPROVALS} approved ready payable due validé"),
    RowKind.HOLDS: _parse_words(f"{_VALID_WORDS} open pending held hold reserved authorized authorised offen"),
    RowKind.ACCOUNTS: _parse_words(f"{_VALID_WORDS} open enabled verified offen ouvert"),
}
STATUS_FILLERS: Final = _parse_words(
    "is was has payment transaction transfer umsatz at on date time flag to successfully"
)
"""The words that may accompany a harmless status, as in `Payment completed` or the title `is_active`."""
STATUS_TITLE_WORDS: Final = _parse_words("status state statut état estado stato stan stav sts result outcome stage")

NOTE_TITLE_WORDS: Final = _parse_words("""
note notes memo comment comments remark remarks info information notiz bemerkung kommentar commentaire nota notas
poznámka opmerking opmerkingen uwagi kommentti text message details
""")
DESCRIPTIVE_TITLE_WORDS: Final = NOTE_TITLE_WORDS | _parse_words("""
description desc descr detail narrative narration purpose subject particulars title reference references ref invoice
order receipt cheque check mandate symbol slip document doc voucher batch file sequence seq line row index position uuid
guid key hash trace correlation request session idempotency external device terminal app browser ip card brand mcc
branch office store shop site location region district area country city town street address zip postal postcode zone
timezone department dept division team cost center centre project campaign product plan tier segment sku item quantity
qty name firstname lastname surname nickname payee payer beneficiary recipient sender receiver counterparty party
partner merchant vendor supplier customer client member owner holder user username employee emp staff personnel worker
manager agent teller cashier clerk operator author contact email mail phone mobile tel company employer organization
organisation org entity tenant bank iban bic swift sort routing account acct job role grade gender birth dob language
locale nationality marital created creation updated modified entered imported exported inserted opened hire hired date
datetime time timestamp day week month quarter year period frequency value balance bal amount gross net fee fees tax vat
rate fx exchange hours days salary wage bonus overtime deductions pension insurance url who beschreibung
verwendungszweck buchungstext referenz kundenreferenz mandatsreferenz gläubiger beleg belegnummer filiale abteilung
kostenstelle vorname nachname empfänger auftraggeber begünstigter zahlungspflichtiger zahlungsempfänger mitarbeiter
personalnummer kunde konto kontonummer auftragskonto blz datum buchungstag buchungsdatum wertstellung valuta valutadatum
uhrzeit monat saldo kontostand betrag brutto netto steuer gebühr libellé agence nom prénom compte solde montant valeur
concepto descripción referencia nombre cuenta fecha hora importe sucursal causale descrizione nome conto data importo
descrição omschrijving mededelingen naam rekening tegenrekening bedrag opis tytuł popis zpráva zůstatek glaeubiger
beguenstigter empfaenger zahlungsempfaenger sammlerreferenz started initiated settlement discount afdeling vestiging
functie medewerker kostenplaats kenmerk rentedatum boekdatum standort niederlassung funktion eintritt département
établissement poste salarié departamento empleado puesto reparto filial sede dział oddział avdelning avdeling
beskrivning beskrivelse meddelande referens valutadag transaktionsdag transaktionsdatum bokföringsdag land pays país
paese kraj ort stadt ville ciudad città produkt produit producto prodotto projekt projet proyecto händler commerçant
comercio ni nino ssn social security national passport resource tracking image
""")
"""The words of titles whose columns only describe a row."""
TITLE_FILLERS: Final = _parse_words("""
id ids no nr num number code type at on by of in to from for the and de du utc local payment transaction txn tx trans
transfer entry journal related our your their other internal original orig foreign end per total posting booking
effective due start first last middle full pay running counter sub sous paiement pago pagamento di
""")
"""The words that may accompany a descriptive word in a title. Single letters may too."""
ID_TITLE_WORDS: Final = _parse_words("id no nr num number payment transaction txn tx trans transfer entry")
CATEGORY_TITLE_WORDS: Final = _parse_words("""
category categories subcategory class label labels tag tags channel method medium rail scheme source origin kategorie
unterkategorie hauptkategorie kanal zahlungsart zahlungsmethode zahlungsweise zahlart quelle catégorie canal moyen
méthode étiquette categoría subcategoría método etiqueta metodo canale categorie kanaal betaalmethode betaalwijze
kategoria metoda kategori
""")
"""The words of titles whose columns sort rows by their purpose or their route."""
PROVIDER_TITLE_WORDS: Final = _parse_words("network gateway provider processor platform system psp acquirer")
"""The words of titles that name a provider if they stand alone. `processor_code` holds the provider's response."""
KIND_TITLE_WORDS: Final = CATEGORY_TITLE_WORDS | PROVIDER_TITLE_WORDS | _parse_words("type kind typ art tipo kontoart")
"""The words of titles whose columns classify rows. A plain `type` is not descriptive: it often gives the side."""
WORDING_TITLE_WORDS: Final = _parse_words("name description desc text message info detail details")
"""The descriptive words that do not say what a column is about, as in `category_name`."""
ACCOUNT_TITLE_WORDS: Final = KIND_TITLE_WORDS | _parse_words("risk rating score industry sector occupation")
"""The further words of titles whose columns only describe an account."""
EXCEPTION_WORDS: Final = _parse_words("""
test sandbox deleted removed void voided cancelled canceled cancellation reversed reversal refunded refund returned
failed failure error rejected declined denied reverted disputed duplicate replaced superseded archived blocked frozen
closed storniert storno gelöscht gesperrt abgelehnt fehlgeschlagen annulé annulée refusé rejeté anulado cancelado
rechazado annullato rifiutato geannuleerd geweigerd
""")
"""The words for exceptional rows. Under such a title, "no" is known as the harmless answer."""
_UNSETTLED_WORDS: Final = (EXCEPTION_WORDS - {"refund", "reversal"}) | _parse_words("""
pending queued inflight scheduled draft expired unpaid hold held reserved auth authorization authorisation authorized
authorised vorgemerkt ausstehend entwurf attente pendiente
""")
MEASURE_WORDS: Final = _parse_words("""
currency ccy cur curr währung waehrung devise moneda divisa moeda munt waluta měna unit units einheit unité unidad scale
denomination dollar dollars pound pounds sterling franc francs shilling shillings peso pesos rupee rupees yen yuan
""")
"""The words of titles and values that speak of the currency or the unit of amounts."""
VERSION_TITLE_WORDS: Final = _parse_words("version ver revision rev")
_ORIGINAL_WORDS: Final = _parse_words("""
original orig foreign fx instructed presentment origine originale originaria originario origen origem ursprung
ursprünglich ursprüngliche ursprünglicher fremd fremdwährung oorspronkelijk oorspronkelijke origineel originele vreemde
ursprunglig ursprungligt utländsk utländskt opprinnelig oprindelig oprindeligt oryginalna původní alkuperäinen
""")
"""The words that mark a currency or an amount as that of a purchase abroad, and not the booked one."""
AMOUNT_TITLE_WORDS: Final = _parse_words(
    "amount amt betrag umsatz montant importe monto importo valor montante bedrag kwota belopp beløb beløp částka"
)
FEE_TITLE_WORDS: Final = _parse_words(
    "fee fees commission tax vat gebühr gebühren entgelt frais comisión commissione kosten avgift gebyr"
)
_COMPOUND_ENDINGS: Final = AMOUNT_TITLE_WORDS | MEASURE_WORDS | {"valuta"}
_ORIGINAL_COMPOUNDS: Final = frozenset(
    f"{word}{joint}{ending}" for word in _ORIGINAL_WORDS for joint in ("", "s") for ending in _COMPOUND_ENDINGS
)
BALANCE_TITLE_WORDS: Final = _parse_words("balance bal saldo solde kontostand zůstatek guthaben")

_MONEY_WORDS: Final = _parse_words("""
amount amt sum value net gross price money paid pay payout salary wage credit credits debit debits cr dr out deposit
deposits withdrawal withdrawals inflow outflow fee fees commission tax overdraft limit closing final posted signed major
betrag umsatz summe soll haben netto brutto auszahlungsbetrag montant à payer importe monto importo valor montante
bedrag kwota belopp beløb beløp částka
""")
MAJOR_TITLE_WORDS: Final = TITLE_FILLERS | BALANCE_TITLE_WORDS | _MONEY_WORDS
"""The words of titles under which whole numbers are known to be major units."""
MINOR_TITLE_WORDS: Final = _parse_words(
    "cent cents minor pence pennies centimes centavos rappen öre øre paise kobo subunits"
)
MULTIPLE_TITLE_WORDS: Final = _parse_words(
    "k thousand thousands million millions tsd tausend mio teur keur kusd milliers miles micros millis"
)
"""The words of titles under which even numbers with decimals are not in major units."""
HEADING_AMOUNT_WORDS: Final = _parse_words("amounts figures values beträge angaben werte montants importes bedragen")
"""The words with which a line above the header speaks of all amounts."""
HEADING_FILLERS: Final = _parse_words("all are shown stated expressed currency unit units alle sind tous les sont en")

_TRANSFER_CHANNEL_WORDS: Final = _parse_words("""
web online internet app mobile ios android api branch phone partner shop store wire ach sepa swift bacs chaps fps pix
upi bank bankieren
""")
CHANNEL_WORDS: Final = _TRANSFER_CHANNEL_WORDS | _parse_words("""
cash cheque check bar barzahlung scheck espèces efectivo contanti contant pos atm teller counter ussd sms kiosk
ecommerce card visa mastercard amex paypal contactless stripe adyen ideal geldautomaat
""")
"""The values that say only how a payment was made."""
PAYMENT_WORDS: Final = CHANNEL_WORDS | _parse_words("""
payment transfer purchase sale fee fees charge interest salary payroll wage rent tax dividend commission deposit
withdrawal topup top up payout direct debit credit standing order bill internal external incoming outgoing instant
domestic international cashback bonus loan repayment subscription invoice income expense p lastschrift gutschrift
überweisung dauerauftrag kartenzahlung entgelt zinsen gehalt virement prélèvement carte transferencia bonifico
ueberweisung folgelastschrift overschrijving incasso betaalautomaat verzamelbetaling storting diversen ba ov gt ic id gm
vz dv dd so fpi fpo bgc tfr chq sales food groceries dining restaurants housing utilities bills transport travel fuel
shopping clothing entertainment health insurance education gift gifts savings services supplies software marketing
office household leisure taxes expenses transfers payments general other and miete lebensmittel versicherung sonstiges
faster pot presentment giro
""")
"""The values that name a kind of payment or its purpose. They are harmless only if the direction is given elsewhere."""
REFUND_WORDS: Final = _parse_words(
    "refund refunds reversal return chargeback deduction erstattung rückerstattung abzug remboursement reembolso"
)
"""The values that name money that moves against the usual direction."""
PAY_WORDS: Final = _TRANSFER_CHANNEL_WORDS | _parse_words("""
salary wage wages bonus overtime commission expenses allowance pension regular monthly weekly hourly employee contractor
full part time permanent payment transfer direct deposit gehalt lohn salaire überweisung virement for january february
march april may june july august september october november december faster payments
""")
"""The values that name a kind of pay that is made by transfer. Pay in cash or by cheque would be made twice."""


def is_original_title(title: str) -> bool:
    """Return whether a title speaks of a payment before its conversion, as `Orig amount` and `Ursprungswährung` do."""
    return any(word in _ORIGINAL_WORDS or word in _ORIGINAL_COMPOUNDS for word in split_words(title))


def mentions_status(text: str, kind: RowKind) -> bool:
    """Return whether a text has a status of rows that moved no money, as `declined_card` and `not settled` do."""
    words = set(split_words(text))
    is_denied = not words.isdisjoint(("not", "nicht", "non", "niet")) and not words.isdisjoint(SETTLED_WORDS)
    return is_denied or not _UNSETTLED_WORDS.isdisjoint(words - HARMLESS_STATUSES[kind])


def states_status(text: str, kind: RowKind) -> bool:
    """Return whether a clause is only such a status. `On hold - ask Bo` has one, whereas `Test engineer` has none."""
    clauses, statuses = re.split(r"[,;:.!()/|]|\s[-–]\s", text[:200]), _UNSETTLED_WORDS - HARMLESS_STATUSES[kind]
    return any(consists_of(clause, statuses, STATUS_FILLERS) for clause in clauses)

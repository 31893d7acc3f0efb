"""The filters of the page that lists accounts by status and balance."""

from collections.abc import Mapping
from typing import Final, NamedTuple

from apps.console.forms import normalize_amount, parse_choice, parse_number
from operations.common.chart import ChartOfAccounts
from operations.common.values import parse_balance
from postingengine.common.amounts import int128
from postingengine.v1.finding_pb2 import AccountStatus, ListAccountsRequest
from postingengine.v1.types_pb2 import Ledger

_BLOCKED: Final = (AccountStatus.ACCOUNT_STATUS_DEBITS_BLOCKED, AccountStatus.ACCOUNT_STATUS_CREDITS_BLOCKED)
STATUS_CHOICES: Final[Mapping[str, tuple[str, tuple[AccountStatus, ...]]]] = {
    "": ("frozen or blocked", (AccountStatus.ACCOUNT_STATUS_FROZEN, *_BLOCKED)),
    "frozen": ("frozen", (AccountStatus.ACCOUNT_STATUS_FROZEN,)),
    "debits-blocked": ("debits blocked", _BLOCKED[:1]),
    "credits-blocked": ("credits blocked", _BLOCKED[1:]),
    "overdrawn": ("overdrawn", ()),
    "closed": ("closed", (AccountStatus.ACCOUNT_STATUS_CLOSED,)),
    "active": ("active", (AccountStatus.ACCOUNT_STATUS_ACTIVE,)),
    "any": ("any", ()),
}
"""The label and the statuses of each value of the parameter `status`."""


class AccountListQuery(NamedTuple):
    """The parameters of the list, as a visitor's form sends them. An empty text selects the default."""

    status: str = ""
    ledger: str = ""
    code: str = ""
    owner: str = ""
    lowest: str = ""
    """The lowest balance (credits minus debits) in major units, inclusive."""
    highest: str = ""

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> AccountListQuery:
        """Return the query of a URL, without validating it."""
        return cls(*(parameters.get(name, "").strip() for name in cls._fields))

    def build_request(self, ledgers: Mapping[int, Ledger], chart: ChartOfAccounts) -> ListAccountsRequest:
        """Build the search, given the ledgers that the visitor may read. Raises ValueError for an invalid query."""
        if self.status:
            parse_choice(self.status, "status", tuple(filter(None, STATUS_CHOICES)))
        request = ListAccountsRequest(
            ledger=parse_number(self.ledger, "a ledger's number", (1 << 32) - 1) if self.ledger else 0,
            codes=[chart.parse_code(self.code)] if self.code else [],
            owners=[self.owner] if self.owner else [],
            statuses=STATUS_CHOICES[self.status][1],
            overdrawn=self.status == "overdrawn",
        )
        if self.lowest or self.highest:
            if not request.ledger and len(ledgers) == 1:
                (request.ledger,) = ledgers
            if request.ledger not in ledgers:
                raise ValueError("a search by balance needs a ledger, which gives the currency: choose one")
            ledger = ledgers[request.ledger]
            for text, bound in ((self.lowest, request.balance_min), (self.highest, request.balance_max)):
                if text:
                    bound.CopyFrom(int128(parse_balance(normalize_amount(text, ledger.code), ledger.scale)))
        return request

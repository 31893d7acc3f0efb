"""The filters of the page that lists transfers by annotation, flag, caller and owner."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from apps.console.forms import parse_choice, parse_pairs, split_pairs, strip_pair
from apps.console.periods import Period
from engine.core.roles import check_owner
from operations.common.values import id_of_name, parse_id
from postingengine.v1.finding_pb2 import ListTransfersRequest
from postingengine.v1.transfer_pb2 import TransferFlag

_IPV4_ADDRESS: Final = re.compile(r"[0-9]+(\.[0-9]+){3}(:[0-9]+)?")
"""The name of a caller without a certificate or token, as pages show it: without the prefix "ipv4:"."""
_OVERRIDES: Final = (TransferFlag.TRANSFER_FLAG_FORCE, TransferFlag.TRANSFER_FLAG_LIMIT_EXEMPT)
FLAG_CHOICES: Final[Mapping[str, tuple[str, tuple[TransferFlag, ...]]]] = {
    "": ("any or none", ()),
    "override": ("any override", _OVERRIDES),
    "force": ("FORCE", _OVERRIDES[:1]),
    "limit-exempt": ("LIMIT_EXEMPT", _OVERRIDES[1:]),
    "late": ("LATE", (TransferFlag.TRANSFER_FLAG_LATE,)),
}
"""The label and the flags of each value of the parameter `flag`."""


class TransferListQuery(NamedTuple):
    """The parameters of the list, as a visitor's form sends them. An empty text selects the default."""

    annotation: str = ""
    """Pairs of the form `key=value`, joined by `PAIR_SEPARATOR`."""
    pair: str = ""
    """One exact annotation. Links use it, because a value may contain the separator, or end in a space."""
    flag: str = ""
    caller: str = ""
    owner: str = ""
    account: str = ""

    @classmethod
    def from_parameters(cls, parameters: Mapping[str, str]) -> TransferListQuery:
        """Return the query of a URL, without validating it."""
        return cls(*(parameters.get(name, "").strip() for name in cls._fields))._replace(
            pair=parameters.get("pair", "")
        )

    def build_request(self, period: Period) -> ListTransfersRequest:
        """Build the search, which includes refused transfers. Raises ValueError for an invalid query."""
        if self.flag:
            parse_choice(self.flag, "flag", tuple(filter(None, FLAG_CHOICES)))
        if self.owner and (problem := check_owner(self.owner)):
            raise ValueError(problem)
        return ListTransfersRequest(
            annotations=parse_pairs(filter(None, (*map(strip_pair, split_pairs(self.annotation)), self.pair))),
            flags=FLAG_CHOICES[self.flag][1],
            caller=f"ipv4:{self.caller}" if _IPV4_ADDRESS.fullmatch(self.caller) else self.caller,
            account=_parse_account(self.account) if self.account else b"",
            owners=[self.owner] if self.owner else [],
            from_time=period.from_ns,
            to_time=period.to_ns,
            with_refusals=True,
            newest_first=True,
        )


def _parse_account(text: str) -> bytes:
    try:
        return parse_id(text)
    except ValueError:
        return id_of_name(text)

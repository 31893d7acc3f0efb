"""The scalar types of the API, annotated for the OpenAPI document.

The patterns only document the formats. `values` enforces them, because it can give better error messages.
"""

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta

from postingengine.common.spelling import ALL, AMOUNT_PATTERN, UUID_PATTERN

DATE_PATTERN: Final = "[0-9]{4}-[0-9]{2}-[0-9]{2}"


def _string(pattern: str, example: str) -> Meta:
    return Meta(extra_json_schema={"pattern": f"^{pattern}$"}, examples=[example])


Id: TypeAlias = Annotated[str, _string(f"({UUID_PATTERN}|name:.+|key:[^~]+~.+)", "name:dana")]
Uuid: TypeAlias = Annotated[str, _string(UUID_PATTERN, "a6d7c987-4b9c-8022-8912-50fd349ace59")]
Amount: TypeAlias = Annotated[str, _string(AMOUNT_PATTERN, "12.50")]
AmountOrAll: TypeAlias = Annotated[str, _string(f"({AMOUNT_PATTERN}|{ALL})", "12.50")]
SignedAmount: TypeAlias = Annotated[str, _string(f"-?{AMOUNT_PATTERN}", "-12.50")]
AmountSum: TypeAlias = Annotated[str, _string(r"-?[0-9]+(\.[0-9]+)?", "12.50")]
"""A sum over accounts, which can have more digits than any one amount."""
Time: TypeAlias = Annotated[str, Meta(extra_json_schema={"format": "date-time"}, examples=["2026-01-31T12:00:00Z"])]
Date: TypeAlias = Annotated[str, Meta(extra_json_schema={"format": "date"}, examples=["2026-01-30"])]
TimeOrDate: TypeAlias = Annotated[str, Meta(examples=["2026-01-31T12:00:00Z"])]
"""An RFC 3339 time, or a date, which means its start."""
LedgerCode: TypeAlias = Annotated[str, Meta(min_length=1, max_length=32, examples=["EUR"])]
Code: TypeAlias = Annotated[int, Meta(ge=0, le=0xFFFF)]
AccountNumber: TypeAlias = Annotated[str, Meta(min_length=1, max_length=32, examples=["411000"])]
Unsigned32: TypeAlias = Annotated[int, Meta(ge=0, le=0xFFFF_FFFF, extra_json_schema={"format": "int64"})]
Text: TypeAlias = Annotated[str, Meta(max_length=256)]
BlockReason: TypeAlias = Annotated[str, Meta(min_length=1, max_length=256, examples=["Court order 17"])]
Owner: TypeAlias = Annotated[str, Meta(min_length=1, max_length=64, examples=["cards"])]
Reference: TypeAlias = Annotated[str, Meta(max_length=64)]
Metadata: TypeAlias = Annotated[dict[str, str], Meta(max_length=20, examples=[{"order": "17"}])]

KindName: TypeAlias = Literal["post", "reserve", "commit", "release", "reverse", "adjust"]
EventKindName: TypeAlias = Literal[
    KindName, "expire", "create_account", "update_account", "settings", "annotate", "redact"
]
FlagName: TypeAlias = Literal[
    "balancing_debit", "balancing_credit", "remainder", "force", "late", "limit_exempt", "or_prevent", "up_to_available"
]
SideName: TypeAlias = Literal["debit", "credit"]
BasisName: TypeAlias = Literal["booked", "value"]
CalendarName: TypeAlias = Literal["utc", "business"]
StatusName: TypeAlias = Literal["active", "frozen", "closed", "debits_blocked", "credits_blocked"]
RemovableSetting: TypeAlias = Literal[
    "debit_block",
    "credit_block",
    "balance_max",
    "debit_limits.payment_max",
    "debit_limits.day_max",
    "debit_limits.month_max",
    "credit_limits.payment_max",
    "credit_limits.day_max",
    "credit_limits.month_max",
]
BalanceLimit: TypeAlias = Literal["debits", "credits"]

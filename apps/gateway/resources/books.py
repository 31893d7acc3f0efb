"""Operations on the chart of accounts and the period lock."""

from collections.abc import Collection
from typing import Final

from apps.gateway import inputs, outputs
from apps.gateway.operations import Call, build_operation
from apps.gateway.problems import invalid_field, quote_value
from apps.gateway.values import parse_date
from operations.common.chart import ChartOfAccounts
from postingengine import BookSettings, ChartCode

DEFAULT_AUTHOR: Final = "HTTP gateway"


async def get_book_settings(call: Call, _: inputs.Input) -> outputs.BookSettings:
    """Read the chart of accounts and the locked period."""
    return _render_settings(await call.session.client.book_settings())


async def set_chart(call: Call, body: inputs.ChartChange) -> outputs.BookSettings:
    """Replace the chart of accounts.

    No ledger rule reads the chart. The request needs no id, because repeating it changes nothing. If a group is
    unavailable, the status is 503: resend the request to finish the change. The request needs the `operate` role.
    """
    chart = [
        ChartCode(
            entry.code,
            entry.name,
            entry.type or "",
            entry.parent,
            entry.normal or "",
            entry.number or "",
            entry.closing,
        )
        for entry in body.chart
    ]
    return _render_settings(await call.session.client.set_chart(chart, by=body.changed_by or DEFAULT_AUTHOR))


async def lock_period(call: Call, body: inputs.LockChange) -> outputs.BookSettings:
    """Lock a day and all earlier days.

    A transfer that is dated in those days then gets `PERIOD_LOCKED`, even with the flag `late`. A day that has not
    ended gets status 400 with the code `DAY_NOT_NEXT`. After status 503, resend the request to finish the lock. The
    request needs the `operate` role.
    """
    day, author = parse_date(body.date, "date"), body.changed_by or DEFAULT_AUTHOR
    return _render_settings(await call.session.client.lock_period(day, by=author))


async def unlock_period(call: Call, body: inputs.LockChange) -> outputs.BookSettings:
    """Unlock a day and all later days.

    Earlier days stay locked. The request needs the `unlock` role, and the history of the settings records it.
    """
    day, author = parse_date(body.date, "date"), body.changed_by or DEFAULT_AUTHOR
    return _render_settings(await call.session.client.unlock_period(day, by=author))


async def read_chart(call: Call) -> ChartOfAccounts:
    """Return the cluster's chart of accounts. Raises `Fault`."""
    return ChartOfAccounts.from_settings(await call.session.client.book_settings())


async def resolve_numbers(call: Call, numbers: Collection[str]) -> dict[str, int]:
    """Return the code of each account number in the field `code_number`. Raises `ProblemError` or `Fault`."""
    codes = (await read_chart(call)).map_codes() if numbers else {}
    if (unknown := next((number for number in numbers if number not in codes), None)) is not None:
        raise invalid_field("code_number", f"must be an account number in `/v1/books`; got {quote_value(unknown)}")
    return {number: codes[number] for number in numbers}


def _render_settings(settings: BookSettings) -> outputs.BookSettings:
    chart = [
        outputs.ChartCode(
            entry.code,
            entry.name,
            entry.type or None,
            entry.normal,
            entry.parent,
            entry.number or str(entry.code),
            entry.closing,
        )
        for entry in settings.chart
    ]
    return outputs.BookSettings(chart, settings.chart_version, settings.locked_through, list(settings.missing))


OPERATIONS: Final = (
    build_operation("GET", "/v1/books", get_book_settings),
    build_operation("POST", "/v1/books/chart", set_chart, takes_key=False, own_role="operate"),
    build_operation("POST", "/v1/books/lock", lock_period, takes_key=False, own_role="operate"),
    build_operation("POST", "/v1/books/unlock", unlock_period, takes_key=False, own_role="unlock"),
)

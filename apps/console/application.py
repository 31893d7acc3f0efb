"""The console's routes and page handlers, and the server-sent event stream that updates open pages."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any, Final, cast

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.gzip import GZipMiddleware
from starlette.requests import Request
from starlette.responses import (
    HTMLResponse,
    JSONResponse,
    PlainTextResponse,
    RedirectResponse,
    Response,
    StreamingResponse,
)
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles

from apps.console.account_lists import STATUS_CHOICES, AccountListQuery
from apps.console.forms import PAIR_SEPARATOR
from apps.console.live import LiveFeed, PollResult, ServerPool
from apps.console.live_chart import LiveChart
from apps.console.periods import Period, PeriodQuery
from apps.console.queries import (
    SEARCH_RESULTS_MAX,
    AuditReport,
    NothingFound,
    PageQueries,
    SearchQuery,
    build_audit_report,
)
from apps.console.rendering import Renderer
from apps.console.reports import (
    ACCOUNT_BROWSER,
    DISPLAYED_LINES_MAX,
    FINANCIAL_STATEMENTS,
    TRIAL_BALANCE,
    Report,
    ReportPage,
    ReportQuery,
    ReportReader,
)
from apps.console.transfer_lists import FLAG_CHOICES, TransferListQuery
from apps.console.views import ACCOUNT_FRAGMENTS, HEALTH_FRAGMENTS, balance_curve, build_live_context, render_fragments
from apps.console.visitors import UNRESTRICTED_VISITOR, VISITOR_SCOPE_KEY, Visitor
from engine.core.roles import Role
from engine.exit_codes import EngineStopped, ExitCode
from operations.common.cluster_reader import ClusterReader
from operations.common.connection import STALE
from operations.common.financial_report import (
    REPORT_NAMES,
    list_chart_problems,
    list_rows,
    render_financial_csv,
)
from operations.common.totals_report import render_totals_csv
from operations.common.values import NS_PER_S, TIME_NS_MAX, format_timestamp, id_text, parse_id
from operations.files.spreadsheet import render_entries_csv
from postingengine.amounts import unsigned
from postingengine.total_lines import LEVELS_MAX
from postingengine.v1.types_pb2 import Consistency, Ledger

STATIC: Final = Path(__file__).parent / "static"
STREAMS_MAX: Final = 256
AUDIT_AGE_NS_MAX: Final = 3 * NS_PER_S
"""Maximum age of a cached audit that the Books page may show."""
HEALTH_PAGES: Final = (("/", "Health"),)
PAGES: Final = (
    *HEALTH_PAGES,
    ("/load", "Load"),
    ("/open", "Open"),
    ("/books", "Books"),
    ("/trial-balance", "Trial balance"),
    ("/financial-statements", "Financials"),
    ("/accounts", "Accounts"),
    ("/account-list", "By status"),
    ("/transfers", "Transfers"),
    ("/subscriptions", "Subscriptions"),
)
HTTP_STATUS_BY_EXIT_CODE: Final = {
    ExitCode.USAGE: 400,
    ExitCode.REFUSED: 403,
    ExitCode.UNREACHABLE: 503,
    ExitCode.INCOMPLETE: 503,
}
"""The HTTP status of the error page for each exit code."""
ABSOLUTE_LINK: Final = re.compile(r'\b(href|src|action|data-root)="/')

RequestHandler = Callable[[Request], Awaitable[Response]]


class Console:
    """The console's web application, which handles all page and event requests."""

    def __init__(
        self,
        live: LiveFeed,
        reader: Callable[[], ClusterReader],
        servers: ServerPool,
        queries: PageQueries,
        *,
        only_health: bool,
        chart: LiveChart,
    ) -> None:
        """Create the application. `reader` returns a new cluster reader for each audit."""
        self._live, self._reader, self._servers, self._only_health = live, reader, servers, only_health
        self._queries, self._chart, self._reports = queries, chart, ReportReader(chart)
        pages = HEALTH_PAGES if only_health else PAGES
        self._renderer = Renderer(
            only_health=only_health,
            pages=pages,
            found_max=SEARCH_RESULTS_MAX,
            lines_max=DISPLAYED_LINES_MAX,
            chart=chart,
            list_rows=list_rows,
            list_chart_problems=list_chart_problems,
        )
        self._fragment_names = HEALTH_FRAGMENTS if only_health else (*HEALTH_FRAGMENTS, *ACCOUNT_FRAGMENTS)
        self._audit_lock, self._cached_audit = asyncio.Lock(), cast(AuditReport | None, None)
        self._stream_count = 0

    def close(self) -> None:
        """Shut down the console's threads and close its connections."""
        self._queries.close()
        self._servers.close()

    def application(self) -> Starlette:
        """Build the ASGI application."""
        routes: list[Route | Mount] = [
            self._route("/", partial(self._live_page, "health")),
            self._route("/now", self._current_state),
            self._route("/events", self._events),
            Mount("/static", StaticFiles(directory=STATIC)),
        ]
        if not self._only_health:
            routes += [
                *(
                    self._route(f"/{name}", partial(self._live_page, name))
                    for name in ("load", "open", "subscriptions")
                ),
                self._route("/books", self._books_page),
                self._route("/find", self._search_page),
                self._route("/transfers", self._transfer_list_page),
                self._route("/transfer/{id}", self._transfer_page),
                self._route("/account/{id}", self._account_page),
                self._route("/account-list", self._account_list_page),
                self._route("/account/{id}/history", self._account_history_page),
                self._route("/account/{id}/statement.csv", self._statement_download),
            ]
            for page in (TRIAL_BALANCE, FINANCIAL_STATEMENTS, ACCOUNT_BROWSER):
                routes.append(self._route(f"/{page.name}", partial(self._report_page, page)))
                routes.append(self._route(f"/{page.name}.csv", partial(self._report_download, page)))
        not_found = self._with_error_pages(_raise_not_found)

        async def elsewhere(request: Request, _: Exception) -> Response:
            return await not_found(request)

        return Starlette(routes=routes, middleware=[Middleware(GZipMiddleware)], exception_handlers={404: elsewhere})

    def _route(self, path: str, handler: RequestHandler) -> Route:
        return Route(path, self._with_error_pages(handler))

    def _with_error_pages(self, handler: RequestHandler) -> RequestHandler:
        """Wrap a request handler so that it rejects visitors without an access role, and renders its failures as error
        pages.
        """

        async def page(request: Request) -> Response:
            try:
                _visitor(request).require_any_role()
            except EngineStopped as access_error:  # A visitor without a role must learn nothing about the cluster.
                return PlainTextResponse(f"{access_error}\n", HTTP_STATUS_BY_EXIT_CODE[access_error.code])
            try:
                return await handler(request)
            except NothingFound as not_found:
                return await self._render_page(
                    request, "said", heading="Not found", sentence=str(not_found), status=404
                )
            except ValueError as error:
                return await self._render_page(
                    request, "said", heading="Invalid request", sentence=str(error), status=400
                )
            except EngineStopped as stop_error:
                status = HTTP_STATUS_BY_EXIT_CODE.get(stop_error.code, 500)
                heading = "Not allowed" if stop_error.code is ExitCode.REFUSED else "No answer"
                return await self._render_page(
                    request, "said", heading=heading, sentence=str(stop_error), status=status
                )

        return page

    async def _render_page(self, request: Request, name: str, status: int = 200, **context: Any) -> Response:
        result = await self._live.latest_result()
        variables = (
            build_live_context(self._live, result, _visitor(request))
            | {"here": request.url.path, "query": "", "owner_rights": _visitor(request).owner_rights}
            | context
        )
        self._update_ledgers(result)
        return HTMLResponse(make_links_relative(request.url.path, self._renderer.render(name, **variables)), status)

    def _update_ledgers(self, result: PollResult | None) -> None:
        if result is not None:
            self._renderer.ledgers = {ledger.ledger: ledger for ledger in result.snapshot.description.ledgers}

    # Live pages.

    async def _live_page(self, name: str, request: Request) -> Response:
        if name != "health":
            await self._live.detailed_result()
        return await self._render_page(request, name)

    async def _current_state(self, request: Request) -> Response:
        """Return the plot history and the current HTML of the live-updating page sections, for a page that has just
        loaded.
        """
        result = await self._live.latest_result()
        fragments = self._render_fragments(result, _visitor(request))
        return JSONResponse({"parts": fragments, "points": [point._asdict() for point in self._live.history.points]})

    def _render_fragments(self, result: PollResult | None, visitor: Visitor) -> dict[str, str]:
        self._update_ledgers(result)
        return render_fragments(self._renderer, build_live_context(self._live, result, visitor), self._fragment_names)

    async def _events(self, request: Request) -> Response:
        if self._stream_count >= STREAMS_MAX:
            return PlainTextResponse("Too many console pages are open: close some of them.\n", 503)
        return StreamingResponse(self._stream_updates(_visitor(request)), media_type="text/event-stream")

    async def _stream_updates(self, visitor: Visitor) -> AsyncIterator[str]:
        """Yield a server-sent event per poll, with the changed page fragments and the next plot point."""
        self._stream_count += 1
        try:
            previous: dict[str, str] = {}
            async for result in self._live.stream_results():
                visitor.require_any_role()  # End the stream if the visitor has lost all roles.
                fragments = self._render_fragments(result, visitor)
                changed_fragments = {name: markup for name, markup in fragments.items() if previous.get(name) != markup}
                previous = fragments
                yield f"data: {json.dumps({'parts': changed_fragments, 'point': result.point._asdict()})}\n\n"
        finally:
            self._stream_count -= 1

    # Pages that are read on request.

    async def _books_page(self, request: Request) -> Response:
        ledgers = _visitor(request).ledgers(Role.AUDIT)
        report: AuditReport | None = None
        if ledgers is None or ledgers:
            async with self._audit_lock:  # Audits load every group, so concurrent visitors share one.
                if self._cached_audit is None or abs(time.time_ns() - self._cached_audit.at_ns) > AUDIT_AGE_NS_MAX:
                    self._cached_audit = await asyncio.to_thread(build_audit_report, self._reader())
                report = self._cached_audit
        return await self._render_page(
            request, "books", books=report if ledgers is None or not report else report.restrict_to_ledgers(ledgers)
        )

    async def _report_page(self, page: ReportPage, request: Request) -> Response:
        """Show a report. A failure appears below the form, so that the visitor can change the query."""
        query = ReportQuery.from_parameters(page, request.query_params)
        report, problem, status = None, "", 200
        try:
            report = await self._read_report(page, query, request)
        except ValueError as error:
            problem, status = str(error), 400
        except EngineStopped as error:
            problem, status = str(error), HTTP_STATUS_BY_EXIT_CODE.get(error.code, 500)
        allowed = _visitor(request).ledgers(Role.READ, Role.AUDIT)
        ledgers = self._renderer.ledgers.values()
        choices = [(ledger.ledger, ledger.code) for ledger in ledgers if allowed is None or ledger.ledger in allowed]
        return await self._render_page(
            request, page.name, status, page=page, filters=query, report=report, problem=problem, ledger_choices=choices
        )

    async def _report_download(self, page: ReportPage, request: Request) -> Response:
        query = ReportQuery.from_parameters(page, request.query_params)
        report = await self._read_report(page, query, request)
        if report.has_more_lines:  # The sum of a column would be wrong.
            raise ValueError(
                f"the report by level has more than {LEVELS_MAX:,} lines, which is too many for a CSV file: select "
                "fewer accounts"
            )
        coverage = report.period.from_ns, report.at_ns, report.basis
        if page is FINANCIAL_STATEMENTS:
            render = partial(render_financial_csv, REPORT_NAMES, report.ledgers, report.statements, *coverage)
        else:
            render = partial(render_totals_csv, report.ledgers, report.grouping, *coverage, query.calendar)
        text = await asyncio.to_thread(render)
        is_complete = report.at_ns + 1 == report.period.to_ns
        last_day = date.fromisoformat(query.dates.end) if is_complete else format_timestamp(report.at_ns)[:10]
        name = f'attachment; filename="{page.name}-{last_day}.csv"'
        # The byte-order mark makes spreadsheets read the names as UTF-8.
        return Response(text.encode("utf-8-sig"), headers={"Content-Disposition": name}, media_type="text/csv")

    async def _read_report(self, page: ReportPage, query: ReportQuery, request: Request) -> Report:
        result = await self._live.latest_result()
        self._update_ledgers(result)
        return await self._reports.read(
            page, query, _visitor(request), self._servers.router(result and result.snapshot)
        )

    async def _search_page(self, request: Request) -> Response:
        # Links use `pair`, because a value may contain the separator of the search box, or end in a space.
        pairs = request.query_params.getlist("pair")
        query = PAIR_SEPARATOR.join(pairs) or request.query_params.get("q", "").strip()
        search = SearchQuery.from_pairs(pairs) if pairs else SearchQuery.parse(query)
        result = await self._live.latest_result()
        server = self._servers.router(result and result.snapshot)
        await self._chart.refresh(server)
        run_search, at_ns = partial(self._queries.search, _visitor(request), server), time.time_ns()
        results = await asyncio.to_thread(run_search, search, _choose_consistency(result))
        if results.single_result_path:
            return RedirectResponse(results.single_result_path.removeprefix("/"), 303)
        return await self._render_page(request, "find", query=query, found=results, at_ns=at_ns)

    async def _transfer_page(self, request: Request) -> Response:
        requested_id, server, consistency = await self._resolve_request(request)
        at_ns = time.time_ns()
        details = await asyncio.to_thread(
            self._queries.read_transfer, _visitor(request), server, requested_id, consistency
        )
        ledger, query = details.life.transfer.transfer.ledger, id_text(requested_id)
        return await self._render_page(
            request, "transfer", wanted=requested_id, found=details, ledger=ledger, at_ns=at_ns, query=query
        )

    async def _account_page(self, request: Request) -> Response:
        requested_id, server, consistency = await self._resolve_request(request)
        await self._chart.refresh(server)
        filters, until_ns = PeriodQuery.from_parameters(request.query_params), _parse_until(request)
        period, at_ns = await asyncio.to_thread(filters.resolve, server), time.time_ns()
        details = await asyncio.to_thread(
            self._queries.read_account, _visitor(request), server, requested_id, period.end_at(until_ns), consistency
        )
        curve, query = balance_curve(details, self._renderer.ledgers, self._chart.current), id_text(requested_id)
        context: dict[str, Any] = {"found": details, "until_ns": until_ns, "curve": curve, "at_ns": at_ns}
        return await self._render_page(
            request, "account", wanted=requested_id, query=query, filters=filters, period=period, **context
        )

    async def _account_list_page(self, request: Request) -> Response:
        """List accounts by status and balance. A failure appears below the form, as on a report's page."""
        query, visitor = AccountListQuery.from_parameters(request.query_params), _visitor(request)
        result, at_ns = await self._live.latest_result(), time.time_ns()
        self._update_ledgers(result)
        server, allowed = self._servers.router(result and result.snapshot), visitor.ledgers(Role.READ)
        await self._chart.refresh(server)
        allowed = allowed if visitor.owner_rights is None else None  # Any role reveals the list of ledgers.
        ledgers = {
            number: ledger for number, ledger in self._renderer.ledgers.items() if allowed is None or number in allowed
        }
        found, problem, status = None, "", 200
        try:
            search, consistency = query.build_request(ledgers, self._chart.current), _choose_consistency(result)
            found = await asyncio.to_thread(self._queries.list_accounts, visitor, server, search, consistency)
        except ValueError as error:
            problem, status = str(error), 400
        except EngineStopped as error:
            problem, status = str(error), HTTP_STATUS_BY_EXIT_CODE.get(error.code, 500)
        context: dict[str, Any] = {
            "status_choices": [(value, label) for value, (label, _) in STATUS_CHOICES.items()],
            "ledger_choices": [(number, ledger.code) for number, ledger in ledgers.items()],
        }
        return await self._render_page(
            request, "account-list", status, filters=query, found=found, problem=problem, at_ns=at_ns, **context
        )

    async def _transfer_list_page(self, request: Request) -> Response:
        """List transfers by annotation, flag and caller. A failure appears below the form, as on a report's page."""
        query, visitor = TransferListQuery.from_parameters(request.query_params), _visitor(request)
        result, at_ns = await self._live.latest_result(), time.time_ns()
        server = self._servers.router(result and result.snapshot)
        found, period, problem, status = None, Period(), "", 200
        try:
            if not query.is_empty:
                period = await asyncio.to_thread(PeriodQuery(query.start, query.end, query.calendar).resolve, server)
                search, consistency = query.build_request(period), _choose_consistency(result)
                found = await asyncio.to_thread(self._queries.list_transfers, visitor, server, search, consistency)
        except ValueError as error:
            problem, status = str(error), 400
        except EngineStopped as error:
            problem, status = str(error), HTTP_STATUS_BY_EXIT_CODE.get(error.code, 500)
        context: dict[str, Any] = {
            "flag_choices": [(value, label) for value, (label, _) in FLAG_CHOICES.items()],
            "period": period,
        }
        return await self._render_page(
            request, "transfers", status, filters=query, found=found, problem=problem, at_ns=at_ns, **context
        )

    async def _account_history_page(self, request: Request) -> Response:
        requested_id, server, consistency = await self._resolve_request(request)
        tokens, at_ns = {name: request.query_params.get(name, "") for name in ("changes", "declined")}, time.time_ns()
        history = await asyncio.to_thread(
            self._queries.read_account_history, _visitor(request), server, requested_id, tokens, consistency
        )
        return await self._render_page(
            request, "account-history", found=history, tokens=tokens, at_ns=at_ns, query=id_text(requested_id)
        )

    async def _statement_download(self, request: Request) -> Response:
        """Return all entries of a period as CSV, or the latest entries if the request has no dates."""
        requested_id, server, consistency = await self._resolve_request(request)
        period = await asyncio.to_thread(PeriodQuery.from_parameters(request.query_params).resolve, server)
        arguments = (_visitor(request), server, requested_id, period.end_at(_parse_until(request)), consistency)
        details = await asyncio.to_thread(self._queries.read_account, *arguments)
        entries = details.lines if details.are_lines_told else None
        if period.calendar and details.earlier_ns:
            entries = await asyncio.to_thread(self._queries.read_statement, *arguments)
        # An empty file would wrongly imply that there are no entries.
        if not details.answer or entries is None:
            raise EngineStopped(ExitCode.INCOMPLETE, "the group of this account did not answer in time: try again")
        ledger_number = details.answer.state.account.ledger
        ledger = self._renderer.ledgers.get(ledger_number, Ledger(ledger=ledger_number, code=str(ledger_number)))
        entries = [entry for entry in entries if unsigned(entry.amount)]
        # A file without dates keeps the columns of earlier releases.
        text = await asyncio.to_thread(render_entries_csv, entries, ledger, names_refunds=bool(period.calendar))
        suffix = f"-{period.calendar}-days" if period.calendar else ""
        name = f'attachment; filename="statement-{id_text(requested_id)}{suffix}.csv"'
        return Response(text, headers={"Content-Disposition": name}, media_type="text/csv")

    async def _resolve_request(self, request: Request) -> tuple[bytes, Any, Consistency | None]:
        """Return the id from the request's path, the server to query and the read consistency to use."""
        result = await self._live.latest_result()
        self._update_ledgers(result)
        server = self._servers.router(result and result.snapshot)
        return parse_id(request.path_params["id"]), server, _choose_consistency(result)


def _choose_consistency(result: PollResult | None) -> Consistency | None:
    """Return the read consistency for a page: stale reads while any group is unavailable, and otherwise the default.

    Stale reads also apply to the available groups, because they would wait for their in-flight transfers with the
    unavailable group.
    """
    is_healthy = result is not None and not any(group.fault for group in result.snapshot.groups)
    return None if is_healthy else STALE


def _parse_until(request: Request) -> int:
    """Return the time before which a statement's page ends, or 0 for its newest page."""
    text = request.query_params.get("until", "0")
    if not text.isdecimal() or int(text) > TIME_NS_MAX:
        raise ValueError(f"{text!r} is not a time in nanoseconds since 1970")
    return int(text)


async def _raise_not_found(request: Request) -> Response:
    raise NothingFound(f"there is no page {request.url.path}")


def _visitor(request: Request) -> Visitor:
    visitor: Visitor = request.scope.get(VISITOR_SCOPE_KEY, UNRESTRICTED_VISITOR)
    return visitor


def make_links_relative(path: str, markup: str) -> str:
    """Rewrite a page's absolute links as relative links, because a proxy may serve the console under a path prefix.

    `static/console.js` does the same for live updates.
    """
    root = "../" * (path.count("/") - 1) or "./"
    return ABSOLUTE_LINK.sub(rf'\1="{root}', markup)

"""The console's routes and page handlers, and the server-sent event stream that updates open pages."""

import asyncio
import json
import re
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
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
from apps.console.accounts import read_account, read_account_history, render_statement_csv
from apps.console.books import AuditReport, build_audit_report
from apps.console.forms import PAIR_SEPARATOR, parse_pairs
from apps.console.gaps import TOO_SLOW, Gaps, describe_outage, describe_unavailable
from apps.console.live import HOT_ACCOUNTS, LiveFeed, ServerPool, list_open_parties
from apps.console.live_chart import LiveChart
from apps.console.paging import Pager
from apps.console.payment_lists import PaymentLister
from apps.console.payments import read_transfer
from apps.console.periods import NO_TIME, Period, PeriodQuery
from apps.console.proposals import build_proposals_context
from apps.console.reading import UNAVAILABLE_CODES, NothingFound, PageReader, select_readable
from apps.console.rendering import Renderer
from apps.console.reports import (
    ACCOUNT_BROWSER,
    FINANCIAL_STATEMENTS,
    TRIAL_BALANCE,
    Report,
    ReportPage,
    ReportQuery,
    ReportReader,
)
from apps.console.search import SearchQuery, search
from apps.console.transfer_lists import FLAG_CHOICES, TransferListQuery
from apps.console.views import (
    HEALTH_FRAGMENTS,
    OPEN_LISTS,
    balance_curve,
    build_fragment_contexts,
    build_live_context,
    build_load_context,
    build_open_context,
    build_subscriptions_context,
)
from apps.console.visitors import UNRESTRICTED_VISITOR, VISITOR_SCOPE_KEY, Visitor
from engine.core.roles import Role
from engine.exit_codes import EngineStopped, ExitCode
from operations.cluster_watch.watch import ClusterPoller
from operations.common.connection import Server
from operations.common.financial_report import (
    REPORT_NAMES,
    list_chart_problems,
    list_rows,
    render_financial_csv,
)
from operations.common.totals_report import render_totals_csv
from operations.common.values import NS_PER_S, format_timestamp, id_text, parse_id
from postingengine.common.totals import LEVELS_MAX
from postingengine.v1.admin_service_pb2 import DescribeClusterRequest

STATIC: Final = Path(__file__).parent / "static"
STREAMS_MAX: Final = 256
PAGE_TIMEOUT_S: Final = 4.2
"""Time after which a page is given up, unless all groups and its router respond. A large report takes longer."""
OUTAGE_CHECK_INTERVAL_S: Final = 0.1
AUDIT_AGE_NS_MAX: Final = 3 * NS_PER_S
"""Maximum age of a cached audit that the Books page may show."""
HEALTH_PAGES: Final = (("/", "Health"),)
PAGES: Final = (
    *HEALTH_PAGES,
    ("/load", "Load"),
    ("/open", "Open"),
    ("/proposals", "Proposals"),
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
HEADINGS_BY_STATUS: Final = {400: "Invalid request", 403: "Not allowed", 404: "Not found"}
TRY_AGAIN: Final = "try again after the cluster responds"
ABSOLUTE_LINK: Final = re.compile(r'\b(href|src|action|data-root)="/')


@dataclass(slots=True)
class Visit:
    """One request for a page, with everything that went wrong while the page was read."""

    request: Request
    visitor: Visitor
    pager: Pager
    start_s: float
    """The event loop time of the request."""
    gaps: Gaps = field(default_factory=Gaps)
    router_address: str = ""
    status: int = 200
    problem: str = ""
    """The reason that the page has no content, or ""."""

    @contextmanager
    def catch_problem(self) -> Iterator[None]:
        """Record a failure as the page's problem, so that a page can still show its form."""
        try:
            yield
        except NothingFound as error:
            self.problem, self.status = str(error), 404
        except ValueError as error:
            self.problem, self.status = str(error), 400
        except EngineStopped as error:
            self.problem, self.status = str(error), HTTP_STATUS_BY_EXIT_CODE.get(error.code, 500)
            if error.code in UNAVAILABLE_CODES and not self.gaps:
                self.gaps.add("this page", self.problem)
                self.problem = TRY_AGAIN


PageHandler = Callable[[Visit], Coroutine[None, None, Response]]


class Console:
    """The console's web application, which handles all page and event requests."""

    def __init__(
        self, live: LiveFeed, poller: ClusterPoller, servers: ServerPool, *, only_health: bool, chart: LiveChart
    ) -> None:
        self._live, self._poller, self._servers, self._only_health = live, poller, servers, only_health
        self._chart, self._reports = chart, ReportReader(chart)
        self._renderer = Renderer(
            only_health=only_health,
            pages=HEALTH_PAGES if only_health else PAGES,
            hot_accounts_max=HOT_ACCOUNTS,
            chart=chart,
            list_rows=list_rows,
            list_chart_problems=list_chart_problems,
        )
        self._audit_lock, self._cached_audit = asyncio.Lock(), cast(AuditReport | None, None)
        self._stream_count = 0

    def application(self) -> Starlette:
        """Build the ASGI application."""
        handlers: dict[str, PageHandler] = {
            "/": self._health_page,
            "/now": self._current_state,
            "/events": self._events,
        }
        if not self._only_health:
            handlers |= {
                "/load": self._load_page,
                "/open": self._open_page,
                "/proposals": self._proposals_page,
                "/subscriptions": self._subscriptions_page,
                "/books": self._books_page,
                "/find": self._search_page,
                "/transfers": self._transfer_list_page,
                "/transfer/{id}": self._transfer_page,
                "/account/{id}": self._account_page,
                "/account-list": self._account_list_page,
                "/account/{id}/history": self._account_history_page,
                "/account/{id}/statement.csv": self._statement_download,
            }
            for page in (TRIAL_BALANCE, FINANCIAL_STATEMENTS, ACCOUNT_BROWSER):
                handlers[f"/{page.name}"] = partial(self._report_page, page)
                handlers[f"/{page.name}.csv"] = partial(self._report_download, page)
        routes = [Route(path, partial(self._serve, handler)) for path, handler in handlers.items()]

        async def elsewhere(request: Request, _: Exception) -> Response:
            return await self._serve(_raise_not_found, request)

        return Starlette(
            routes=[*routes, Mount("/static", StaticFiles(directory=STATIC))],
            middleware=[Middleware(GZipMiddleware)],
            exception_handlers={404: elsewhere},
        )

    async def _serve(self, handler: PageHandler, request: Request) -> Response:
        """Serve a page to a visitor who has any role, and render a failure as an error page."""
        visitor: Visitor = request.scope.get(VISITOR_SCOPE_KEY, UNRESTRICTED_VISITOR)
        try:
            visitor.require_any_role()
        except EngineStopped as error:  # A visitor without a role must learn nothing about the cluster.
            return PlainTextResponse(f"{error}\n", HTTP_STATUS_BY_EXIT_CODE[error.code])
        pager = Pager(request.url.path, request.query_params.multi_items())
        visit = Visit(request, visitor, pager, asyncio.get_running_loop().time())
        await self._live.latest_result()
        self._update_ledgers()
        with visit.catch_problem():
            return await self._finish_in_time(handler, visit)
        return self._render_page(visit, "said", heading=HEADINGS_BY_STATUS.get(visit.status, "Could not be read"))

    async def _finish_in_time(self, handler: PageHandler, visit: Visit) -> Response:
        """Run a handler, and cancel it after `PAGE_TIMEOUT_S` as soon as the poll sees an outage."""
        task = asyncio.create_task(handler(visit))
        try:
            await asyncio.wait([task], timeout=visit.start_s + PAGE_TIMEOUT_S - asyncio.get_running_loop().time())
            while not task.done():
                snapshot = self._live.snapshot
                routers = (router for router in snapshot.routers if router.fault) if snapshot else ()
                router_fault = next((router.fault for router in routers if router.address == visit.router_address), "")
                if outage := describe_outage(snapshot) or router_fault:
                    visit.gaps.add("this page", outage)
                    raise EngineStopped(ExitCode.INCOMPLETE, TRY_AGAIN)
                await asyncio.wait([task], timeout=OUTAGE_CHECK_INTERVAL_S)
            return task.result()
        finally:
            task.cancel()

    def _render_page(self, visit: Visit, name: str, **context: Any) -> Response:
        path = visit.request.url.path
        variables = build_live_context(self._live, visit.visitor, only_health=self._only_health) | {
            "here": path,
            "query": "",
            "owner_rights": visit.visitor.owner_rights,
            "gaps": visit.gaps,
            "pager": visit.pager,
            "problem": visit.problem,
            "at_ns": time.time_ns() - int((asyncio.get_running_loop().time() - visit.start_s) * NS_PER_S),
        }
        return HTMLResponse(make_links_relative(path, self._renderer.render(name, **variables | context)), visit.status)

    def _update_ledgers(self) -> None:
        if (snapshot := self._live.snapshot) is not None:
            self._renderer.ledgers = {ledger.ledger: ledger for ledger in snapshot.description.ledgers}
            self._renderer.cluster_id = snapshot.description.cluster_id

    def _choose_router(self, visit: Visit) -> Server:
        server = self._servers.router(self._live.snapshot)
        visit.router_address = server.address
        return server

    def _open_reader(self, visit: Visit) -> PageReader:
        """Return the reader for a page. Raises `EngineStopped` if no router is serving."""
        server, outage = self._choose_router(visit), describe_outage(self._live.snapshot)
        return PageReader(server, visit.visitor, visit.pager, visit.gaps, outage, visit.start_s)

    async def _open_reader_with_chart(self, visit: Visit) -> PageReader:
        reader = self._open_reader(visit)
        await self._chart.refresh(reader.server, visit.gaps)
        return reader

    # Live pages. All tabs share one stream of updates, so only the first page of a list is updated.

    async def _health_page(self, visit: Visit) -> Response:
        return self._render_page(visit, "health", is_live=visit.pager.is_first("events"))

    async def _load_page(self, visit: Visit) -> Response:
        await self._live.wait_for_details(visit.start_s)
        context = build_load_context(self._live, visit.visitor, visit.pager)
        return self._render_page(visit, "load", is_live=visit.pager.is_first("outcomes", "hot"), **context)

    async def _open_page(self, visit: Visit) -> Response:
        ledgers, items, context = visit.visitor.ledgers(Role.AUDIT, Role.OPERATE), None, dict[str, Any]()
        if is_live := ledgers is None and visit.pager.is_first(*OPEN_LISTS):
            await self._live.wait_for_details(visit.start_s)
            items = self._live.snapshot.opened if self._live.snapshot else None
        elif (ledgers is None or ledgers) and (snapshot := self._live.snapshot):
            limit = max(map(visit.pager.count_needed, OPEN_LISTS))
            with suppress(EngineStopped):
                items = await asyncio.to_thread(self._poller.read_open_items, limit, ledgers or ())
                accounts = await self._servers.read_accounts(snapshot, set(list_open_parties(items)))
                context["named"] = select_readable(visit.visitor, accounts)
        context |= build_open_context(self._live.snapshot, items, visit.visitor, visit.pager)
        return self._render_page(visit, "open", is_live=is_live, **context)

    async def _subscriptions_page(self, visit: Visit) -> Response:
        snapshot, is_live = self._live.snapshot, visit.pager.is_first("list")
        description = snapshot.description if snapshot else None
        if description and any(group.omits_subscriptions for group in description.groups):
            request, is_live = DescribeClusterRequest(private_suffix="", return_partial_success=True), False
            with suppress(EngineStopped):  # Only a router adds the private subscriptions.
                server = self._choose_router(visit)
                description = await asyncio.to_thread(server.call, server.admin.DescribeCluster, request)
        context = build_subscriptions_context(snapshot, description, visit.visitor, visit.pager)
        return self._render_page(visit, "subscriptions", is_live=is_live, **context)

    async def _current_state(self, visit: Visit) -> Response:
        """Return the plot history and the current HTML of the live sections, for a page that has just loaded."""
        fragments = self._render_fragments(visit.visitor)
        return JSONResponse({"parts": fragments, "points": [point._asdict() for point in self._live.history.points]})

    def _render_fragments(self, visitor: Visitor) -> dict[str, str]:
        self._update_ledgers()
        shared = build_live_context(self._live, visitor, only_health=self._only_health) | {"pager": Pager("/")}
        contexts: dict[str, dict[str, Any]] = {name: {} for name in HEALTH_FRAGMENTS}
        contexts |= {} if self._only_health else build_fragment_contexts(self._live, visitor)
        return {name: self._renderer.render(f"live/{name}", **shared | context) for name, context in contexts.items()}

    async def _events(self, visit: Visit) -> Response:
        if self._stream_count >= STREAMS_MAX:
            return PlainTextResponse("Too many console pages are open: close some of them.\n", 503)
        return StreamingResponse(self._stream_updates(visit.visitor), media_type="text/event-stream")

    async def _stream_updates(self, visitor: Visitor) -> AsyncIterator[str]:
        """Yield a server-sent event per poll, with the changed page fragments and the next plot point."""
        self._stream_count += 1
        try:
            previous: dict[str, str] = {}
            async for result in self._live.stream_results():
                visitor.require_any_role()  # End the stream if the visitor has lost all roles.
                fragments = self._render_fragments(visitor)
                changed_fragments = {name: markup for name, markup in fragments.items() if previous.get(name) != markup}
                previous = fragments
                yield f"data: {json.dumps({'parts': changed_fragments, 'point': result.point._asdict()})}\n\n"
        finally:
            self._stream_count -= 1

    # Pages that are read on request.

    async def _books_page(self, visit: Visit) -> Response:
        if (ledgers := visit.visitor.ledgers(Role.AUDIT)) == frozenset():
            visit.gaps.add("the books", "you do not have the audit role")
            return self._render_page(visit, "books", books=None)
        async with self._audit_lock:  # Audits load every group, so concurrent visitors share one.
            outage, report = describe_outage(self._live.snapshot), self._cached_audit
            is_recent = report is not None and abs(time.time_ns() - report.at_ns) <= AUDIT_AGE_NS_MAX
            if report is None or not is_recent or (outage and not report.missing):
                report = self._cached_audit = await asyncio.to_thread(build_audit_report, self._poller.reader())
        if report.missing or not report.audits:
            visit.gaps.add("the books there", outage or describe_unavailable(report.missing) or TOO_SLOW)
        return self._render_page(
            visit, "books", books=report if ledgers is None else report.restrict_to_ledgers(ledgers)
        )

    async def _report_page(self, page: ReportPage, visit: Visit) -> Response:
        query, report = ReportQuery.from_parameters(page, visit.request.query_params), None
        with visit.catch_problem():
            report = await self._read_report(page, query, visit)
        allowed, ledgers = visit.visitor.ledgers(Role.READ, Role.AUDIT), self._renderer.ledgers.values()
        choices = [(ledger.ledger, ledger.code) for ledger in ledgers if allowed is None or ledger.ledger in allowed]
        return self._render_page(visit, page.name, page=page, filters=query, report=report, ledger_choices=choices)

    async def _report_download(self, page: ReportPage, visit: Visit) -> Response:
        query = ReportQuery.from_parameters(page, visit.request.query_params)
        report = await self._read_report(page, query, visit)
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
        last_day = query.dates.days[1] if report.has_period_ended else format_timestamp(report.at_ns)[:10]
        return _build_download(f"{page.name}-{last_day}", await asyncio.to_thread(render))

    async def _read_report(self, page: ReportPage, query: ReportQuery, visit: Visit) -> Report:
        if outage := describe_outage(self._live.snapshot):  # Totals need all groups, so waiting would only take a turn.
            raise EngineStopped(ExitCode.INCOMPLETE, outage)
        return await self._reports.read(page, query, visit.visitor, self._choose_router(visit), visit.gaps)

    async def _search_page(self, visit: Visit) -> Response:
        # Links use `pair`, which has only one meaning.
        pairs = visit.request.query_params.getlist("pair")
        typed = PAIR_SEPARATOR.join(pairs) or visit.request.query_params.get("q", "")
        query = SearchQuery(pairs=[parse_pairs(pairs)]) if pairs else SearchQuery.parse(typed)
        reader = await self._open_reader_with_chart(visit)
        results = await search(reader, lister := PaymentLister(reader, self._renderer.ledgers), query)
        if results.single_result_path:
            return RedirectResponse(results.single_result_path.removeprefix("/"), 303)
        is_limited = visit.visitor.ledgers(Role.READ) is not None
        return self._render_page(visit, "find", query=typed, found=results, is_limited=is_limited, lister=lister)

    async def _transfer_page(self, visit: Visit) -> Response:
        id = parse_id(visit.request.path_params["id"])
        details = await read_transfer(self._open_reader(visit), id, self._renderer.ledgers)
        return self._render_page(visit, "transfer", wanted=id, found=details, query=id_text(id))

    async def _account_page(self, visit: Visit) -> Response:
        id, dates = parse_id(visit.request.path_params["id"]), PeriodQuery.from_parameters(visit.request.query_params)
        try:
            reader, period = await self._open_reader_for_period(visit, dates)
        except ValueError as error:  # The page keeps the account and the form, so that the visitor can correct it.
            visit.problem, visit.status = str(error), 400
            reader, period = await self._open_reader_with_chart(visit), NO_TIME
        details = await read_account(reader, id, period)
        curve = balance_curve(details, self._renderer.ledgers, self._chart.current)
        return self._render_page(
            visit, "account", wanted=id, query=id_text(id), found=details, curve=curve, dates=dates, period=period
        )

    async def _statement_download(self, visit: Visit) -> Response:
        id, dates = parse_id(visit.request.path_params["id"]), PeriodQuery.from_parameters(visit.request.query_params)
        reader, period = await self._open_reader_for_period(visit, dates)
        text = await render_statement_csv(reader, id, period, self._renderer.ledgers, self._chart.current)
        first, last = dates.days
        parts = (first and f"from-{first}", last and f"to-{last}", period.calendar and f"{period.calendar}-days")
        return _build_download("-".join(("statement", id_text(id), *(str(part) for part in parts if part))), text)

    async def _open_reader_for_period(self, visit: Visit, dates: PeriodQuery) -> tuple[PageReader, Period]:
        reader = self._open_reader(visit)
        period, _ = await asyncio.gather(
            asyncio.to_thread(dates.resolve, reader.server), self._chart.refresh(reader.server, visit.gaps)
        )
        return reader, period

    async def _account_history_page(self, visit: Visit) -> Response:
        id = parse_id(visit.request.path_params["id"])
        reader = self._open_reader(visit)
        history = await read_account_history(reader, lister := PaymentLister(reader, self._renderer.ledgers), id)
        return self._render_page(visit, "account-history", found=history, lister=lister, query=id_text(id))

    async def _account_list_page(self, visit: Visit) -> Response:
        query, visitor, found = AccountListQuery.from_parameters(visit.request.query_params), visit.visitor, None
        allowed = visitor.ledgers(Role.READ) if visitor.owner_rights is None else None  # Any role lists the ledgers.
        ledgers = {
            number: ledger for number, ledger in self._renderer.ledgers.items() if allowed is None or number in allowed
        }
        with visit.catch_problem():
            reader = await self._open_reader_with_chart(visit)
            found = await reader.list_accounts(
                "after", "the accounts", query.build_request(ledgers, self._chart.current)
            )
        context: dict[str, Any] = {
            "status_choices": [(value, label) for value, (label, _) in STATUS_CHOICES.items()],
            "ledger_choices": [(number, ledger.code) for number, ledger in ledgers.items()],
        }
        return self._render_page(visit, "account-list", filters=query, found=found, **context)

    async def _proposals_page(self, visit: Visit) -> Response:
        context = await build_proposals_context(self._open_reader(visit), self._renderer.ledgers)
        return self._render_page(visit, "proposals", **context)

    async def _transfer_list_page(self, visit: Visit) -> Response:
        parameters = visit.request.query_params
        query, dates = TransferListQuery.from_parameters(parameters), PeriodQuery.from_parameters(parameters)
        context: dict[str, Any] = {"flag_choices": [(value, label) for value, (label, _) in FLAG_CHOICES.items()]}
        found = None
        if any(query) or any(dates._replace(calendar="")):
            with visit.catch_problem():
                reader, context["period"] = await self._open_reader_for_period(visit, dates)
                lister = context["lister"] = PaymentLister(reader, self._renderer.ledgers)
                found = await lister.list_transfers("after", "the transfers", query.build_request(context["period"]))
                context["parties"] = await reader.read_names(lister.list_accounts(found.items))
        return self._render_page(visit, "transfers", filters=query, dates=dates, found=found, **context)


def _build_download(name: str, text: str) -> Response:
    """Return a CSV file. Its byte-order mark makes spreadsheets read the names as UTF-8."""
    headers = {"Content-Disposition": f'attachment; filename="{name}.csv"'}
    return Response(text.encode("utf-8-sig"), headers=headers, media_type="text/csv")


async def _raise_not_found(visit: Visit) -> Response:
    raise NothingFound(f"there is no page {visit.request.url.path}")


def make_links_relative(path: str, markup: str) -> str:
    """Rewrite a page's absolute links as relative links, because a proxy may serve the console under a path prefix.

    `static/console.js` does the same for live updates.
    """
    root = "../" * (path.count("/") - 1) or "./"
    return ABSOLUTE_LINK.sub(rf'\1="{root}', markup)

"""The console's routes and page handlers, and the server-sent event stream that updates open pages."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable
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

from apps.common.cluster_reader import ClusterReader
from apps.common.connection import STALE
from apps.common.values import NS_PER_S, TIME_NS_MAX, id_text, parse_id
from apps.console.live import Live, Moment, Servers
from apps.console.queries import FOUND_MAX, Account, Books, NothingFound, Reading, Wanted, books_of
from apps.console.rendering import Renderer
from apps.console.views import OF_ACCOUNTS, OF_HEALTH, balance_curve, context_of, parts
from apps.console.visitors import ANYBODY, VISITOR, Visitor
from apps.statements.spreadsheet import statement_csv
from engine.core.roles import Role
from engine.exit_codes import EngineStopped, ExitCode
from postingengine.v1.types_pb2 import Consistency, Ledger

STATIC: Final = Path(__file__).parent / "static"
STREAMS_MAX: Final = 256
AUDITED_NS: Final = 3 * NS_PER_S
"""Maximum age of a cached audit that the Books page may show."""
HEALTH: Final = (("/", "Health"),)
PAGES: Final = (*HEALTH, ("/load", "Load"), ("/open", "Open"), ("/books", "Books"), ("/subscriptions", "Subscriptions"))
STATUS: Final = {ExitCode.REFUSED: 403, ExitCode.UNREACHABLE: 503, ExitCode.INCOMPLETE: 503}
"""The HTTP status of the error page for each exit code."""

Answer = Callable[[Request], Awaitable[Response]]


class Console:
    """The console's web application, which handles all page and event requests."""

    def __init__(
        self, live: Live, reader: Callable[[], ClusterReader], servers: Servers, reading: Reading, *, only_health: bool
    ) -> None:
        """Create the application. `reader` returns a new cluster reader for each audit."""
        self._live, self._reader, self._servers, self._only_health = live, reader, servers, only_health
        self._reading = reading
        pages = HEALTH if only_health else PAGES
        self._renderer = Renderer(only_health=only_health, pages=pages, found_max=FOUND_MAX)
        self._parts = OF_HEALTH if only_health else (*OF_HEALTH, *OF_ACCOUNTS)
        self._auditing, self._audited = asyncio.Lock(), cast(Books | None, None)
        self._streams = 0

    def close(self) -> None:
        """Shut down the console's threads and close its connections."""
        self._reading.close()
        self._servers.close()

    def application(self) -> Starlette:
        """Build the ASGI application."""
        routes: list[Route | Mount] = [
            self._route("/", partial(self._shown, "health")),
            self._route("/now", self._now),
            self._route("/events", self._events),
            Mount("/static", StaticFiles(directory=STATIC)),
        ]
        if not self._only_health:
            routes += [
                *(self._route(f"/{name}", partial(self._shown, name)) for name in ("load", "open", "subscriptions")),
                self._route("/books", self._books),
                self._route("/find", self._find),
                self._route("/transfer/{id}", self._transfer),
                self._route("/account/{id}", self._account),
                self._route("/account/{id}/statement.csv", self._statement),
            ]
        not_found = self._answering(_nowhere)

        async def elsewhere(request: Request, _: Exception) -> Response:
            return await not_found(request)

        return Starlette(routes=routes, middleware=[Middleware(GZipMiddleware)], exception_handlers={404: elsewhere})

    def _route(self, path: str, answer: Answer) -> Route:
        return Route(path, self._answering(answer))

    def _answering(self, answer: Answer) -> Answer:
        """Wrap a handler so that it requires a role, and renders its failures as error pages."""

        async def page(request: Request) -> Response:
            try:
                _visitor(request).require_any()
            except EngineStopped as denied:  # A visitor without a role must learn nothing about the cluster.
                return PlainTextResponse(f"{denied}\n", STATUS[denied.code])
            try:
                return await answer(request)
            except NothingFound as not_found:
                return await self._page(request, "said", heading="Not found", sentence=str(not_found), status=404)
            except ValueError as error:
                return await self._page(request, "said", heading="Invalid request", sentence=str(error), status=400)
            except EngineStopped as stopped:
                status = STATUS.get(stopped.code, 500)
                return await self._page(request, "said", heading="No answer", sentence=str(stopped), status=status)

        return page

    async def _page(self, request: Request, name: str, status: int = 200, **context: Any) -> Response:
        result = await self._live.moment()
        variables = (
            context_of(self._live, result, _visitor(request)) | {"here": request.url.path, "query": ""} | context
        )
        self._know_ledgers(result)
        return HTMLResponse(below(request.url.path, self._renderer.page(name, **variables)), status)

    def _know_ledgers(self, moment: Moment | None) -> None:
        if moment is not None:
            self._renderer.ledgers = {ledger.ledger: ledger for ledger in moment.seen.description.ledgers}

    # Live pages.

    async def _shown(self, name: str, request: Request) -> Response:
        if name != "health":
            await self._live.whole_moment()
        return await self._page(request, name)

    async def _now(self, request: Request) -> Response:
        """Return the plot history and the current live fragments to a page that has just loaded."""
        result = await self._live.moment()
        fragments = self._markup(result, _visitor(request))
        return JSONResponse({"parts": fragments, "points": [point._asdict() for point in self._live.history.points]})

    def _markup(self, moment: Moment | None, visitor: Visitor) -> dict[str, str]:
        self._know_ledgers(moment)
        return parts(self._renderer, context_of(self._live, moment, visitor), self._parts)

    async def _events(self, request: Request) -> Response:
        if self._streams >= STREAMS_MAX:
            return PlainTextResponse("Too many console pages are open: close some of them.\n", 503)
        return StreamingResponse(self._told(_visitor(request)), media_type="text/event-stream")

    async def _told(self, visitor: Visitor) -> AsyncIterator[str]:
        """Yield a server-sent event per poll, with the changed page fragments and the next plot point."""
        self._streams += 1
        try:
            previous: dict[str, str] = {}
            async for result in self._live.moments():
                visitor.require_any()  # End the stream if the visitor has lost all roles.
                fragments = self._markup(result, visitor)
                changed = {name: markup for name, markup in fragments.items() if previous.get(name) != markup}
                previous = fragments
                yield f"data: {json.dumps({'parts': changed, 'point': result.point._asdict()})}\n\n"
        finally:
            self._streams -= 1

    # Pages that are read on request.

    async def _books(self, request: Request) -> Response:
        ledgers = _visitor(request).ledgers(Role.AUDIT)
        report: Books | None = None
        if ledgers is None or ledgers:
            async with self._auditing:  # Audits load every group, so concurrent visitors share one.
                if self._audited is None or abs(time.time_ns() - self._audited.at_ns) > AUDITED_NS:
                    self._audited = await asyncio.to_thread(books_of, self._reader())
                report = self._audited
        return await self._page(request, "books", books=report if ledgers is None or not report else report.of(ledgers))

    async def _find(self, request: Request) -> Response:
        query = request.query_params.get("q", "").strip()
        search = Wanted.read(query)
        result = await self._live.moment()
        snapshot = result and result.seen
        server, leaders = self._servers.router(snapshot), self._servers.leaders(snapshot)
        run_search, at_ns = partial(self._reading.found, _visitor(request), server, leaders), time.time_ns()
        results = await asyncio.to_thread(run_search, search, _freshness(result))
        if results.only:
            return RedirectResponse(results.only.removeprefix("/"), 303)
        return await self._page(request, "find", query=query, found=results, at_ns=at_ns)

    async def _transfer(self, request: Request) -> Response:
        requested_id, server, consistency = await self._asked(request)
        at_ns = time.time_ns()
        details = await asyncio.to_thread(self._reading.transfer, _visitor(request), server, requested_id, consistency)
        ledger, query = details.life.transfer.transfer.ledger, id_text(requested_id)
        return await self._page(
            request, "transfer", wanted=requested_id, found=details, ledger=ledger, at_ns=at_ns, query=query
        )

    async def _account(self, request: Request) -> Response:
        at_ns = time.time_ns()
        requested_id, until_ns, details = await self._account_asked(request)
        curve, query = balance_curve(details, self._renderer.ledgers), id_text(requested_id)
        context: dict[str, Any] = {"found": details, "until_ns": until_ns, "curve": curve, "at_ns": at_ns}
        return await self._page(request, "account", wanted=requested_id, query=query, **context)

    async def _statement(self, request: Request) -> Response:
        requested_id, _, details = await self._account_asked(request)
        # An empty file would wrongly imply that there are no entries.
        if not details.answer or not details.are_lines_told:
            raise EngineStopped(ExitCode.INCOMPLETE, "the group of this account did not answer in time: try again")
        number = details.answer.state.account.ledger
        ledger = self._renderer.ledgers.get(number, Ledger(ledger=number, code=str(number)))
        name = f'attachment; filename="statement-{id_text(requested_id)}.csv"'
        return Response(
            statement_csv(details.lines, ledger), headers={"Content-Disposition": name}, media_type="text/csv"
        )

    async def _account_asked(self, request: Request) -> tuple[bytes, int, Account]:
        """Return the account id from the path, the statement's end time (0 means now) and the account's details."""
        requested_id, server, consistency = await self._asked(request)
        until = request.query_params.get("until", "0")
        if not until.isdecimal() or int(until) > TIME_NS_MAX:
            raise ValueError(f"{until!r} is not a time in nanoseconds since 1970")
        read_account = partial(self._reading.account, _visitor(request), server)
        return requested_id, int(until), await asyncio.to_thread(read_account, requested_id, int(until), consistency)

    async def _asked(self, request: Request) -> tuple[bytes, Any, Consistency | None]:
        """Return the id from the request's path, the server to query and the read consistency to use."""
        result = await self._live.moment()
        self._know_ledgers(result)
        server = self._servers.router(result and result.seen)
        return parse_id(request.path_params["id"]), server, _freshness(result)


def _freshness(moment: Moment | None) -> Consistency | None:
    """Return the read consistency for a page: stale reads while any group is unavailable, and otherwise the default.

    Stale reads also apply to the available groups, because they would wait for their in-flight transfers with the
    unavailable group.
    """
    is_healthy = moment is not None and not any(group.fault for group in moment.seen.groups)
    return None if is_healthy else STALE


async def _nowhere(request: Request) -> Response:
    raise NothingFound(f"there is no page {request.url.path}")


def _visitor(request: Request) -> Visitor:
    visitor: Visitor = request.scope.get(VISITOR, ANYBODY)
    return visitor


def below(path: str, markup: str) -> str:
    """Rewrite a page's absolute links as relative links, because a proxy may serve the console under a path prefix.

    `static/console.js` does the same for live updates.
    """
    root = "../" * (path.count("/") - 1) or "./"
    return markup.replace('="/', f'="{root}')

"""The console's pages, and the one stream of events that keeps them fresh."""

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
"""How old an audit may be that a page shows."""
HEALTH: Final = (("/", "Health"),)
PAGES: Final = (*HEALTH, ("/load", "Load"), ("/open", "Open"), ("/books", "Books"), ("/subscriptions", "Subscriptions"))
STATUS: Final = {ExitCode.REFUSED: 403, ExitCode.UNREACHABLE: 503, ExitCode.INCOMPLETE: 503}
"""Of pages that say why there is nothing to see."""

Answer = Callable[[Request], Awaitable[Response]]


class Console:
    """Answers browsers."""

    def __init__(
        self, live: Live, reader: Callable[[], ClusterReader], servers: Servers, reading: Reading, *, only_health: bool
    ) -> None:
        """reader: makes one for the books of the cluster."""
        self._live, self._reader, self._servers, self._only_health = live, reader, servers, only_health
        self._reading = reading
        pages = HEALTH if only_health else PAGES
        self._renderer = Renderer(only_health=only_health, pages=pages, found_max=FOUND_MAX)
        self._parts = OF_HEALTH if only_health else (*OF_HEALTH, *OF_ACCOUNTS)
        self._auditing, self._audited = asyncio.Lock(), cast(Books | None, None)
        self._streams = 0

    def close(self) -> None:
        """End its threads and connections."""
        self._reading.close()
        self._servers.close()

    def application(self) -> Starlette:
        """Return it for a server."""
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
        nowhere = self._answering(_nowhere)

        async def elsewhere(request: Request, _: Exception) -> Response:
            return await nowhere(request)

        return Starlette(routes=routes, middleware=[Middleware(GZipMiddleware)], exception_handlers={404: elsewhere})

    def _route(self, path: str, answer: Answer) -> Route:
        return Route(path, self._answering(answer))

    def _answering(self, answer: Answer) -> Answer:
        """Answer with a page that says why where there is nothing to see."""

        async def page(request: Request) -> Response:
            try:
                _visitor(request).require_any()
            except EngineStopped as stranger:  # who has no role is told nothing of the cluster
                return PlainTextResponse(f"{stranger}\n", STATUS[stranger.code])
            try:
                return await answer(request)
            except NothingFound as nothing:
                return await self._page(request, "said", heading="Not found", sentence=str(nothing), status=404)
            except ValueError as error:
                return await self._page(request, "said", heading="What is that?", sentence=str(error), status=400)
            except EngineStopped as stopped:
                status = STATUS.get(stopped.code, 500)
                return await self._page(request, "said", heading="No answer", sentence=str(stopped), status=status)

        return page

    async def _page(self, request: Request, name: str, status: int = 200, **context: Any) -> Response:
        moment = await self._live.moment()
        shown = context_of(self._live, moment, _visitor(request)) | {"here": request.url.path, "query": ""} | context
        self._know_ledgers(moment)
        return HTMLResponse(below(request.url.path, self._renderer.page(name, **shown)), status)

    def _know_ledgers(self, moment: Moment | None) -> None:
        if moment is not None:
            self._renderer.ledgers = {one.ledger: one for one in moment.seen.description.ledgers}

    # -- what goes on now

    async def _shown(self, name: str, request: Request) -> Response:
        if name != "health":
            await self._live.whole_moment()
        return await self._page(request, name)

    async def _now(self, request: Request) -> Response:
        """Tell a page that has just been opened what was before, and what changed since it was made."""
        moment = await self._live.moment()
        now = self._markup(moment, _visitor(request))
        return JSONResponse({"parts": now, "points": [point._asdict() for point in self._live.history.points]})

    def _markup(self, moment: Moment | None, visitor: Visitor) -> dict[str, str]:
        self._know_ledgers(moment)
        return parts(self._renderer, context_of(self._live, moment, visitor), self._parts)

    async def _events(self, request: Request) -> Response:
        if self._streams >= STREAMS_MAX:
            return PlainTextResponse("Too many look on: close some pages.\n", 503)
        return StreamingResponse(self._told(_visitor(request)), media_type="text/event-stream")

    async def _told(self, visitor: Visitor) -> AsyncIterator[str]:
        """Yield an event for each look: what has changed on any page, and the next point of the plots."""
        self._streams += 1
        try:
            before: dict[str, str] = {}
            async for moment in self._live.moments():
                visitor.require_any()  # whoever lost all roles is told no more
                now = self._markup(moment, visitor)
                changed = {name: markup for name, markup in now.items() if before.get(name) != markup}
                before = now
                yield f"data: {json.dumps({'parts': changed, 'point': moment.point._asdict()})}\n\n"
        finally:
            self._streams -= 1

    # -- what was

    async def _books(self, request: Request) -> Response:
        ledgers = _visitor(request).ledgers(Role.AUDIT)
        found: Books | None = None
        if ledgers is None or ledgers:
            async with self._auditing:  # an audit is work for every group: one at a time, and one for all who ask
                if self._audited is None or abs(time.time_ns() - self._audited.at_ns) > AUDITED_NS:
                    self._audited = await asyncio.to_thread(books_of, self._reader())
                found = self._audited
        return await self._page(request, "books", books=found if ledgers is None or not found else found.of(ledgers))

    async def _find(self, request: Request) -> Response:
        query = request.query_params.get("q", "").strip()
        wanted = Wanted.read(query)
        moment = await self._live.moment()
        seen = moment and moment.seen
        server, leaders = self._servers.router(seen), self._servers.leaders(seen)
        reading, at_ns = partial(self._reading.found, _visitor(request), server, leaders), time.time_ns()
        found = await asyncio.to_thread(reading, wanted, _freshness(moment))
        if found.only:
            return RedirectResponse(found.only.removeprefix("/"), 303)
        return await self._page(request, "find", query=query, found=found, at_ns=at_ns)

    async def _transfer(self, request: Request) -> Response:
        wanted, server, consistency = await self._asked(request)
        at_ns = time.time_ns()
        found = await asyncio.to_thread(self._reading.transfer, _visitor(request), server, wanted, consistency)
        ledger, query = found.life.transfer.transfer.ledger, id_text(wanted)
        return await self._page(
            request, "transfer", wanted=wanted, found=found, ledger=ledger, at_ns=at_ns, query=query
        )

    async def _account(self, request: Request) -> Response:
        at_ns = time.time_ns()
        wanted, until_ns, found = await self._account_asked(request)
        curve, query = balance_curve(found, self._renderer.ledgers), id_text(wanted)
        about: dict[str, Any] = {"found": found, "until_ns": until_ns, "curve": curve, "at_ns": at_ns}
        return await self._page(request, "account", wanted=wanted, query=query, **about)

    async def _statement(self, request: Request) -> Response:
        wanted, _, found = await self._account_asked(request)
        if not found.answer or not found.are_lines_told:  # a file without lines would say that there are none
            raise EngineStopped(ExitCode.INCOMPLETE, "the group of this account did not answer in time: try again")
        number = found.answer.state.account.ledger
        ledger = self._renderer.ledgers.get(number, Ledger(ledger=number, code=str(number)))
        name = f'attachment; filename="statement-{id_text(wanted)}.csv"'
        return Response(
            statement_csv(found.lines, ledger), headers={"Content-Disposition": name}, media_type="text/csv"
        )

    async def _account_asked(self, request: Request) -> tuple[bytes, int, Account]:
        """Return the account in the path, until when to show its statement (0: now), and what was read of it."""
        wanted, server, consistency = await self._asked(request)
        until = request.query_params.get("until", "0")
        if not until.isdecimal() or int(until) > TIME_NS_MAX:
            raise ValueError(f"{until!r} is not a time in nanoseconds since 1970")
        reading = partial(self._reading.account, _visitor(request), server)
        return wanted, int(until), await asyncio.to_thread(reading, wanted, int(until), consistency)

    async def _asked(self, request: Request) -> tuple[bytes, Any, Consistency | None]:
        """Return the id in the path, whom to ask, and how fresh the answer has to be."""
        moment = await self._live.moment()
        self._know_ledgers(moment)
        server = self._servers.router(moment and moment.seen)
        return parse_id(request.path_params["id"]), server, _freshness(moment)


def _freshness(moment: Moment | None) -> Consistency | None:
    """Return how fresh an answer has to be: while a group is away, what one replica knows is better than nothing. The
    groups that are left wait for it, too, with whatever is on its way to it."""
    is_whole = moment is not None and not any(one.fault for one in moment.seen.groups)
    return None if is_whole else STALE


async def _nowhere(request: Request) -> Response:
    raise NothingFound(f"there is no page {request.url.path}")


def _visitor(request: Request) -> Visitor:
    visitor: Visitor = request.scope.get(VISITOR, ANYBODY)
    return visitor


def below(path: str, markup: str) -> str:
    """Return a page whose links lead on from its own path: a proxy may have the console below a path of another host,
    and need not say so. `static/console.js` does the same with what comes later."""
    root = "../" * (path.count("/") - 1) or "./"
    return markup.replace('="/', f'="{root}')

"""The NATS sink: events go to JetStream one after the other, each under its own message id, so that repeats vanish."""

import asyncio
import json
import re
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import nats
from nats.aio.client import Client as Connection
from nats.aio.client import RawCredentials
from nats.errors import Error as NatsError
from nats.errors import NoRespondersError
from nats.js.errors import NoStreamResponseError, NotFoundError, ServiceUnavailableError

from apps.common.extras import import_extra
from apps.relay.broker import Broker
from apps.relay.envelope import CONTENT_TYPE, name_of
from apps.relay.redaction import redact_address
from apps.relay.runner import SinkAway, say_on_stderr
from engine.exit_codes import EngineStopped, ExitCode
from postingengine import Event, EventBatch, EventKind

Value = TypeVar("Value")

ANSWER_S_MAX: Final = 10.0
EACH_ONCE: Final = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0.1}
"""How the library connects: the relay itself waits and comes again."""
STREAMS_S_MAX: Final = 2.0
"""For the names of streams, which a user may not be allowed to ask for: then nobody answers."""
STREAM_NAMES: Final = "$JS.API.STREAM.NAMES"
USER_JWT: Final = re.compile(r"BEGIN NATS USER JWT.*\n[\w.=-]+\n", re.ASCII)
USER_SEED: Final = re.compile(r"BEGIN USER NKEY SEED.*\nSU[A-D][A-Z2-7]{55}\n")
WILDCARDS: Final = frozenset({"*", ">"})


class NatsSink(Broker[str]):
    """Publishes to SUBJECT.LEDGER.KIND, and waits for each acknowledgement: what comes later stands behind it."""

    def __init__(self, servers: str, subject: str, credentials: Path | None) -> None:
        """Nothing is connected yet. `credentials`: a file of NATS's own. Raises `EngineStopped`: `require_subject`."""
        self._servers, self._subject = servers, require_subject(subject)
        self._is_told = False
        """Whether the operator knows that there is no stream."""
        self._options: dict[str, Any] = {**EACH_ONCE, "name": "posting-engine relay"}
        self._name, self._credentials = redact_address(servers), credentials
        if credentials:
            import_extra("nkeys", "nats")
        self._trouble: Exception | None = None
        """What the library said last of a server."""
        self._runner: asyncio.Runner | None = None
        self._connection: Connection | None = None

    def open(self) -> str | None:
        """See `Sink`."""
        self._runner, self._trouble, self._seen = asyncio.Runner(), None, None
        if self._credentials:  # Read for each connection, because the file may have been renewed.
            self._options["user_credentials"] = read_credentials(self._credentials)
        try:
            self._connection = self._runner.run(self._connect())
            if not (self._is_told or self._runner.run(self._is_taken(self._connection))):
                self._is_told = True  # no more than that: a stream elsewhere may take what is not seen from here
                say_on_stderr(f"{self._no_stream}; events wait for it")
        except (NatsError, OSError, ValueError) as error:
            raise SinkAway(f"NATS at {self._name} lets nobody in: {why(self._trouble or error)}") from error
        return None

    def write(self, batch: EventBatch) -> None:
        """See `Sink`."""
        if self._runner is None or self._connection is None:
            raise SinkAway("NATS is not connected")
        try:
            self._runner.run(self._publish(self._connection, self._unsent(batch)))
        except NoStreamResponseError as error:
            raise SinkAway(self._no_stream) from error
        except (NatsError, OSError) as error:
            raise SinkAway(f"NATS at {self._name} takes nothing: {why(error)}") from error

    def close(self) -> None:
        """See `Sink`."""
        runner, self._runner = self._runner, None
        connection, self._connection = self._connection, None
        if runner is not None:
            if connection is not None:
                with suppress(NatsError, OSError):
                    runner.run(connection.close())
            runner.close()

    @property
    def _no_stream(self) -> str:
        return f"no stream of NATS takes subject {self._subject}.>: add one, by `nats stream add`, say"

    async def _connect(self) -> Connection:
        async with asyncio.timeout(ANSWER_S_MAX):
            return await nats.connect(self._servers.split(","), error_cb=self._note, **self._options)

    async def _is_taken(self, connection: Connection) -> bool:
        """Say whether a stream takes any of the subjects; also where nobody says so."""
        try:
            await connection.jetstream(timeout=STREAMS_S_MAX).find_stream_name_by_subject(f"{self._subject}.*.*")
        except (NotFoundError, ServiceUnavailableError):
            return False
        except NatsError:
            return True
        return True

    async def _publish(self, connection: Connection, unsent: list[tuple[Event, bytes]]) -> None:
        stream = connection.jetstream(timeout=ANSWER_S_MAX)
        for event, body in unsent:
            ledger = "all" if event.kind is EventKind.SETTINGS else event.ledger
            subject = f"{self._subject}.{ledger}.{event.kind.name.lower()}"
            # A stream may take several subjects, each with all events: only what comes again under one is a repeat.
            headers = {"Nats-Msg-Id": f"{self._subject}:{name_of(event, self.cluster)}", "content-type": CONTENT_TYPE}
            await stream.publish(subject, body, headers=headers)
        if not unsent:
            await connection.flush(int(ANSWER_S_MAX))  # the connection lives only while this runs

    def _logs(self) -> dict[str, range]:
        """See `Broker`."""
        return self._looked(self._streams())

    def _read(self, wanted: Mapping[str, range]) -> dict[str, list[bytes]]:
        """See `Broker`."""
        return {stream: self._looked(self._messages(stream, numbers)) for stream, numbers in wanted.items()}

    def _looked(self, look: Coroutine[Any, Any, Value]) -> Value:
        try:
            return cast(asyncio.Runner, self._runner).run(look)
        except (NatsError, OSError) as error:
            words = f"NATS at {self._name} does not show the last messages"
            raise SinkAway(f"{words}: {why(self._trouble or error)}") from error

    async def _streams(self) -> dict[str, range]:
        """Return those that have any of the subjects, each up to the last such message."""
        connection, subjects, found = cast(Connection, self._connection), f"{self._subject}.*.*", dict[str, range]()
        manager = connection.jsm(timeout=STREAMS_S_MAX)
        with suppress(NoRespondersError):  # no JetStream is seen from here
            named = await connection.request(STREAM_NAMES, json.dumps({"subject": subjects}).encode(), STREAMS_S_MAX)
            for name in json.loads(named.data).get("streams") or ():
                with suppress(NotFoundError):
                    last = await manager.get_last_msg(name, subjects)
                    found[name] = range((await manager.stream_info(name)).state.first_seq, (last.seq or 0) + 1)
        return found

    async def _messages(self, stream: str, numbers: range) -> list[bytes]:
        manager = cast(Connection, self._connection).jsm(timeout=ANSWER_S_MAX)
        found = list[bytes]()
        for number in numbers:  # one after the other: those of others may be large
            with suppress(NotFoundError):
                message = await manager.get_msg(stream, number)
                if message.data and (message.subject or "").rsplit(".", 2)[0] == self._subject:
                    found.append(message.data)
        return found

    async def _note(self, error: Exception) -> None:
        self._trouble = error


def read_credentials(path: Path) -> RawCredentials:
    """Return the contents of a NATS credentials file; raises `SinkAway` if it is unreadable or malformed.

    The file is checked here because nats-py loops forever on a file without a JWT.
    """
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise SinkAway(f"{path} cannot be read: {error.strerror}") from error
    if not (USER_JWT.search(text) and USER_SEED.search(text)):
        raise SinkAway(f"{path} does not have a NATS user's JWT and seed: create it with `nsc generate creds`")
    return RawCredentials(text)


def require_subject(subject: str) -> str:
    """Return it; raises `EngineStopped` for one under which no consumer would find events."""
    parts = subject.split(".")
    if all(parts) and not WILDCARDS & {*parts} and subject.split() == [subject]:
        return subject
    words = "events cannot be published there: give names with dots between them, without spaces, * or >"
    raise EngineStopped(ExitCode.USAGE, f"--subject {subject!r}: {words}, such as posting-engine")


def why(error: Exception) -> str:
    """Return what went wrong, without the library's name before it."""
    return str(error).removeprefix("nats: ") or type(error).__name__

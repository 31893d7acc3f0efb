"""The NATS sink, which publishes events to JetStream one at a time.

Each has a message id, so JetStream drops duplicates.
"""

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
"""Connection options that turn off the library's reconnects, because the relay retries by itself."""
STREAMS_S_MAX: Final = 2.0
"""Timeout for listing streams. It is short because NATS does not respond to a user who lacks the permission."""
STREAM_NAMES: Final = "$JS.API.STREAM.NAMES"
USER_JWT: Final = re.compile(r"BEGIN NATS USER JWT.*\n[\w.=-]+\n", re.ASCII)
USER_SEED: Final = re.compile(r"BEGIN USER NKEY SEED.*\nSU[A-D][A-Z2-7]{55}\n")
WILDCARDS: Final = frozenset({"*", ">"})


class NatsSink(Broker[str]):
    """Publishes events to SUBJECT.LEDGER.KIND, and waits for each acknowledgement to keep them in order."""

    def __init__(self, servers: str, subject: str, credentials: Path | None) -> None:
        """Store the settings without connecting. Raises `EngineStopped` if the subject is invalid.

        `credentials` is the path of a NATS credentials file.
        """
        self._servers, self._subject = servers, require_subject(subject)
        self._is_told = False
        """Whether the operator has been warned that no stream captures the subject."""
        self._options: dict[str, Any] = {**EACH_ONCE, "name": "posting-engine relay"}
        self._name, self._credentials = redact_address(servers), credentials
        if credentials:
            import_extra("nkeys", "nats")
        self._trouble: Exception | None = None
        """The latest server error that the NATS library reported."""
        self._runner: asyncio.Runner | None = None
        self._connection: Connection | None = None

    def open(self) -> str | None:
        """Connect, and warn if no stream captures the subject. Return None, because the engine stores the cursor."""
        self._runner, self._trouble, self._seen = asyncio.Runner(), None, None
        if self._credentials:  # Read for each connection, because the file may have been renewed.
            self._options["user_credentials"] = read_credentials(self._credentials)
        try:
            self._connection = self._runner.run(self._connect())
            if not (self._is_told or self._runner.run(self._is_taken(self._connection))):
                # This is only a warning, because a stream that is not visible from here may capture the subject.
                self._is_told = True
                say_on_stderr(f"{self._no_stream}; events are delayed until the stream exists")
        except (NatsError, OSError, ValueError) as error:
            raise SinkAway(f"cannot connect to NATS at {self._name}: {why(self._trouble or error)}") from error
        return None

    def write(self, batch: EventBatch) -> None:
        """Publish the batch's unsent events in order, waiting for each acknowledgement."""
        if self._runner is None or self._connection is None:
            raise SinkAway("NATS is not connected")
        try:
            self._runner.run(self._publish(self._connection, self._unsent(batch)))
        except NoStreamResponseError as error:
            raise SinkAway(self._no_stream) from error
        except (NatsError, OSError) as error:
            raise SinkAway(f"cannot publish to NATS at {self._name}: {why(error)}") from error

    def close(self) -> None:
        """Close the connection and its event loop."""
        runner, self._runner = self._runner, None
        connection, self._connection = self._connection, None
        if runner is not None:
            if connection is not None:
                with suppress(NatsError, OSError):
                    runner.run(connection.close())
            runner.close()

    @property
    def _no_stream(self) -> str:
        return f"no NATS stream captures subject {self._subject}.>: create one, for example with `nats stream add`"

    async def _connect(self) -> Connection:
        async with asyncio.timeout(ANSWER_S_MAX):
            return await nats.connect(self._servers.split(","), error_cb=self._note, **self._options)

    async def _is_taken(self, connection: Connection) -> bool:
        """Return whether a stream captures any of the relay's subjects. Return True if the lookup gets no response."""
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
            # The message id includes the subject, because one stream may capture the subjects of several relays that
            # each publish all events.
            headers = {"Nats-Msg-Id": f"{self._subject}:{name_of(event, self.cluster)}", "content-type": CONTENT_TYPE}
            await stream.publish(subject, body, headers=headers)
        if not unsent:
            # The flush keeps the connection alive, because the event loop runs only during a call.
            await connection.flush(int(ANSWER_S_MAX))

    def _logs(self) -> dict[str, range]:
        """Return the range of sequence numbers in each stream that has the relay's messages."""
        return self._looked(self._streams())

    def _read(self, wanted: Mapping[str, range]) -> dict[str, list[bytes]]:
        """Read the relay's messages in the given sequence ranges, by stream."""
        return {stream: self._looked(self._messages(stream, numbers)) for stream, numbers in wanted.items()}

    def _looked(self, look: Coroutine[Any, Any, Value]) -> Value:
        try:
            return cast(asyncio.Runner, self._runner).run(look)
        except (NatsError, OSError) as error:
            message = f"cannot read the latest messages from NATS at {self._name}"
            raise SinkAway(f"{message}: {why(self._trouble or error)}") from error

    async def _streams(self) -> dict[str, range]:
        """Return the streams that have the relay's subjects, each with its sequence range up to the last such
        message.
        """
        connection, subjects, ranges = cast(Connection, self._connection), f"{self._subject}.*.*", dict[str, range]()
        manager = connection.jsm(timeout=STREAMS_S_MAX)
        with suppress(NoRespondersError):  # JetStream is not visible from this server.
            response = await connection.request(STREAM_NAMES, json.dumps({"subject": subjects}).encode(), STREAMS_S_MAX)
            for name in json.loads(response.data).get("streams") or ():
                with suppress(NotFoundError):
                    last_message = await manager.get_last_msg(name, subjects)
                    ranges[name] = range((await manager.stream_info(name)).state.first_seq, (last_message.seq or 0) + 1)
        return ranges

    async def _messages(self, stream: str, numbers: range) -> list[bytes]:
        manager = cast(Connection, self._connection).jsm(timeout=ANSWER_S_MAX)
        bodies = list[bytes]()
        # Messages are fetched one at a time, because other publishers' messages may be large.
        for number in numbers:
            with suppress(NotFoundError):
                message = await manager.get_msg(stream, number)
                if message.data and (message.subject or "").rsplit(".", 2)[0] == self._subject:
                    bodies.append(message.data)
        return bodies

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
    """Return `subject` if events can be published under it. Raises `EngineStopped` otherwise."""
    parts = subject.split(".")
    if all(parts) and not WILDCARDS & {*parts} and subject.split() == [subject]:
        return subject
    message = "not a valid NATS subject: use names separated by dots, without spaces, * or >"
    raise EngineStopped(ExitCode.USAGE, f"--subject {subject!r}: {message}, such as posting-engine")


def why(error: Exception) -> str:
    """Return the message of a NATS error without the library's prefix."""
    return str(error).removeprefix("nats: ") or type(error).__name__

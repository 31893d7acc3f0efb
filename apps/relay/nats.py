"""Publishes the relay's events to NATS JetStream one at a time.

Each has a message id, so JetStream drops duplicates.
"""

import asyncio
import json
import re
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, cast

import nats
from nats.aio.client import Client as Connection
from nats.aio.client import RawCredentials
from nats.errors import Error as NatsError
from nats.errors import NoRespondersError
from nats.js.errors import NoStreamResponseError, NotFoundError, ServiceUnavailableError

from apps.relay.broker import BrokerSink
from apps.relay.runner import SinkUnavailable, print_relay_status
from engine.exit_codes import EngineStopped, ExitCode
from engine.host.trust import create_outgoing_context
from engine.redaction import redact_address
from operations.common.envelope import CONTENT_TYPE, format_event_id
from operations.common.extras import import_extra
from postingengine import EventBatch, EventKind

RESPONSE_TIMEOUT_S: Final = 10.0
NO_RECONNECT_OPTIONS: Final = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0.1}
"""Connection options that turn off the library's reconnects, because the relay retries by itself."""
STREAM_LOOKUP_TIMEOUT_S: Final = 2.0
"""Timeout for listing streams. It is short because NATS does not respond to a user who lacks the permission."""
STREAM_NAMES_SUBJECT: Final = "$JS.API.STREAM.NAMES"
USER_JWT: Final = re.compile(r"BEGIN NATS USER JWT.*\n[\w.=-]+\n", re.ASCII)
USER_SEED: Final = re.compile(r"BEGIN USER NKEY SEED.*\nSU[A-D][A-Z2-7]{55}\n")
WILDCARDS: Final = frozenset({"*", ">"})


class NatsSink(BrokerSink[str]):
    """Publishes events to SUBJECT.LEDGER.KIND, and waits for each acknowledgement to keep them in order."""

    def __init__(self, servers: str, subject: str, credentials: Path | None) -> None:
        """Store the settings without connecting. Raises `EngineStopped` if the subject is invalid.

        `credentials` is the path of a NATS credentials file.
        """
        self._servers, self._subject = servers, require_subject(subject)
        hosts = {server.rpartition("://")[2].rpartition("@")[2].strip() for server in servers.split(",")}
        self.target = f"nats {','.join(sorted(hosts))} {subject}"
        self._has_warned_no_stream = False
        """Whether the operator has been warned that no stream captures the subject."""
        self._options: dict[str, Any] = {**NO_RECONNECT_OPTIONS, "name": "posting-engine relay"}
        if "tls://" in servers:  # A context makes the library require TLS, as this scheme does.
            self._options["tls"] = create_outgoing_context()
        self._redacted_servers, self._credentials = redact_address(servers), credentials
        if credentials:
            import_extra("nkeys", "nats")
        self._last_server_error: Exception | None = None
        """The latest server error that the NATS library reported."""
        self._runner: asyncio.Runner | None = None
        self._connection: Connection | None = None

    def open(self) -> str | None:
        """Connect, and warn if no stream captures the subject. Return None, because the engine stores the cursor."""
        self._runner, self._last_server_error, self._published_digests = asyncio.Runner(), None, None
        if self._credentials:  # Read for each connection, because the file may have been renewed.
            self._options["user_credentials"] = read_credentials(self._credentials)
        try:
            self._connection = self._runner.run(self._connect())
            if not (self._has_warned_no_stream or self._runner.run(self._has_stream(self._connection))):
                # This is only a warning, because a stream that is not visible from here may capture the subject.
                self._has_warned_no_stream = True
                print_relay_status(f"{self._no_stream_message}; events are delayed until the stream exists")
        except (NatsError, OSError, ValueError) as error:
            raise SinkUnavailable(
                f"cannot connect to NATS at {self._redacted_servers}: "
                f"{format_nats_error(self._last_server_error or error)}; check the address, the credentials and that "
                "NATS is running"
            ) from error
        return None

    def write(self, batch: EventBatch) -> None:
        """Publish the batch's unsent events in order, waiting for each acknowledgement."""
        messages = []
        for event, body in self._select_unsent(batch):
            ledger = "all" if event.kind is EventKind.SETTINGS else event.ledger
            messages.append(
                (format_event_id(event, self.source.cluster_id), f"{ledger}.{event.kind.name.lower()}", body)
            )
        self._send(messages)

    def publish(self, id: str, _key: str, kind: str, body: bytes, /) -> None:
        """Publish one message to SUBJECT.`kind`, and wait for its acknowledgement."""
        self._send([(id, kind, body)])

    def _send(self, messages: list[tuple[str, str, bytes]]) -> None:
        """Publish messages, each given as its id, the end of its subject and its body."""
        if self._runner is None or self._connection is None:
            raise SinkUnavailable("the relay is not connected to NATS, and will reconnect")
        try:
            self._runner.run(self._publish(self._connection, messages))
        except NoStreamResponseError as error:
            raise SinkUnavailable(self._no_stream_message) from error
        except (NatsError, OSError) as error:
            raise SinkUnavailable(
                f"cannot publish to NATS at {self._redacted_servers}: {format_nats_error(error)}; check JetStream and "
                "the relay's access to the subject"
            ) from error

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
    def _no_stream_message(self) -> str:
        return f"no NATS stream captures subject {self._subject}.>: create one, for example with `nats stream add`"

    async def _connect(self) -> Connection:
        async with asyncio.timeout(RESPONSE_TIMEOUT_S):
            return await nats.connect(self._servers.split(","), error_cb=self._on_server_error, **self._options)

    async def _has_stream(self, connection: Connection) -> bool:
        """Return whether a stream captures any of the relay's subjects. Return True if the lookup gets no response."""
        try:
            await connection.jetstream(timeout=STREAM_LOOKUP_TIMEOUT_S).find_stream_name_by_subject(
                f"{self._subject}.*.*"
            )
        except NotFoundError, ServiceUnavailableError:
            return False
        except NatsError:
            return True
        return True

    async def _publish(self, connection: Connection, messages: list[tuple[str, str, bytes]]) -> None:
        stream = connection.jetstream(timeout=RESPONSE_TIMEOUT_S)
        for id, suffix, body in messages:
            # The message id includes the subject, because one stream may capture the subjects of several relays that
            # each publish all events.
            headers = {"Nats-Msg-Id": f"{self._subject}:{id}", "content-type": CONTENT_TYPE}
            await stream.publish(f"{self._subject}.{suffix}", body, headers=headers)
        if not messages:
            # The flush keeps the connection alive, because the event loop runs only during a call.
            await connection.flush(int(RESPONSE_TIMEOUT_S))

    def _fetch_message_ranges(self) -> dict[str, range]:
        """Return the range of sequence numbers in each stream that has the relay's messages."""
        return self._run_scan(self._fetch_stream_ranges())

    def _read_messages(self, ranges: Mapping[str, range]) -> dict[str, list[bytes]]:
        """Read the relay's messages in the given sequence ranges, by stream."""
        return {stream: self._run_scan(self._fetch_messages(stream, numbers)) for stream, numbers in ranges.items()}

    def _run_scan[Value](self, scan: Coroutine[Any, Any, Value]) -> Value:
        try:
            return cast(asyncio.Runner, self._runner).run(scan)
        except (NatsError, OSError) as error:
            message = (
                f"cannot read the latest messages from NATS at {self._redacted_servers}; check JetStream and the "
                "relay's access to the stream"
            )
            raise SinkUnavailable(f"{message}: {format_nats_error(self._last_server_error or error)}") from error

    async def _fetch_stream_ranges(self) -> dict[str, range]:
        """Return the JetStream streams that hold the relay's messages, each with its range of sequence numbers up to
        the last such message.
        """
        connection, subjects, ranges = cast(Connection, self._connection), f"{self._subject}.*.*", dict[str, range]()
        manager = connection.jsm(timeout=STREAM_LOOKUP_TIMEOUT_S)
        with suppress(NoRespondersError):  # JetStream is not visible from this server.
            response = await connection.request(
                STREAM_NAMES_SUBJECT, json.dumps({"subject": subjects}).encode(), STREAM_LOOKUP_TIMEOUT_S
            )
            for name in json.loads(response.data).get("streams") or ():
                with suppress(NotFoundError):
                    last_message = await manager.get_last_msg(name, subjects)
                    ranges[name] = range((await manager.stream_info(name)).state.first_seq, (last_message.seq or 0) + 1)
        return ranges

    async def _fetch_messages(self, stream: str, numbers: range) -> list[bytes]:
        manager = cast(Connection, self._connection).jsm(timeout=RESPONSE_TIMEOUT_S)
        bodies = list[bytes]()
        # Messages are fetched one at a time, because other publishers' messages may be large.
        for sequence_number in numbers:
            with suppress(NotFoundError):
                message = await manager.get_msg(stream, sequence_number)
                if message.data and (message.subject or "").rsplit(".", 2)[0] == self._subject:
                    bodies.append(message.data)
        return bodies

    async def _on_server_error(self, error: Exception) -> None:
        self._last_server_error = error


def read_credentials(path: Path) -> RawCredentials:
    """Return the contents of a NATS credentials file; raises `SinkUnavailable` if it is unreadable or malformed.

    The file is checked here because nats-py loops forever on a file without a JWT.
    """
    try:
        text = path.read_text(errors="replace")
    except OSError as error:
        raise SinkUnavailable(
            f"{path} cannot be read: {error.strerror}; check the path and permissions of this credentials file"
        ) from error
    if not (USER_JWT.search(text) and USER_SEED.search(text)):
        raise SinkUnavailable(f"{path} does not have a NATS user's JWT and seed: create it with `nsc generate creds`")
    return RawCredentials(text)


def require_subject(subject: str) -> str:
    """Return `subject` if events can be published under it. Raises `EngineStopped` otherwise."""
    tokens = subject.split(".")
    if all(tokens) and not WILDCARDS & {*tokens} and subject.split() == [subject]:
        return subject
    message = "not a valid NATS subject: use names separated by dots, without spaces, * or >"
    raise EngineStopped(ExitCode.USAGE, f"--subject {subject!r}: {message}, such as posting-engine")


def format_nats_error(error: Exception) -> str:
    """Return the message of a NATS error without the library's prefix."""
    return str(error).removeprefix("nats: ") or type(error).__name__

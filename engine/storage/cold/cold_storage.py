"""Gives verified, cached access to cold storage, with a deadline on every wait."""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextvars import copy_context
from functools import partial
from typing import Final

from blake3 import blake3

from engine.config import S3_SCHEME, ClusterConfig, ColdHistoryConfig
from engine.host import threads
from engine.storage.bucket_retries import RETRY_S_MAX
from engine.storage.buckets import OBJECT_TIMEOUT_S
from engine.storage.cold.object_stores import MissingOrForbidden, ObjectStore, open_object_store
from engine.storage.cold.records import Chunk

REQUESTS_MAX: Final = 128
"""Maximum number of unfinished requests to cold storage, including those whose callers have timed out."""
LISTED_OBJECTS_MAX: Final = 3
PARALLEL_CHUNKS: Final = 8
"""Number of chunks that one reader fetches concurrently."""
UNRESPONSIVE_TIMEOUT_S: Final = 0.05
"""Timeout after an earlier request has timed out, so that a stall cannot occupy the threads that serve hot reads."""


class ColdStorageFailed(Exception):
    """Raised if cold storage fails, stalls or returns wrong bytes. The message names the object and the next step."""


class ColdStorage:
    """One process's connection to cold storage. Its methods block, and any thread may call them."""

    def __init__(
        self, config: ColdHistoryConfig, objects: ObjectStore | None = None, *, outlasts_outages: bool = False
    ) -> None:
        """Set up access to `objects`, by default the store that `config` names. Raises `EngineStopped`.

        A command passes `outlasts_outages`, so that its requests to a bucket are repeated for minutes.
        """
        self.config, self._objects = config, objects or open_object_store(config, outlasts_outages=outlasts_outages)
        is_retried = outlasts_outages and config.location.startswith(S3_SCHEME)
        self._retry_s = RETRY_S_MAX + OBJECT_TIMEOUT_S if is_retried else 0.0
        """The time that the store's retries add to every deadline."""
        self._lock, self._request_slots = threading.Lock(), threading.Semaphore(REQUESTS_MAX)
        self._cache = OrderedDict[bytes, bytes]()
        self._is_unresponsive = False
        self.cached_bytes = self.fetched_bytes = self.failures = 0
        self.problems: dict[str, str] = {}
        """A sentence for operators about each background activity that is failing. Only the event loop uses it."""
        self.damaged_chunks: dict[str, Chunk] = {}
        """For each object that was found to be missing or wrong, a chunk that has not been read intact since."""

    def list_problems(self) -> list[str]:
        """Return sentences for operators about the failing activities and the first few damaged objects."""
        names = sorted(self.damaged_chunks)[:LISTED_OBJECTS_MAX]
        return [
            *self.problems.values(),
            *(f"the object {name} in cold storage is missing or damaged" for name in names),
        ]

    def get_cached(self, chunk: Chunk) -> bytes | None:
        """Return a chunk's compressed bytes if they are in the cache. This does not block."""
        with self._lock:
            if (data := self._cache.get(chunk.digest)) is not None:
                self._cache.move_to_end(chunk.digest)
            return data

    def fetch(self, chunks: Sequence[Chunk]) -> list[bytes]:
        """Return the compressed bytes of up to `PARALLEL_CHUNKS` chunks. Raises `ColdStorageFailed`."""
        timeout_s = UNRESPONSIVE_TIMEOUT_S if self._is_unresponsive else self.config.read_timeout_ms / 1000
        deadline_s = time.monotonic() + timeout_s
        requests = [self.get_cached(chunk) or self._start(partial(self._read_into_cache, chunk)) for chunk in chunks]
        return [
            request if isinstance(request, bytes) else self._wait(request, chunk.name, deadline_s)
            for chunk, request in zip(chunks, requests, strict=True)
        ]

    def read_back(self, chunks: Sequence[Chunk]) -> list[bytes]:
        """Read and verify consecutive chunks of one object, bypassing the cache. Raises `ColdStorageFailed`."""
        return self._wait(self._start(partial(self._read, chunks)), chunks[0].name, time.monotonic() + OBJECT_TIMEOUT_S)

    def read_object(self, name: str, size: int) -> bytes:
        """Read a whole object without verifying it. Raises `ColdStorageFailed`, caused by the store's `OSError`."""
        request = self._start(partial(self._objects.read, name, 0, size))
        return self._wait(request, name, time.monotonic() + OBJECT_TIMEOUT_S)

    def write_verified(self, name: str, data: bytes) -> None:
        """Write an object, read it back and compare it. Raises `ColdStorageFailed`."""

        def write() -> None:
            self._objects.write(name, data)
            if self._objects.read(name, 0, len(data)) != data:
                raise OSError("the data read back from cold storage differs from the data just written")

        self._wait(self._start(write), name, time.monotonic() + 2 * OBJECT_TIMEOUT_S)

    def _start[T](self, request: Callable[[], T]) -> Future[T]:
        """Run a request on its own thread, because a read from a hung network folder cannot be interrupted."""
        future = Future[T]()

        def run() -> None:
            try:
                result = request()
                self._is_unresponsive = False
                future.set_result(result)
            except Exception as error:
                future.set_exception(error)
            finally:
                self._request_slots.release()

        if self._request_slots.acquire(blocking=False):
            threads.create_thread("cold", partial(copy_context().run, run), gives_way=True).start()
        else:
            future.set_exception(
                OSError(f"{REQUESTS_MAX} earlier requests to cold storage are still waiting for a response")
            )
        return future

    def _wait[T](self, future: Future[T], name: str, deadline_s: float) -> T:
        try:
            return future.result(max(0.0, deadline_s + self._retry_s - time.monotonic()))
        except OSError as error:  # This includes the timeout.
            self.failures += 1
            self._is_unresponsive |= not future.done()
            reason = str(error) or "it did not respond in time"
            message = (
                f"cold storage {self.config.location} failed for {name} ({reason}); check that the storage is "
                "reachable with these credentials, then retry"
            )
            raise ColdStorageFailed(message) from error

    def _read(self, chunks: Sequence[Chunk]) -> list[bytes]:
        first, last = chunks[0], chunks[-1]
        try:
            data = self._objects.read(first.name, first.offset, last.offset + last.size - first.offset)
        except MissingOrForbidden as error:
            raise self._note_damage(first, "is missing, or these credentials may not read it") from error
        except FileNotFoundError as error:
            raise self._note_damage(first, "is missing") from error
        self.fetched_bytes += len(data)
        frames = [data[chunk.offset - first.offset : chunk.offset - first.offset + chunk.size] for chunk in chunks]
        for chunk, frame in zip(chunks, frames, strict=True):
            if blake3(frame).digest() != chunk.digest:
                raise self._note_damage(chunk, f"is damaged in the {chunk.size} bytes at offset {chunk.offset}")
            if self.damaged_chunks.get(chunk.name) == chunk:
                self.damaged_chunks.pop(chunk.name, None)
        return frames

    def _note_damage(self, chunk: Chunk, problem: str) -> ColdStorageFailed:
        self.damaged_chunks[chunk.name] = chunk
        self.failures += 1
        return ColdStorageFailed(
            f"the object {chunk.name} in cold storage {self.config.location} {problem}: check `cold_history` in "
            "cluster.yml, or restore that object from a copy"
        )

    def _read_into_cache(self, chunk: Chunk) -> bytes:
        (data,) = self._read([chunk])
        with self._lock:
            self.cached_bytes += len(data) - len(self._cache.pop(chunk.digest, b""))
            self._cache[chunk.digest] = data
            while self.cached_bytes > self.config.cache_bytes_max:
                self.cached_bytes -= len(self._cache.popitem(last=False)[1])
        return data


def open_cold_storage(config: ClusterConfig, *, outlasts_outages: bool = True) -> ColdStorage | None:
    """Return a cluster's cold storage, or None if it has none. Raises `EngineStopped`."""
    section = config.cold_history
    return ColdStorage(section, outlasts_outages=outlasts_outages) if isinstance(section, ColdHistoryConfig) else None

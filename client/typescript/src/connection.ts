// Makes gRPC calls, with retries, failover between routers, paging and event streams.

import { setMaxListeners } from "node:events";
import { setTimeout as pause } from "node:timers/promises";

import { type ClientReadableStream, status, type ServiceError } from "@grpc/grpc-js";

import type { Ledger } from "./accounts.js";
import { type CallSettings, checkSettings, fetchToken } from "./call-settings.js";
import { decode, encode } from "./contract.js";
import { clientStatus, Fault, isOutage, type Told, toldBy, toldByError } from "./faults.js";
import { LedgerCodes, type LedgerName } from "./ledgers.js";
import { PlacementCache } from "./placement.js";
import type { RequestQueues } from "./request-queues.js";
import type { Routers } from "./routers.js";
import { ATTEMPT_MS_MAX, callUnary, headersOf, identity, isConnected, PACKAGE, pathOf, readStreamHeaders } from "./transport.js";

/** A stream that sends nothing for this long is abandoned, because servers report progress every second or two. */
const STREAM_IDLE_MS_MAX = 5000;
const STREAM_TIMED_OUT = toldBy({ code: status.UNAVAILABLE, message: "the server stopped responding on the event stream", details: [] });
const STREAM_ENDED = toldBy({ code: status.UNAVAILABLE, message: "the server ended the stream", details: [] });
const CLOSED = toldBy({ code: status.UNAVAILABLE, message: "the client is closed", details: [] });
const CANCELLED = clientStatus(status.CANCELLED, "the call was cancelled by its signal");
const PAUSE_FIRST_MS = 20;
const PAUSE_MS_MAX = 500;
const PUSHBACK_MS_MAX = 5000;
/** No attempt starts with less time than this left, because it would only make the outcome unknown. */
const ATTEMPT_MS_MIN = 10;
const ATTEMPT_MAX = 65535;
/** How long a closed client waits for final calls, such as releasing a subscription. */
const CLOSING_MS_MAX = 8000;

/** One page of a list response. */
export interface Page {
  nextPageToken: string;
}

/** Options for a single call. */
interface CallOptions {
  /** The time limit of the call. The default is the client's timeout. */
  timeoutMs?: number;
  /** Whether the call is still allowed while the client is closing. See `holdOpen`. */
  isLast?: boolean;
  /** Whether each attempt gets all the remaining time, because a report that is cut off must start again. */
  isSlow?: boolean;
}

/** The state that the views of a client share. */
class Lifetime {
  readonly streams = new Set<ClientReadableStream<Buffer>>();
  readonly placement = new PlacementCache();
  readonly ledgerCodes = new LedgerCodes();
  isClosed = false;
  isOver = false;
  /** The number of `holdOpen` callers that have not finished their final calls. */
  finalCallers = 0;
  closeTimer: NodeJS.Timeout | undefined;
}

/** Calls the engine's methods by name. */
export class Connection {
  readonly timeoutMs: number;
  readonly #routers: Routers;
  readonly #queues: RequestQueues | undefined;
  readonly #settings: CallSettings;
  readonly #lifetime: Lifetime;
  /** The router at which the next stream starts after a failure. */
  #streamRouter: number | undefined;

  /** Without `queues`, each request has its own call. Throws a TypeError for an invalid setting. */
  constructor(routers: Routers, queues: RequestQueues | undefined, settings: CallSettings, lifetime = new Lifetime()) {
    checkSettings(settings, routers.isSecure);
    if (settings.signal !== undefined) {
      setMaxListeners(0, settings.signal); // Each unfinished call listens to it.
    }
    this.#routers = routers;
    this.#queues = queues;
    this.#settings = { ...settings };
    this.#lifetime = lifetime;
    this.timeoutMs = settings.timeoutMs ?? 10_000;
  }

  /** Returns a view that has other settings. */
  with(settings: CallSettings): Connection {
    return new Connection(this.#routers, this.#queues, { ...this.#settings, ...settings }, this.#lifetime);
  }

  close(): void {
    this.#lifetime.isClosed = true;
    this.#lifetime.streams.forEach((stream) => stream.cancel());
    if (this.#lifetime.finalCallers === 0) {
      this.#end();
    } else {
      this.#lifetime.closeTimer ??= setTimeout(() => this.#end(), CLOSING_MS_MAX).unref();
    }
  }

  /** Keeps the connection open for final calls after `close`. Call the returned function when they are done. */
  holdOpen(): () => void {
    this.#lifetime.finalCallers++;
    return () => {
      this.#lifetime.finalCallers--;
      if (this.#lifetime.isClosed && this.#lifetime.finalCallers === 0) {
        this.#end();
      }
    };
  }

  /** Whether the connection is fully closed, even for final calls. */
  get isOver(): boolean {
    return this.#lifetime.isOver;
  }

  /** Throws a `Fault` if the client is closed or the signal has aborted. */
  requireOpen(unknownIds: readonly string[] = [], isLast = false): void {
    if (isLast ? this.#lifetime.isOver : this.#lifetime.isClosed) {
      throw new Fault(CLOSED, unknownIds.length > 0, unknownIds);
    }
    if (!isLast && this.#settings.signal?.aborted) {
      throw new Fault(CANCELLED, unknownIds.length > 0, unknownIds);
    }
  }

  /** The placement of accounts, which all views share. */
  get placement(): PlacementCache {
    return this.#lifetime.placement;
  }

  /** Reads the placement from the current router if it has expired. A failure keeps the old placement. */
  refreshPlacement(): Promise<void> {
    return this.placement.refresh(async () => {
      const [tokenSource, timeoutMs] = [this.#settings.token, Math.min(this.timeoutMs, ATTEMPT_MS_MAX)];
      const token = tokenSource === undefined ? undefined : await fetchToken(tokenSource, timeoutMs);
      const isUsable = typeof token !== "object" && !this.#lifetime.isClosed;
      return isUsable ? readStreamHeaders(this.#routers.channel(this.#routers.current), token, timeoutMs).catch(() => undefined) : undefined;
    });
  }

  /** Reads all ledgers. */
  async readLedgers(): Promise<Ledger[]> {
    const pages = await Array.fromAsync(this.pages<Page & { ledgers: Ledger[] }>("ListLedgers", {}));
    return pages.flatMap(({ ledgers }) => ledgers.map(({ ledger, code, scale }) => ({ ledger, code, scale })));
  }

  /** Returns copies of the items that have ledger numbers instead of codes. Throws a TypeError for an unknown code. */
  async resolveLedgers<Item extends { ledger?: LedgerName | undefined }>(items: readonly Item[]): Promise<(Item & { ledger: number })[]> {
    const [copies, numbers] = [items.map((item) => ({ ...item })), new Map<LedgerName, number>()];
    for (const copy of copies) {
      if (typeof copy.ledger === "string") {
        const number = numbers.get(copy.ledger) ?? (await this.#lifetime.ledgerCodes.resolve(copy.ledger, this, () => this.readLedgers()));
        numbers.set(copy.ledger, number);
        copy.ledger = number;
      }
    }
    return copies as (Item & { ledger: number })[];
  }

  /** Calls a read method with retries. Throws a `Fault` if it does not succeed in time. */
  read<Response>(method: string, request: object, options: CallOptions = {}): Promise<Response> {
    return this.ask(method, request, [], (response: Response) => [response, undefined], options);
  }

  /** Yields the pages of a list call. `failed` returns the status of a page that must be retried. */
  async *pages<Response extends Page>(
    method: string,
    request: object,
    failed: (page: Response) => Told | undefined = () => undefined,
  ): AsyncGenerator<Response, void, undefined> {
    let { pageToken = "" } = request as { pageToken?: string };
    do {
      const page = await this.ask(method, { ...request, pageToken }, [], (response: Response) => {
        const failure = failed(response);
        return [failure === undefined ? response : undefined, failure];
      });
      yield page;
      pageToken = page.nextPageToken;
    } while (pageToken !== "");
  }

  /**
   * Retries a request with the same ids until it succeeds, fails permanently or times out.
   *
   * `read` converts a response into the value to return, if there is one, and the status that calls for a retry.
   */
  async ask<Response, Value>(
    method: string,
    request: object,
    ids: readonly string[],
    read: (response: Response, mayBeLogged: boolean) => [Value | undefined, Told | undefined],
    { timeoutMs = this.timeoutMs, isLast = false, isSlow = false }: CallOptions = {},
  ): Promise<Value> {
    const untilMs = performance.now() + timeoutMs; // A monotonic clock, which wall-clock changes do not affect.
    let mayBeLogged = false;
    let lastEngineStatus: Told | undefined;
    // An unresponsive router must leave time to try another one.
    let attemptMs = isSlow ? timeoutMs : this.#routers.count > 1 ? Math.min(ATTEMPT_MS_MAX, timeoutMs / 2) : ATTEMPT_MS_MAX;
    const { token: tokenSource, failFast } = this.#settings;
    const signal = isLast ? undefined : this.#settings.signal;
    let [router, queues] = [this.#routers.current, this.#queues];
    let suspectedRouter = -1; // The last failure may concern only this router.
    for (let number = 1; ; number++) {
      const token = tokenSource === undefined ? undefined : await fetchToken(tokenSource, untilMs - performance.now());
      this.requireOpen(mayBeLogged ? ids : [], isLast);
      if (typeof token === "object") {
        throw new Fault(token, mayBeLogged && ids.length > 0, ids);
      }
      const [client, startedMs] = [this.#routers.channel(router), performance.now()];
      const message = { ...request, attempt: Math.min(number, ATTEMPT_MAX) };
      const attempt = { client, token, method, request: message, timeoutMs: Math.min(untilMs - startedMs, attemptMs), signal };
      const reply = await (queues?.send(attempt) ?? callUnary(attempt));
      const [value, failure]: ReturnType<typeof read> = reply.failure ? [undefined, reply.failure] : read(reply.response as Response, mayBeLogged);
      if (failure === undefined) {
        if (suspectedRouter !== router) {
          this.#routers.leave(suspectedRouter);
        }
        this.#routers.recordSuccess(client, token);
        return value!;
      }
      mayBeLogged ||= failure.mayBeLogged;
      if (signal?.aborted) {
        throw new Fault(CANCELLED, mayBeLogged && ids.length > 0, ids);
      }
      // Separate calls would make an overload worse.
      queues = reply.wasQueued || (failure.code === status.RESOURCE_EXHAUSTED && !failure.mayBeLogged) ? queues : undefined;
      if (isConnected(client) && performance.now() - startedMs > attemptMs / 2 && failure.reason !== "GROUP_UNREACHABLE" && !queues) {
        attemptMs *= 2; // A large batch may need more time and would otherwise never finish.
      }
      suspectedRouter = isOutage(failure) || failure.reason === "NOT_READY" ? router : -1;
      const isLocal = reply.wasQueued || reply.isDeclined;
      router = failure.isTransient && !isLocal ? this.#routers.recordFailure(router, client, failure, startedMs) : this.#routers.current;
      const failsFast = failFast && isOutage(failure);
      const pauseMs = failsFast || isLocal ? 0 : pauseAfter(failure, number - 1);
      const isFinal = !failure.isTransient || failure.reason === "QUEUE_FULL" || (failsFast && number >= this.#routers.count);
      if (isFinal || performance.now() + pauseMs + ATTEMPT_MS_MIN >= untilMs) {
        if (value !== undefined) {
          return value;
        }
        throw new Fault(reply.wasQueued ? failure : explainTimeout(failure, lastEngineStatus), mayBeLogged && ids.length > 0, ids);
      }
      lastEngineStatus = failure.reason ? failure : lastEngineStatus;
      await pause(pauseMs, undefined, { signal }).catch(() => undefined); // The next round reports a cancellation.
    }
  }

  /** Yields the responses of a server stream, and throws a `Fault` with the reason when it ends. */
  async *hear<Response>(method: string, request: object): AsyncGenerator<Response, never, undefined> {
    const { token: tokenSource, signal } = this.#settings;
    const token = tokenSource === undefined ? undefined : await fetchToken(tokenSource, this.timeoutMs);
    this.requireOpen();
    if (typeof token === "object") {
      throw new Fault(token, false, []);
    }
    const router = this.#streamRouter ?? this.#routers.current;
    const client = this.#routers.channel(router);
    const data = encode(`${PACKAGE}${method}Request`, request);
    const stream = client.makeServerStreamRequest(pathOf(method), identity, identity, data, headersOf(token));
    const cancel = (): void => stream.cancel();
    stream.on("error", () => undefined); // The iterator reports the error.
    signal?.addEventListener("abort", cancel);
    this.#lifetime.streams.add(stream);
    this.#streamRouter = undefined;
    try {
      const replies = stream[Symbol.asyncIterator]() as AsyncIterator<Buffer>;
      for (;;) {
        const reply = await nextResponse(stream, replies);
        if ("isTransient" in reply) {
          this.requireOpen();
          this.#streamRouter = reply.isTransient ? this.#routers.recordFailure(router, client, reply, performance.now()) : undefined;
          if (reply === STREAM_TIMED_OUT) {
            this.#routers.replace(router, client);
          }
          throw new Fault(reply, false, []);
        }
        const response = decode<Response>(`${PACKAGE}${method}Response`, reply);
        yield response;
      }
    } finally {
      signal?.removeEventListener("abort", cancel);
      this.#lifetime.streams.delete(stream);
      cancel();
    }
  }

  #end(): void {
    clearTimeout(this.#lifetime.closeTimer);
    this.#lifetime.isOver = true;
    this.#routers.close();
  }
}

/** Replaces gRPC's text for a timeout, and adds the last failure that the engine reported. */
function explainTimeout(failure: Told, lastEngineStatus: Told | undefined): Told {
  const before = lastEngineStatus ? `; an earlier attempt failed: ${lastEngineStatus.message}` : "";
  const isTimeout = failure.code === status.DEADLINE_EXCEEDED && failure.reason === "";
  return isTimeout ? { ...failure, message: `no answer came in time${before}` } : failure;
}

/**
 * Returns the backoff in milliseconds after `failures` earlier failures, honoring a delay that the engine requested.
 */
export function pauseAfter(failure: Told | undefined, failures: number): number {
  if (failure?.retryAfterMs) {
    return Math.min(failure.retryAfterMs, PUSHBACK_MS_MAX) * (1 + Math.random() / 2);
  }
  return Math.min(PAUSE_FIRST_MS * 2 ** failures, PAUSE_MS_MAX) * (0.5 + Math.random() / 2);
}

/** Returns the next response of a stream, or the status with which the stream ended. */
async function nextResponse(stream: ClientReadableStream<Buffer>, replies: AsyncIterator<Buffer>): Promise<Buffer | Told> {
  let timedOut = false;
  const idleTimer = setTimeout(() => {
    timedOut = true;
    stream.cancel();
  }, STREAM_IDLE_MS_MAX);
  try {
    const { done, value } = await replies.next();
    return done ? STREAM_ENDED : value;
  } catch (error) {
    return timedOut ? STREAM_TIMED_OUT : toldByError(error as ServiceError);
  } finally {
    clearTimeout(idleTimer);
  }
}

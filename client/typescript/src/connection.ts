// Makes gRPC calls, with retries, failover between routers, paging and event streams.

import { setTimeout as pause } from "node:timers/promises";

import { type Client, type ClientReadableStream, connectivityState, status, type ServiceError } from "@grpc/grpc-js";

import { decode, encode } from "./contract.js";
import { Fault, type Told, toldBy, toldByError } from "./faults.js";
import type { Routers } from "./routers.js";

const PACKAGE = "postingengine.v1.";
const READY = connectivityState.READY;
const ATTEMPT_MS_MAX = 3000;
/** A stream that sends nothing for this long is abandoned, because servers report progress every second or two. */
const STREAM_IDLE_MS_MAX = 5000;
const STREAM_TIMED_OUT = toldBy({ code: status.UNAVAILABLE, message: "the server stopped responding on the event stream", details: [] });
const STREAM_ENDED = toldBy({ code: status.UNAVAILABLE, message: "the server ended the stream", details: [] });
const CLOSED = toldBy({ code: status.UNAVAILABLE, message: "the client is closed", details: [] });
const PAUSE_FIRST_MS = 20;
const PAUSE_MS_MAX = 500;
const PUSHBACK_MS_MAX = 5000;
/** If a call times out and the connection has had no response for this long, the connection is replaced. */
const UNRESPONSIVE_MS_MAX = 1000;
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

/** Calls the methods of PostingService by name. */
export class Connection {
  readonly timeoutMs: number;
  readonly #routers: Routers;
  readonly #streams = new Set<ClientReadableStream<Buffer>>();
  /** The time of the last response, and the start of the first call after it. */
  #lastResponseMs = 0;
  #waitingSinceMs = 0;
  #isClosed = false;
  #isOver = false;
  /** The number of `holdOpen` callers that have not finished their final calls. */
  #finalCallers = 0;
  #closeTimer: NodeJS.Timeout | undefined;

  /** `timeoutMs` is the time limit of a call, including retries. */
  constructor(routers: Routers, timeoutMs: number) {
    this.#routers = routers;
    this.timeoutMs = timeoutMs;
  }

  close(): void {
    this.#isClosed = true;
    this.#streams.forEach((stream) => stream.cancel());
    if (this.#finalCallers === 0) {
      this.#end();
    } else {
      this.#closeTimer ??= setTimeout(() => this.#end(), CLOSING_MS_MAX).unref();
    }
  }

  /** Keeps the connection open for final calls after `close`. Call the returned function when they are done. */
  holdOpen(): () => void {
    this.#finalCallers++;
    return () => {
      this.#finalCallers--;
      if (this.#isClosed && this.#finalCallers === 0) {
        this.#end();
      }
    };
  }

  /** Whether the connection is fully closed, even for final calls. */
  get isOver(): boolean {
    return this.#isOver;
  }

  /** Throws a `Fault` if the client is closed. */
  requireOpen(): void {
    if (this.#isClosed) {
      throw new Fault(CLOSED, false, []);
    }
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
    let pageToken = "";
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
    for (let attempt = 1; ; attempt++) {
      if (isLast ? this.#isOver : this.#isClosed) {
        throw new Fault(CLOSED, mayBeLogged && ids.length > 0, ids);
      }
      const client = this.#routers.current;
      this.#waitingSinceMs = this.#lastResponseMs >= this.#waitingSinceMs ? performance.now() : this.#waitingSinceMs;
      const data = encode(`${PACKAGE}${method}Request`, { ...request, attempt: Math.min(attempt, ATTEMPT_MAX) });
      let value: Value | undefined;
      let failure: Told | undefined;
      const startedMs = performance.now();
      const reply = await call(client, method, data, Math.min(untilMs - startedMs, attemptMs));
      const isConnected = client.getChannel().getConnectivityState(false) === READY;
      if (isConnected && performance.now() - startedMs > attemptMs / 2) {
        attemptMs *= 2; // A large batch may need more time and would otherwise never finish.
      }
      if (reply instanceof Error) {
        failure = toldByError(reply, this.#isOver || isConnected);
      } else {
        [value, failure] = read(decode<Response>(`${PACKAGE}${method}Response`, reply), mayBeLogged);
      }
      this.#failOverAfter(failure, client);
      if (!(reply instanceof Error) || failure!.code !== status.DEADLINE_EXCEEDED || failure!.reason !== "") {
        this.#lastResponseMs = performance.now();
      } else {
        if (performance.now() - Math.max(this.#waitingSinceMs, this.#lastResponseMs) >= UNRESPONSIVE_MS_MAX) {
          this.#reconnect(client);
        }
        const before = lastEngineStatus ? `; an earlier attempt failed: ${lastEngineStatus.message}` : "";
        failure = { ...failure!, message: `no answer came in time${before}` };
      }
      lastEngineStatus = failure?.reason ? failure : lastEngineStatus;
      const pauseMs = pauseAfter(failure, attempt - 1);
      const isOver = !failure?.isTransient || performance.now() + pauseMs + ATTEMPT_MS_MIN >= untilMs;
      if (isOver && value !== undefined) {
        return value;
      }
      mayBeLogged ||= failure!.mayBeLogged;
      if (isOver) {
        throw new Fault(failure!, mayBeLogged && ids.length > 0, ids);
      }
      await pause(pauseMs);
    }
  }

  /** Yields the responses of a server stream, and throws a `Fault` with the reason when it ends. */
  async *hear<Response>(method: string, request: object): AsyncGenerator<Response, never, undefined> {
    this.requireOpen();
    const client = this.#routers.current;
    const data = encode(`${PACKAGE}${method}Request`, request);
    const stream = client.makeServerStreamRequest(pathOf(method), identity, identity, data);
    stream.on("error", () => undefined); // The iterator reports the error.
    this.#streams.add(stream);
    try {
      const replies = stream[Symbol.asyncIterator]() as AsyncIterator<Buffer>;
      for (;;) {
        const reply = await nextResponse(stream, replies);
        if ("isTransient" in reply) {
          this.#failOverAfter(reply, client);
          if (reply === STREAM_TIMED_OUT) {
            this.#reconnect(client);
          }
          throw new Fault(this.#isClosed ? CLOSED : reply, false, []);
        }
        yield decode<Response>(`${PACKAGE}${method}Response`, reply);
      }
    } finally {
      this.#streams.delete(stream);
      stream.cancel();
    }
  }

  #end(): void {
    clearTimeout(this.#closeTimer);
    this.#isOver = true;
    this.#routers.close();
  }

  /** Moves to the next router after a failure that another router may not have. Overload is not such a failure. */
  #failOverAfter(failure: Told | undefined, client: Client): void {
    if (failure?.isTransient && failure.code !== status.RESOURCE_EXHAUSTED) {
      this.#routers.failOver(client);
    }
  }

  /**
   * Replaces a connection that a NAT or a dead host dropped silently. It reconnects once, however many calls notice.
   */
  #reconnect(stalled: Client): void {
    if (!this.#isClosed && this.#routers.replace(stalled)) {
      this.#lastResponseMs = performance.now();
    }
  }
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

/** Makes one attempt of a unary call, and returns the response or the error. */
function call(client: Client, method: string, data: Buffer, timeoutMs: number): Promise<Buffer | ServiceError> {
  const deadline = Date.now() + timeoutMs;
  return new Promise((resolve) => {
    client.makeUnaryRequest(pathOf(method), identity, identity, data, { deadline }, (error, reply) => resolve(error ?? reply!));
  });
}

function identity(bytes: Buffer): Buffer {
  return bytes;
}

function pathOf(method: string): string {
  return `/${PACKAGE}PostingService/${method}`;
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

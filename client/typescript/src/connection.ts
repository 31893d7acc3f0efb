// The connection to a router or node: asks until there is an answer or the time is over, and hears what a server tells.

import { setTimeout as pause } from "node:timers/promises";

import { type ChannelCredentials, Client, type ClientReadableStream, connectivityState, status, type ServiceError } from "@grpc/grpc-js";

import { decode, encode } from "./contract.js";
import { Fault, type Told, toldBy, toldByError } from "./faults.js";

const PACKAGE = "postingengine.v1.";
const READY = connectivityState.READY;
const ATTEMPT_MS_MAX = 3000;
/** Servers tell how far they are every second or two: one that says nothing for so long is left. */
const SILENT_MS_MAX = 5000;
const SILENT = toldBy({ code: status.UNAVAILABLE, message: "the server that tells events fell silent", details: [] });
const ENDED = toldBy({ code: status.UNAVAILABLE, message: "the server ended the stream", details: [] });
const CLOSED = toldBy({ code: status.UNAVAILABLE, message: "the client is closed", details: [] });
const PAUSE_FIRST_MS = 20;
const PAUSE_MS_MAX = 500;
const PUSHBACK_MS_MAX = 5000;
/** A connection on which nothing was answered for so long when a call's time is over is left for a new one. */
const QUIET_MS_MAX = 1000;
/** With less time left, one more attempt would only make the outcome unknown. */
const ATTEMPT_MS_MIN = 10;
const ATTEMPT_MAX = 65535;
/** So long a closed client waits for what is to be said at the end. */
const CLOSING_MS_MAX = 8000;

/** A part of a list. */
export interface Page {
  nextPageToken: string;
}

/** How to ask. */
interface How {
  /** Left out: as long as a call of this client may take. */
  timeoutMs?: number;
  /** Whether it may be said at the end, see `holdOpen`. */
  isLast?: boolean;
}

/** Calls the rpcs of the contract by their names. */
export class Connection {
  readonly timeoutMs: number;
  readonly #address: string;
  readonly #credentials: ChannelCredentials;
  readonly #streams = new Set<ClientReadableStream<Buffer>>();
  #client: Client;
  /** When anything was answered last, and when the first call began that came since. */
  #heardMs = 0;
  #askedMs = 0;
  #isClosed = false;
  #isOver = false;
  /** How many have something to say at the end. */
  #held = 0;
  #ending: NodeJS.Timeout | undefined;

  /** `timeoutMs`: how long a call may take, retries included. */
  constructor(address: string, shown: ChannelCredentials, timeoutMs: number) {
    this.#address = address;
    this.#credentials = shown;
    this.timeoutMs = timeoutMs;
    this.#client = this.#connect();
  }

  close(): void {
    this.#isClosed = true;
    this.#streams.forEach((stream) => stream.cancel());
    if (this.#held === 0) {
      this.#end();
    } else {
      this.#ending ??= setTimeout(() => this.#end(), CLOSING_MS_MAX).unref();
    }
  }

  /** Lets somebody say a last thing once the client is closed; returns what to call when it is said. */
  holdOpen(): () => void {
    this.#held++;
    return () => {
      this.#held--;
      if (this.#isClosed && this.#held === 0) {
        this.#end();
      }
    };
  }

  /** Whether nothing can be said any more. */
  get isOver(): boolean {
    return this.#isOver;
  }

  /** Throws a `Fault` once the client is closed. */
  requireOpen(): void {
    if (this.#isClosed) {
      throw new Fault(CLOSED, false, []);
    }
  }

  /** Reads something; throws a `Fault` where nobody answers in time. */
  read<Response>(method: string, request: object, how: How = {}): Promise<Response> {
    return this.ask(method, request, [], (response: Response) => [response, undefined], how);
  }

  /** Reads page after page. `failed` says why one has to be asked for again, if it does. */
  async *pages<Response extends Page>(
    method: string,
    request: object,
    failed: (page: Response) => Told | undefined = () => undefined,
  ): AsyncGenerator<Response, void, undefined> {
    let pageToken = "";
    do {
      const page = await this.ask(method, { ...request, pageToken }, [], (response: Response) => {
        const told = failed(response);
        return [told === undefined ? response : undefined, told];
      });
      yield page;
      pageToken = page.nextPageToken;
    } while (pageToken !== "");
  }

  /**
   * Asks until nothing is left that asking again may help, or the time is over: always the same request, with the same
   * ids. `read` returns what to answer, if anything, and why to ask again.
   */
  async ask<Response, Value>(
    method: string,
    request: object,
    ids: readonly string[],
    read: (response: Response, mayBeLogged: boolean) => [Value | undefined, Told | undefined],
    { timeoutMs = this.timeoutMs, isLast = false }: How = {},
  ): Promise<Value> {
    const untilMs = performance.now() + timeoutMs; // whatever becomes of the clock
    let mayBeLogged = false;
    let engineTold: Told | undefined;
    let attemptMs = ATTEMPT_MS_MAX;
    for (let attempt = 1; ; attempt++) {
      if (isLast ? this.#isOver : this.#isClosed) {
        throw new Fault(CLOSED, mayBeLogged && ids.length > 0, ids);
      }
      const client = this.#client;
      this.#askedMs = this.#heardMs >= this.#askedMs ? performance.now() : this.#askedMs;
      const data = encode(`${PACKAGE}${method}Request`, { ...request, attempt: Math.min(attempt, ATTEMPT_MAX) });
      let value: Value | undefined;
      let told: Told | undefined;
      const begunMs = performance.now();
      const answer = await this.#call(method, data, Math.min(untilMs - begunMs, attemptMs));
      if (performance.now() - begunMs > attemptMs / 2) {
        attemptMs *= 2; // thousands of transfers may take longer, and would never be answered
      }
      if (answer instanceof Error) {
        told = toldByError(answer, this.#isOver || client.getChannel().getConnectivityState(false) === READY);
      } else {
        [value, told] = read(decode<Response>(`${PACKAGE}${method}Response`, answer), mayBeLogged);
      }
      if (!(answer instanceof Error) || told!.code !== status.DEADLINE_EXCEEDED || told!.reason !== "") {
        this.#heardMs = performance.now();
      } else {
        if (performance.now() - Math.max(this.#askedMs, this.#heardMs) >= QUIET_MS_MAX) {
          this.#leave(client);
        }
        const before = engineTold ? `; an earlier attempt failed: ${engineTold.message}` : "";
        told = { ...told!, message: `no answer came in time${before}` };
      }
      engineTold = told?.reason ? told : engineTold;
      const pauseMs = pauseAfter(told, attempt - 1);
      const isOver = !told?.isTransient || performance.now() + pauseMs + ATTEMPT_MS_MIN >= untilMs;
      if (isOver && value !== undefined) {
        return value;
      }
      mayBeLogged ||= told!.mayBeLogged;
      if (isOver) {
        throw new Fault(told!, mayBeLogged && ids.length > 0, ids);
      }
      await pause(pauseMs);
    }
  }

  /** Yields what a server tells; throws a `Fault` that says why it ended. */
  async *hear<Response>(method: string, request: object): AsyncGenerator<Response, never, undefined> {
    this.requireOpen();
    const client = this.#client;
    const data = encode(`${PACKAGE}${method}Request`, request);
    const stream = client.makeServerStreamRequest(pathOf(method), same, same, data);
    stream.on("error", () => undefined); // who iterates is told, and nobody else need be
    this.#streams.add(stream);
    try {
      const answers = stream[Symbol.asyncIterator]() as AsyncIterator<Buffer>;
      for (;;) {
        const answer = await next(stream, answers);
        if ("isTransient" in answer) {
          if (answer === SILENT) {
            this.#leave(client);
          }
          throw new Fault(this.#isClosed ? CLOSED : answer, false, []);
        }
        yield decode<Response>(`${PACKAGE}${method}Response`, answer);
      }
    } finally {
      this.#streams.delete(stream);
      stream.cancel();
    }
  }

  #end(): void {
    clearTimeout(this.#ending);
    this.#isOver = true;
    this.#client.close();
  }

  #call(method: string, data: Buffer, timeoutMs: number): Promise<Buffer | ServiceError> {
    const deadline = Date.now() + timeoutMs;
    return new Promise((resolve) => {
      this.#client.makeUnaryRequest(pathOf(method), same, same, data, { deadline }, (error, answer) =>
        resolve(error ?? answer!),
      );
    });
  }

  /** Connects anew where a connection has gone silent, behind a NAT or with its host: once, however many calls notice. */
  #leave(silent: Client): void {
    if (silent === this.#client && !this.#isClosed) {
      silent.close(); // what is under way on it may still be answered
      this.#client = this.#connect();
      this.#heardMs = performance.now();
    }
  }

  #connect(): Client {
    return new Client(this.#address, this.#credentials, {
      "grpc.keepalive_time_ms": 10_000,
      "grpc.keepalive_timeout_ms": 3000,
      "grpc.enable_http_proxy": 0,
      "grpc.enable_retries": 0,
      "grpc.use_local_subchannel_pool": 1,
      "grpc.initial_reconnect_backoff_ms": 100,
      "grpc.max_reconnect_backoff_ms": 500,
      "grpc.max_receive_message_length": 16 << 20,
    });
  }
}

/** Returns how long to wait after so many failures before this one: never less than the engine asks for. */
export function pauseAfter(told: Told | undefined, failures: number): number {
  if (told?.retryAfterMs) {
    return Math.min(told.retryAfterMs, PUSHBACK_MS_MAX) * (1 + Math.random() / 2);
  }
  return Math.min(PAUSE_FIRST_MS * 2 ** failures, PAUSE_MS_MAX) * (0.5 + Math.random() / 2);
}

function same(bytes: Buffer): Buffer {
  return bytes;
}

function pathOf(method: string): string {
  return `/${PACKAGE}PostingService/${method}`;
}

/** Returns the next answer of a stream, or why there is none. */
async function next(stream: ClientReadableStream<Buffer>, answers: AsyncIterator<Buffer>): Promise<Buffer | Told> {
  let isSilent = false;
  const silence = setTimeout(() => {
    isSilent = true;
    stream.cancel();
  }, SILENT_MS_MAX);
  try {
    const { done, value } = await answers.next();
    return done ? ENDED : value;
  } catch (error) {
    return isSilent ? SILENT : toldByError(error as ServiceError);
  } finally {
    clearTimeout(silence);
  }
}

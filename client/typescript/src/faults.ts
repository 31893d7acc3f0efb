// Faults: why there is no outcome. A refusal is no fault: it is an outcome, and a value.

import { status, type ServiceError } from "@grpc/grpc-js";

import { decode } from "./contract.js";

/** Asking again cannot help, whoever says so. */
const HOPELESS: ReadonlySet<number> = new Set([status.UNAUTHENTICATED, status.PERMISSION_DENIED, status.UNIMPLEMENTED]);
const TRANSIENT: ReadonlySet<number> = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.RESOURCE_EXHAUSTED,
  status.ABORTED,
  status.CANCELLED,
  status.UNKNOWN,
  status.INTERNAL,
]);

/** What one status says. */
export interface Told {
  code: number;
  message: string;
  /** In UPPER_SNAKE_CASE; empty if the status is not the engine's. */
  reason: string;
  /** Whether the request may have taken effect: only the engine's own word denies it. */
  mayBeLogged: boolean;
  /** Whether asking again may help. */
  isTransient: boolean;
  retryAfterMs: number | undefined;
}

/** There is no outcome. Where it is unknown, ask again with the same ids, for ever if need be: the money moves once. */
export class Fault extends Error {
  /** What the last status said. */
  readonly told: Told;
  /** The gRPC status code. */
  readonly code: number;
  readonly reason: string;
  /** The ids whose outcome is unknown, also those that the client made. */
  readonly ids: readonly string[];

  constructor(told: Told, mayBeUnknown: boolean, ids: readonly string[]) {
    const outcomeUnknown = mayBeUnknown && (told.code !== status.INVALID_ARGUMENT || told.mayBeLogged); // it was so before
    const named = ids.length > 3 ? `${ids.slice(0, 3).join(", ")} and ${ids.length - 3} more` : ids.join(", ");
    super(told.message + (outcomeUnknown ? `; the outcome is unknown: ask again with the same id ${named}` : ""));
    this.name = "Fault";
    this.told = told;
    this.code = told.code;
    this.reason = told.reason;
    this.ids = outcomeUnknown ? ids : [];
  }

  /** Whether the same call, with the same ids, may succeed later, also where nothing was sent. */
  get retryable(): boolean {
    return this.outcomeUnknown || this.told.isTransient;
  }

  /** Whether the request may have taken effect, or still may. */
  get outcomeUnknown(): boolean {
    return this.ids.length > 0;
  }
}

/** A status on the wire. */
export interface StatusMessage {
  code: number;
  message: string;
  details: { type_url: string; value: Buffer }[]; // protobufjs names them so
}

/** Reads the status of an item. */
export function toldBy(one: StatusMessage): Told {
  let reason = "";
  let logged = "unknown";
  let retryAfterMs: number | undefined;
  for (const { type_url: typeUrl, value } of one.details) {
    if (typeUrl.endsWith("/google.rpc.ErrorInfo")) {
      const info = decode<{ reason: string; domain: string; metadata: Record<string, string> }>("google.rpc.ErrorInfo", value);
      if (info.domain === "postingengine") {
        reason = info.reason;
        logged = info.metadata["logged"] ?? "unknown";
      }
    } else if (typeUrl.endsWith("/google.rpc.RetryInfo")) {
      const { retryDelay } = decode<{ retryDelay: { seconds: string; nanos: number } }>("google.rpc.RetryInfo", value);
      retryAfterMs = Number(retryDelay.seconds) * 1000 + retryDelay.nanos / 1e6;
    }
  }
  const mayPass = TRANSIENT.has(one.code) || reason === "" || retryAfterMs !== undefined; // proxies say anything
  const isTransient = mayPass && !HOPELESS.has(one.code);
  return { code: one.code, message: one.message, reason, mayBeLogged: logged !== "no", isTransient, retryAfterMs };
}

/** What grpc-js says where there was no connection to send a call by. */
const UNCONNECTED = /^(No connection established|Name resolution failed)/;

const HTTP_413 = "Received HTTP status code 413";
const TOO_LARGE: Told = {
  code: status.FAILED_PRECONDITION,
  message: "a proxy takes no request of this size (HTTP 413): send smaller batches, or raise its limit",
  reason: "TOO_LARGE_FOR_PROXY",
  mayBeLogged: true,
  isTransient: false,
  retryAfterMs: undefined,
};

/** Matches the text with which the gRPC libraries report a message above their size limit. */
const OVER_SIZE_LIMIT = /message (after decompression |with a size )?larger than|message exceeds maximum size|decompresses to a size larger/;
/** Matches if the message was the request. Otherwise the message may be the response to a request that took effect. */
const REQUEST_OVER_SIZE_LIMIT = /SERVER: Received message/;

/** Returns a permanent failure for gRPC's size limit, which gRPC reports with the same code as overload. */
function messageTooLarge(details: string): Told {
  const isRequest = REQUEST_OVER_SIZE_LIMIT.test(details);
  return {
    code: isRequest ? status.OUT_OF_RANGE : status.FAILED_PRECONDITION,
    message: `a message is too large for gRPC (${details}): send or request fewer items per call`,
    reason: "MESSAGE_TOO_LARGE",
    mayBeLogged: !isRequest,
    isTransient: false,
    retryAfterMs: undefined,
  };
}

/** Reads the status of a failed call. `isConnected`: whether there is a connection, by which a proxy may say anything. */
export function toldByError(error: ServiceError, isConnected = true): Told {
  const [packed] = error.metadata.get("grpc-status-details-bin");
  if (packed instanceof Buffer) {
    return toldBy(decode<StatusMessage>("google.rpc.Status", packed));
  }
  if (error.details === HTTP_413) {
    return TOO_LARGE;
  }
  if (error.code === status.RESOURCE_EXHAUSTED && OVER_SIZE_LIMIT.test(error.details)) {
    return messageTooLarge(error.details);
  }
  const told = toldBy({ code: error.code, message: error.details, details: [] });
  if (!UNCONNECTED.test(error.details) || isConnected) {
    return told;
  }
  // grpc-js says the same of a closed port as of a handshake that failed.
  const message = `${error.details.replace(/\.? Resolution note: $/, "")}; is a router there, and does it take your certificate?`;
  return { ...told, message, mayBeLogged: false };
}

// Errors for requests that have no outcome. A refusal is an outcome, and is returned rather than thrown.

import { status, type ServiceError } from "@grpc/grpc-js";

import { decode } from "./contract.js";

/** Status codes for which a retry cannot help, whether they come from the engine or from a proxy. */
const PERMANENT_CODES: ReadonlySet<number> = new Set([status.UNAUTHENTICATED, status.PERMISSION_DENIED, status.UNIMPLEMENTED]);
const TRANSIENT_CODES: ReadonlySet<number> = new Set([
  status.UNAVAILABLE,
  status.DEADLINE_EXCEEDED,
  status.RESOURCE_EXHAUSTED,
  status.ABORTED,
  status.CANCELLED,
  status.UNKNOWN,
  status.INTERNAL,
]);

/** The parsed status of a failed call or item. */
export interface Told {
  code: number;
  message: string;
  /** The engine's error reason in UPPER_SNAKE_CASE, or empty if the status did not come from the engine. */
  reason: string;
  /** Whether the request may have taken effect. Only an explicit statement of the engine rules that out. */
  mayBeLogged: boolean;
  /** Whether a retry may succeed. */
  isTransient: boolean;
  retryAfterMs: number | undefined;
}

/**
 * Thrown if a request has no outcome. If `outcomeUnknown` is true, retry with the same `ids`: money moves at most once.
 */
export class Fault extends Error {
  /** The status of the last attempt. */
  readonly told: Told;
  /** The gRPC status code. */
  readonly code: number;
  readonly reason: string;
  /** The ids whose outcome is unknown, including ids that the client generated. Retry with these. */
  readonly ids: readonly string[];

  constructor(told: Told, mayBeUnknown: boolean, ids: readonly string[]) {
    // A request that is invalid now was equally invalid in every earlier attempt.
    const outcomeUnknown = mayBeUnknown && (told.code !== status.INVALID_ARGUMENT || told.mayBeLogged);
    const listedIds = ids.length > 3 ? `${ids.slice(0, 3).join(", ")} and ${ids.length - 3} more` : ids.join(", ");
    super(told.message + (outcomeUnknown ? `; the outcome is unknown: retry with the same id ${listedIds}` : ""));
    this.name = "Fault";
    this.told = told;
    this.code = told.code;
    this.reason = told.reason;
    this.ids = outcomeUnknown ? ids : [];
  }

  /** Whether the same call with the same ids may succeed later. */
  get retryable(): boolean {
    return this.outcomeUnknown || this.told.isTransient;
  }

  /** Whether the request may have taken effect, or still may. */
  get outcomeUnknown(): boolean {
    return this.ids.length > 0;
  }
}

/** Returns the status of a request that the client has not sent. */
export function clientStatus(code: number, message: string): Told {
  return { ...toldBy({ code, message, details: [] }), mayBeLogged: false };
}

/** Distinguishes a group that is known to be down from a group that has missed one deadline. */
const OUTAGE_RETRY_MS = 500;

/** Returns whether a request needs a group that is known to be down. */
export function isOutage(failure: Told | undefined): boolean {
  return failure?.reason === "GROUP_UNREACHABLE" && failure.retryAfterMs === OUTAGE_RETRY_MS;
}

/** The protobuf form of a google.rpc.Status. */
export interface StatusMessage {
  code: number;
  message: string;
  details: { type_url: string; value: Buffer }[]; // protobufjs keeps this name in snake case.
}

/** Parses a google.rpc.Status and its error details. */
export function toldBy(statusMessage: StatusMessage): Told {
  let reason = "";
  let logged = "unknown";
  let retryAfterMs: number | undefined;
  for (const { type_url: typeUrl, value } of statusMessage.details) {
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
  // A status without a reason may come from a proxy, so its code is not reliable.
  const mayRetry = TRANSIENT_CODES.has(statusMessage.code) || reason === "" || retryAfterMs !== undefined;
  const isTransient = mayRetry && !PERMANENT_CODES.has(statusMessage.code);
  return { code: statusMessage.code, message: statusMessage.message, reason, mayBeLogged: logged !== "no", isTransient, retryAfterMs };
}

/** Matches the error text of grpc-js when it had no connection on which to send a call. */
const CONNECT_FAILURE = /^(No connection established|Name resolution failed)/;

const HTTP_413 = "Received HTTP status code 413";
const TOO_LARGE: Told = {
  code: status.FAILED_PRECONDITION,
  message: "a proxy rejected the request as too large (HTTP 413): send smaller batches, or raise its limit",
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

/**
 * Parses the status of a failed call. If `isConnected`, a connection error may come from a proxy, so the call may have
 * been sent.
 */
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
  if (!CONNECT_FAILURE.test(error.details) || isConnected) {
    return told;
  }
  // grpc-js reports a closed port and a failed handshake with the same text.
  const message = `${error.details.replace(/\.? Resolution note: $/, "")}; is a router there, and does it take your certificate?`;
  return { ...told, message, mayBeLogged: false };
}

// Makes one attempt of a gRPC call.

import { type Client, connectivityState, Metadata, type ServiceError } from "@grpc/grpc-js";

import { decode, encode } from "./contract.js";
import { type Told, toldByError } from "./faults.js";

export const PACKAGE = "postingengine.v1.";
/** How long the client waits for one router before it tries the next. */
export const ATTEMPT_MS_MAX = 3000;
const ADMIN_METHODS = ["ReadDays", "CloseDay", "ReportDay", "ReadBookSettings", "SetChart", "LockPeriod", "UnlockPeriod"];

/** One attempt of a request at one router. */
export interface Attempt {
  client: Client;
  token: string | undefined;
  method: string;
  request: object;
  timeoutMs: number;
  signal?: AbortSignal | undefined;
}

/** The decoded response of an attempt, or its failure. */
export interface Reply {
  response?: unknown;
  failure?: Told;
  /** Whether the attempt ended while it was waiting for a shared call. */
  wasQueued?: boolean;
  /** Whether the request needs its own call, because the server has declined a shared call. */
  isDeclined?: boolean;
}

/** Sends a request in a call of its own. */
export function callUnary({ client, token, method, request, timeoutMs, signal }: Attempt): Promise<Reply> {
  const data = encode(`${PACKAGE}${method}Request`, request);
  const parse = (bytes: Buffer): unknown => decode(`${PACKAGE}${method}Response`, bytes);
  return new Promise((resolve) => {
    const options = { deadline: Date.now() + timeoutMs };
    const call = client.makeUnaryRequest(pathOf(method), identity, parse, data, headersOf(token), options, (error, response) => {
      signal?.removeEventListener("abort", cancel);
      resolve(error ? { failure: failureOf(error, client) } : { response });
    });
    const cancel = (): void => call.cancel();
    signal?.addEventListener("abort", cancel);
  });
}

/** Parses the error of a call. A closed channel no longer shows whether it had a connection. */
export function failureOf(error: ServiceError, client: Client): Told {
  return toldByError(error, isConnected(client) || isShutDown(client));
}

export function isConnected(client: Client): boolean {
  return client.getChannel().getConnectivityState(false) === connectivityState.READY;
}

export function isShutDown(client: Client): boolean {
  return client.getChannel().getConnectivityState(false) === connectivityState.SHUTDOWN;
}

export function headersOf(token: string | undefined): Metadata {
  const headers = new Metadata();
  if (token !== undefined) {
    headers.set("authorization", `Bearer ${token}`);
  }
  return headers;
}

export function identity(bytes: Buffer): Buffer {
  return bytes;
}

export function pathOf(method: string): string {
  return `/${PACKAGE}${ADMIN_METHODS.includes(method) ? "AdminService" : "PostingService"}/${method}`;
}

/** Opens and ends an empty posting stream, and returns its response headers, or undefined if none arrive. */
export function readStreamHeaders(client: Client, token: string | undefined, timeoutMs: number): Promise<Metadata | undefined> {
  return new Promise((resolve) => {
    const stream = client.makeBidiStreamRequest(pathOf("StreamTransfers"), identity, identity, headersOf(token), { deadline: Date.now() + timeoutMs });
    stream.on("metadata", resolve).on("status", () => resolve(undefined)).on("error", () => resolve(undefined));
    stream.resume().end();
  });
}

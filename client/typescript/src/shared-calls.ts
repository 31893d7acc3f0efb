// Sends the requests of several callers in one call.
// client/postingengine/common/read_frames.py gives the format of the frames.

import { clearTimeout, setTimeout } from "node:timers";

import { type ServiceError, status } from "@grpc/grpc-js";

import { decode, encode } from "./contract.js";
import { clientStatus, type StatusMessage, type Told, toldBy } from "./faults.js";
import type { PaymentRequest } from "./payments.js";
import { type Attempt, ATTEMPT_MS_MAX, callUnary, failureOf, headersOf, identity, PACKAGE, pathOf, type Reply } from "./transport.js";

const CHAIN_LEGS_MAX = 64;
export const SHARED_PAYMENTS_MAX = 128;
const PAYMENT_BYTES_MAX = 4096;
/** A payment with less time gets its own call, because a slow payment may delay a shared call. */
const PAYMENT_TIME_MS_MIN = 500;
/** A shared call of payments delays the next one at most this long, because all of its payments may be slow. */
const PAYMENT_CALL_WAIT_MS_MAX = 100;
const FULL_PAYMENT_CALL_WAIT_MS_MAX = 10;
const READ_BYTES_MAX = 1024;
const RESULT_BYTES_MAX = 16 << 20;
/** The index of a method is its number in a frame. */
const READ_METHODS = [
  ...["GetAccounts", "GetTransfers", "GetTransferBalances", "GetBalanceAt", "ListTransfers"],
  ...["ListEntries", "ListAccounts", "GetTransferHistory", "GetChain", "ListAccountChanges"],
];
/** The flags in the upper half of a result's number. */
const CONTINUED = 1 << 30;
const FAILED = 1 << 31;
const DECLINED = clientStatus(status.UNAVAILABLE, "the server declined a call that several requests shared");
const MALFORMED = toldBy({ code: status.UNKNOWN, message: "the server's response to a shared call is malformed", details: [] });

/** The fields of a PostTransfersRequest that matter for sharing. */
export interface PostMessage {
  transfers: { flags: string[] }[];
  withBalances?: boolean;
  strictOrder?: boolean;
}

/** One caller's part of a shared call. Only the first call of `finish` counts. */
export interface SharedRequest {
  attempt: Attempt;
  /** The transfers, the one payment, or the one serialized read. */
  items: readonly object[];
  untilMs: number;
  finish(reply: Reply): void;
}

/**
 * Returns the items of a small read, a transfer, a short and complete chain, or a small payment's first attempt, and no
 * items for other requests. A batch keeps its own call, because the engine does not order the items of a shared call.
 */
export function listShareableItems({ method, request, timeoutMs }: Attempt): readonly object[] {
  if (method === "PostPayments") {
    const { payments, dryRun, attempt } = request as { payments: PaymentRequest[]; dryRun?: boolean; attempt: number };
    return payments.length === 1 && !dryRun && attempt === 1 && timeoutMs >= PAYMENT_TIME_MS_MIN ? payments.filter(isSmallPayment) : [];
  }
  if (method === "PostTransfers") {
    const { transfers, strictOrder } = request as PostMessage;
    const isChain = transfers.every(({ flags }, index) => flags.includes("TRANSFER_FLAG_LINKED") === index < transfers.length - 1);
    return isChain && !strictOrder && transfers.length <= CHAIN_LEGS_MAX ? transfers : [];
  }
  return READ_METHODS.includes(method) ? [encode(`${PACKAGE}${method}Request`, request)].filter(({ length }) => length <= READ_BYTES_MAX) : [];
}

/** Posts the transfers, and returns after the response. */
export async function sendPosts(batch: readonly SharedRequest[]): Promise<void> {
  const { attempt } = batch[0]!;
  const request = { ...attempt.request, transfers: batch.flatMap(({ items }) => items), attempt: 1, shared: true };
  const { response, failure } = await callUnary({ ...attempt, request, timeoutMs: ATTEMPT_MS_MAX, signal: undefined });
  const results = (response as { results: object[] } | undefined)?.results;
  if (results?.length !== request.transfers.length) {
    return failAll(batch, failure ?? MALFORMED);
  }
  batch.forEach(({ items, finish }) => finish({ response: { results: results.splice(0, items.length) } }));
}

function isSmallPayment(payment: PaymentRequest): boolean {
  const { sources = [], destinations = [] } = payment.pay ?? {};
  const payees = destinations.reduce((count, { fees = [] }) => count + 1 + fees.length, 0);
  const legs = sources.length * payees + (payment.conditions?.length ?? 0);
  return legs <= CHAIN_LEGS_MAX && encode(`${PACKAGE}Payment`, payment).length <= PAYMENT_BYTES_MAX;
}

/** Posts the payments, and returns when the next call may start. */
export function sendPayments(batch: readonly SharedRequest[]): Promise<void> {
  return new Promise((resolve) => {
    const timer = setTimeout(resolve, batch.length === SHARED_PAYMENTS_MAX ? FULL_PAYMENT_CALL_WAIT_MS_MAX : PAYMENT_CALL_WAIT_MS_MAX);
    void callPayments(batch).finally(() => {
      clearTimeout(timer);
      resolve();
    });
  });
}

/** Uses the earliest deadline, so that the server returns its outcomes in time for every caller. */
async function callPayments(batch: readonly SharedRequest[]): Promise<void> {
  const { attempt } = batch[0]!;
  const request = { ...attempt.request, payments: batch.flatMap(({ items }) => items), shared: true };
  const timeoutMs = Math.max(Math.min(...batch.map(({ untilMs }) => untilMs)) - performance.now(), PAYMENT_TIME_MS_MIN);
  const { response, failure } = await callUnary({ ...attempt, request, timeoutMs, signal: undefined });
  const results = (response as { results: { fault?: StatusMessage | null }[] } | undefined)?.results;
  if (results?.length !== batch.length) {
    return failAll(batch, failure ?? MALFORMED);
  }
  results.forEach((result, index) => (result.fault ? failAll([batch[index]!], toldBy(result.fault)) : batch[index]!.finish({ response: { results: [result] } })));
}

/** Sends the reads, and returns as soon as the router accepts the call, so that a slow read delays no later read. */
export function sendReads(batch: readonly SharedRequest[]): Promise<void> {
  const { client, token } = batch[0]!.attempt;
  const stream = client.makeBidiStreamRequest(pathOf("StreamReads"), identity, identity, headersOf(token), { deadline: Date.now() + ATTEMPT_MS_MAX });
  let pieces: Buffer = Buffer.alloc(0);
  stream.on("data", (frame: Buffer) => {
    try {
      pieces = deliverFrame(frame, pieces, batch);
    } catch {
      failAll(batch, MALFORMED);
      stream.cancel();
    }
  });
  stream.on("error", (error: ServiceError) => failAll(batch, failureOf(error, client)));
  stream.on("end", () => batch.forEach(({ finish }) => finish({ failure: DECLINED, isDeclined: true })));
  stream.end(encodeFrame(batch));
  return new Promise((resolve) => stream.on("metadata", () => resolve()).on("status", () => resolve()));
}

/** A permanent failure may be due to another caller's request, so it leads to separate attempts. */
function failAll(batch: readonly SharedRequest[], failure: Told): void {
  const reply = failure.isTransient ? { failure } : { failure: { ...DECLINED, mayBeLogged: failure.mayBeLogged }, isDeclined: true };
  batch.forEach(({ finish }) => finish(reply));
}

function encodeFrame(batch: readonly SharedRequest[]): Buffer {
  const reads = batch.map(({ items }) => items[0] as Buffer);
  const header = Buffer.alloc(13 + 8 * batch.length);
  header.writeUInt8(READ_METHODS.indexOf(batch[0]!.attempt.method));
  header.writeUInt32LE(batch.length, 9);
  batch.forEach(({ untilMs }, index) => {
    header.writeUInt32LE(Math.max(0, Math.floor(untilMs - performance.now())), 13 + 4 * index);
    header.writeUInt32LE(reads[index]!.length, 13 + 4 * (batch.length + index));
  });
  return Buffer.concat([header, ...reads]);
}

/** Passes on the results of a frame. Takes and returns the pieces of an incomplete result. Throws if it is damaged. */
function deliverFrame(frame: Buffer, pieces: Buffer, batch: readonly SharedRequest[]): Buffer {
  const count = frame.readUInt32LE(0);
  for (let index = 0, start = 4 + 12 * count; index < count; index++) {
    const { attempt, finish } = batch[frame.readUInt32LE(4 + 8 * index)]!;
    const flags = frame.readUInt32LE(8 + 8 * index);
    const end = start + frame.readUInt32LE(4 + 8 * count + 4 * index);
    if (end > frame.length || pieces.length > RESULT_BYTES_MAX) {
      throw new RangeError("a result exceeds its frame, or is too large");
    }
    pieces = Buffer.concat([pieces, frame.subarray(start, end)]);
    start = end;
    if (flags & CONTINUED) {
      continue;
    } else if (!(flags & FAILED)) {
      finish({ response: decode(`${PACKAGE}${attempt.method}Response`, pieces) });
    } else {
      finish(pieces.length > 0 ? { failure: toldBy(decode<StatusMessage>("google.rpc.Status", pieces)) } : { failure: DECLINED, isDeclined: true });
    }
    pieces = pieces.subarray(0, 0);
  }
  return pieces;
}

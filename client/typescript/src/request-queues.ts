// Lets the first attempts of concurrent requests share a call. docs/reference/clients.md gives the rules.

import { setImmediate } from "node:timers/promises";

import { type Client, status } from "@grpc/grpc-js";

import { clientStatus } from "./faults.js";
import { listShareableItems, type PostMessage, sendPayments, sendPosts, sendReads, SHARED_PAYMENTS_MAX, type SharedRequest } from "./shared-calls.js";
import { type Attempt, callUnary, isShutDown, type Reply } from "./transport.js";

/** This copy keeps working if an application's tests replace the timers. */
const nextTurn = setImmediate;
/** The number of unfinished requests up to which each request gets its own call. */
const SEPARATE_REQUESTS_MAX = 4;
const QUEUED_ITEMS_MAX = 65_536;
const SHARED_TRANSFERS_MAX = 512;
const FRAME_READS_MAX = 120;
const QUEUE_FULL = {
  ...clientStatus(status.RESOURCE_EXHAUSTED, `the request was not sent, because the client's queue of ${QUEUED_ITEMS_MAX} items is full: retry later`),
  reason: "QUEUE_FULL",
};
const NOT_SENT: Reply = { failure: clientStatus(status.DEADLINE_EXCEEDED, "the request was not sent in time"), wasQueued: true };
const NO_RESPONSE: Reply = { failure: { ...clientStatus(status.DEADLINE_EXCEEDED, "no response arrived"), mayBeLogged: true } };

interface Queue {
  waiting: Set<SharedRequest>;
  unfinished: number;
  isSending: boolean;
}

/** The queues of a client. A queue exists only while it has work, because tokens come and go. */
export class RequestQueues {
  readonly #queues = new WeakMap<Client, Map<string, Queue>>();
  #queuedItems = 0;

  /** Makes an attempt, in a call of its own or together with other requests. */
  async send(attempt: Attempt): Promise<Reply> {
    const { client, method, request, token, signal } = attempt;
    const items = listShareableItems(attempt);
    if (items.length === 0) {
      return callUnary(attempt);
    }
    const queues = this.#queues.get(client) ?? new Map<string, Queue>();
    const key = `${method} ${(request as PostMessage).withBalances} ${token ?? ""}`;
    const queue = queues.get(key) ?? { waiting: new Set(), unfinished: 0, isSending: false };
    this.#queues.set(client, queues.set(key, queue));
    queue.unfinished++;
    try {
      if (queue.waiting.size === 0) {
        await nextTurn(); // The requests of this turn of the event loop count too.
      }
      if (signal?.aborted || isShutDown(client)) {
        return NOT_SENT;
      }
      const isSeparate = queue.unfinished <= SEPARATE_REQUESTS_MAX && queue.waiting.size === 0;
      return await (isSeparate ? callUnary(attempt) : this.#enqueue(queue, attempt, items));
    } finally {
      if (--queue.unfinished === 0) {
        queues.delete(key);
      }
    }
  }

  #enqueue(queue: Queue, attempt: Attempt, items: readonly object[]): Reply | Promise<Reply> {
    if (this.#queuedItems + items.length > QUEUED_ITEMS_MAX) {
      return { failure: QUEUE_FULL };
    }
    return new Promise((resolve) => {
      // A call that already carries the request continues without its caller.
      const abandon = (): void => finish(this.#remove(queue, request) ? NOT_SENT : NO_RESPONSE);
      const deadlineTimer = setTimeout(abandon, attempt.timeoutMs);
      const finish = (reply: Reply): void => {
        clearTimeout(deadlineTimer);
        attempt.signal?.removeEventListener("abort", abandon);
        resolve(reply);
      };
      const request = { attempt, items, untilMs: performance.now() + attempt.timeoutMs, finish };
      attempt.signal?.addEventListener("abort", abandon);
      queue.waiting.add(request);
      this.#queuedItems += items.length;
      if (!queue.isSending) {
        void this.#sendAll(queue, attempt);
      }
    });
  }

  #remove(queue: Queue, request: SharedRequest): boolean {
    const wasWaiting = queue.waiting.delete(request);
    this.#queuedItems -= wasWaiting ? request.items.length : 0;
    return wasWaiting;
  }

  async #sendAll(queue: Queue, { client, method }: Attempt): Promise<void> {
    const [send, itemsMax] =
      method === "PostTransfers" ? [sendPosts, SHARED_TRANSFERS_MAX] : method === "PostPayments" ? [sendPayments, SHARED_PAYMENTS_MAX] : [sendReads, FRAME_READS_MAX];
    queue.isSending = true;
    // Callers that have just got their results run first. Otherwise they would stay in two sets that take turns.
    for (await nextTurn(); queue.waiting.size > 0; await nextTurn()) {
      const batch: SharedRequest[] = [];
      let room = itemsMax;
      for (const request of queue.waiting) {
        if ((room -= request.items.length) < 0) {
          break;
        }
        this.#remove(queue, request);
        batch.push(request);
      }
      await (isShutDown(client) ? batch.forEach(({ finish }) => finish(NOT_SENT)) : send(batch));
    }
    queue.isSending = false;
  }
}

// Named subscriptions, for which the engine stores the cursor and grants a lease to one instance at a time.

import { setTimeout as pause } from "node:timers/promises";

import { status } from "@grpc/grpc-js";

import type { Connection } from "./connection.js";
import { Fault } from "./faults.js";
import { bytesOf, newId } from "./ids.js";
import { type PlaceMessage, type Places, placesAfter, placesMessage, placesOf } from "./places.js";

/** The `Fault` reason when another instance holds the subscription. */
export const TAKEN = "SUBSCRIPTION_TAKEN";
/** The interval at which the cursor is saved and the lease is renewed. */
const RENEW_INTERVAL_MS = 1000;
/** The timeout for one lease call. It is shorter than the 10 s after which servers revoke the lease. */
const CALL_MS = 8000;
/** The interval between attempts to acquire a subscription that another instance holds. */
const ACQUIRE_INTERVAL_MS = 1000;

/** One instance's lease on a named subscription. It waits for the lease, and then saves the cursor periodically. */
export class Subscription {
  /** The positions that the engine has stored. */
  places: Places = new Map();
  readonly #connection: Connection;
  readonly #name: string;
  readonly #ledgers: readonly number[];
  readonly #instance = bytesOf(newId(), "instance");
  readonly #allowClose: () => void;
  readonly #waitMs: number;
  #hasResponded: boolean;
  #processedCursor = "";
  #renewal: Promise<void> | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isOver = false;
  #leaseError: unknown;

  /**
   * The caller must call `end`. `waitMs` limits the wait for another instance, and for a server that has responded
   * before.
   */
  constructor(connection: Connection, name: string, ledgers: readonly number[], waitMs = Infinity, hasResponded = false) {
    this.#waitMs = waitMs;
    this.#hasResponded = hasResponded;
    this.#connection = connection;
    this.#name = name;
    this.#ledgers = ledgers;
    this.#allowClose = connection.holdOpen();
  }

  /** Waits for the lease and starts renewing it. Throws a `Fault` if it cannot be acquired in time. */
  async take(): Promise<void> {
    this.places = await this.#callUntilGranted("TAKE", new Map());
    this.#renewal = Promise.resolve();
    this.#scheduleRenewal();
  }

  /** Saves the starting position of any new group before events are processed. May throw a `Fault`. */
  async begin(places: Places): Promise<void> {
    if ([...places.keys()].some((group) => !this.places.has(group))) {
      const stored = await this.#callUntilGranted("KEEP", places);
      this.places = new Map([...this.places, ...stored]);
    }
  }

  /** Marks all events up to the cursor as processed. */
  workedOn(cursor: string): void {
    this.#processedCursor = cursor;
  }

  /** Throws a `Fault` if another instance has taken over, or the client is closed. */
  requireHeld(): void {
    this.#connection.requireOpen();
    if (this.#leaseError !== undefined) {
      throw this.#leaseError;
    }
  }

  /** Saves the final cursor and releases the lease. */
  async end(): Promise<void> {
    this.#isOver = true;
    clearTimeout(this.#timer);
    try {
      await this.#renewal;
      if (this.#renewal !== undefined && this.#leaseError === undefined) {
        await this.#callKeepPlace("LEAVE", await this.#positionsToSave());
      }
    } catch (error) {
      if (!(error instanceof Fault)) {
        throw error;
      } // After a fault the lease expires, and the next instance receives a few events again.
    } finally {
      this.#allowClose();
    }
  }

  #scheduleRenewal(): void {
    if (!this.#isOver && this.#leaseError === undefined) {
      this.#timer = setTimeout(() => {
        this.#renewal = this.#renew().then(() => this.#scheduleRenewal());
      }, RENEW_INTERVAL_MS).unref();
    }
  }

  /** Saves the cursor and renews the lease. */
  async #renew(): Promise<void> {
    try {
      const changed = await this.#positionsToSave();
      const stored = await this.#callKeepPlace("KEEP", changed);
      // The first group always responds. If it has no position, the subscription was deleted in all groups.
      const isStored = this.places.size === 0 || stored.has(lowestGroup(this.places));
      this.places = isStored ? new Map([...this.places, ...changed]) : stored;
    } catch (error) {
      const mayRetry = error instanceof Fault && error.reason !== TAKEN && error.code !== status.INVALID_ARGUMENT;
      this.#leaseError = mayRetry && !this.#connection.isOver ? undefined : error;
    }
  }

  /**
   * Returns the positions that need saving, which is all of them if the subscription was deleted. The first group
   * reveals a deletion only in a call that sends it no position, so such a call is made first.
   */
  async #positionsToSave(): Promise<Places> {
    const changed = this.#changedPositions();
    if (changed.has(lowestGroup(this.places)) && (await this.#callKeepPlace("KEEP", new Map())).size === 0) {
      this.places = new Map();
      return this.#changedPositions();
    }
    return changed;
  }

  /** Returns the processed positions that differ from the stored positions. */
  #changedPositions(): Places {
    const done = this.#processedCursor === "" ? [] : [...placesOf(this.#processedCursor)];
    return new Map(done.filter(([group, place]) => String(this.places.get(group)) !== String(place)));
  }

  /** Retries a lease call until it succeeds. Throws a `Fault` when the wait ends. */
  async #callUntilGranted(action: "TAKE" | "KEEP", places: Places): Promise<Places> {
    const untilMs = performance.now() + this.#waitMs;
    for (;;) {
      try {
        const stored = await this.#callKeepPlace(action, places);
        this.#hasResponded = true;
        return stored;
      } catch (error) {
        const isTaken = error instanceof Fault && error.reason === TAKEN;
        this.#hasResponded ||= isTaken;
        const mayRetry = isTaken ? action === "TAKE" : this.#hasResponded && error instanceof Fault && error.told.isTransient;
        if (!mayRetry || performance.now() >= untilMs) {
          throw error;
        }
      }
      this.#connection.requireOpen();
      await pause(ACQUIRE_INTERVAL_MS);
    }
  }

  async #callKeepPlace(action: "TAKE" | "KEEP" | "LEAVE", places: Places): Promise<Places> {
    const request = {
      subscription: this.#name,
      action: `SUBSCRIPTION_ACTION_${action}`,
      instance: this.#instance,
      places: placesMessage(places),
      ledgers: this.#ledgers,
    };
    const options = { timeoutMs: CALL_MS, isLast: action !== "TAKE" };
    return placesAfter((await this.#connection.read<{ places: PlaceMessage[] }>("KeepPlace", request, options)).places);
  }
}

function lowestGroup(places: Places): number {
  return Math.min(...places.keys());
}

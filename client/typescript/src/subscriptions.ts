// Named subscriptions: the engine keeps how far they are, and lets one instance at a time have them.

import { setTimeout as pause } from "node:timers/promises";

import { status } from "@grpc/grpc-js";

import type { Connection } from "./connection.js";
import { Fault } from "./faults.js";
import { bytesOf, newId } from "./ids.js";
import { type PlaceMessage, type Places, placesAfter, placesMessage, placesOf } from "./places.js";

/** Why a `Fault` says that another instance has a subscription. */
export const TAKEN = "SUBSCRIPTION_TAKEN";
/** Between two looks at how far the work is. */
const KEPT_MS = 1000;
/** Within this a call has to succeed, or the next one does: servers wait 10 s for whoever has a subscription. */
const CALL_MS = 8000;
/** Between two attempts to take what another instance has. */
const WAIT_MS = 1000;

/** One instance of a named subscription: waits until it has it, then keeps its place until it ends. */
export class Subscription {
  /** What the engine has. */
  places: Places = new Map();
  readonly #connection: Connection;
  readonly #name: string;
  readonly #ledgers: readonly number[];
  readonly #instance = bytesOf(newId(), "instance");
  readonly #letClose: () => void;
  readonly #waitMs: number;
  #wasAnswered: boolean;
  #workedOn = "";
  #keeping: Promise<void> | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isOver = false;
  #lost: unknown;

  /** Whoever makes one calls `end`. `waitMs`: for another instance; as long for a server, once one has answered. */
  constructor(connection: Connection, name: string, ledgers: readonly number[], waitMs = Infinity, wasAnswered = false) {
    this.#waitMs = waitMs;
    this.#wasAnswered = wasAnswered;
    this.#connection = connection;
    this.#name = name;
    this.#ledgers = ledgers;
    this.#letClose = connection.holdOpen();
  }

  /** Returns once no other instance has it; throws a `Fault` where it cannot be had, or not for so long. */
  async take(): Promise<void> {
    this.places = await this.#insist("TAKE", new Map());
    this.#keeping = Promise.resolve();
    this.#keepLater();
  }

  /** Keeps where a new subscription begins, before anything is worked on; throws a `Fault`. */
  async begin(places: Places): Promise<void> {
    if ([...places.keys()].some((group) => !this.places.has(group))) {
      const kept = await this.#insist("KEEP", places);
      this.places = new Map([...this.places, ...kept]);
    }
  }

  /** Notes that all is worked on up to a cursor. */
  workedOn(cursor: string): void {
    this.#workedOn = cursor;
  }

  /** Throws a `Fault` if another instance has taken over, or the client is closed. */
  requireHeld(): void {
    this.#connection.requireOpen();
    if (this.#lost !== undefined) {
      throw this.#lost;
    }
  }

  /** Keeps the last place, and lets the next instance have it. */
  async end(): Promise<void> {
    this.#isOver = true;
    clearTimeout(this.#timer);
    try {
      await this.#keeping;
      if (this.#keeping !== undefined && this.#lost === undefined) {
        await this.#ask("LEAVE", await this.#toKeep());
      }
    } catch (error) {
      if (!(error instanceof Fault)) {
        throw error;
      } // else whoever is next waits a little longer, and is told a little again
    } finally {
      this.#letClose();
    }
  }

  #keepLater(): void {
    if (!this.#isOver && this.#lost === undefined) {
      this.#timer = setTimeout(() => {
        this.#keeping = this.#keep().then(() => this.#keepLater());
      }, KEPT_MS).unref();
    }
  }

  /** Tells the engine what is worked on, and that this instance is there. */
  async #keep(): Promise<void> {
    try {
      const moved = await this.#toKeep();
      const kept = await this.#ask("KEEP", moved);
      // The first group always answers: without a place, somebody had the subscription forgotten in all.
      const isKept = this.places.size === 0 || kept.has(firstOf(this.places));
      this.places = isKept ? new Map([...this.places, ...moved]) : kept;
    } catch (error) {
      const mayPass = error instanceof Fault && error.reason !== TAKEN && error.code !== status.INVALID_ARGUMENT;
      this.#lost = mayPass && !this.#connection.isOver ? undefined : error;
    }
  }

  /**
   * Returns the places that the engine lacks. Where somebody had the subscription forgotten, that is each of them, and
   * the first group, which would tell, does so only while it is given none.
   */
  async #toKeep(): Promise<Places> {
    const moved = this.#moved();
    if (moved.has(firstOf(this.places)) && (await this.#ask("KEEP", new Map())).size === 0) {
      this.places = new Map();
      return this.#moved();
    }
    return moved;
  }

  /** Returns the places that are other than the engine's. */
  #moved(): Places {
    const done = this.#workedOn === "" ? [] : [...placesOf(this.#workedOn)];
    return new Map(done.filter(([group, place]) => String(this.places.get(group)) !== String(place)));
  }

  /** Asks until it is granted; throws a `Fault` where the wait ends. */
  async #insist(action: "TAKE" | "KEEP", places: Places): Promise<Places> {
    const untilMs = performance.now() + this.#waitMs;
    for (;;) {
      try {
        const kept = await this.#ask(action, places);
        this.#wasAnswered = true;
        return kept;
      } catch (error) {
        const isTaken = error instanceof Fault && error.reason === TAKEN;
        this.#wasAnswered ||= isTaken;
        const mayPass = isTaken ? action === "TAKE" : this.#wasAnswered && error instanceof Fault && error.told.isTransient;
        if (!mayPass || performance.now() >= untilMs) {
          throw error;
        }
      }
      this.#connection.requireOpen();
      await pause(WAIT_MS);
    }
  }

  async #ask(action: "TAKE" | "KEEP" | "LEAVE", places: Places): Promise<Places> {
    const request = {
      subscription: this.#name,
      action: `SUBSCRIPTION_ACTION_${action}`,
      instance: this.#instance,
      places: placesMessage(places),
      ledgers: this.#ledgers,
    };
    const how = { timeoutMs: CALL_MS, isLast: action !== "TAKE" };
    return placesAfter((await this.#connection.read<{ places: PlaceMessage[] }>("KeepPlace", request, how)).places);
  }
}

function firstOf(places: Places): number {
  return Math.min(...places.keys());
}

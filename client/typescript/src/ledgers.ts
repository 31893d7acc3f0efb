// Converts the ledger codes in requests to numbers.

import type { Ledger } from "./accounts.js";

/** A ledger's number, or its code such as "EUR". */
export type LedgerName = number | string;

/** How long cached codes are used. A ledger can be renamed, and another can then take its code. */
const AGE_MS_MAX = 10_000;

/** The cached codes of a cluster's ledgers, which all views of a client share. */
export class LedgerCodes {
  #numbers = new Map<string, number>();
  #readAtMs = -Infinity;
  /** The unfinished read of each view. Views do not share a read, because each has its own token and time limit. */
  readonly #reads = new WeakMap<object, Promise<void>>();

  /** Returns the number of a code. Throws a TypeError for an unknown code. */
  async resolve(ledger: string, view: object, read: () => Promise<Ledger[]>): Promise<number> {
    const isKnown = this.#numbers.has(ledger);
    if (!isKnown || performance.now() - this.#readAtMs > AGE_MS_MAX) {
      const reading = this.#reads.get(view) ?? this.#refresh(read).finally(() => this.#reads.delete(view));
      this.#reads.set(view, reading);
      // After a failure, a known code stays in use, so that the request reports or survives the outage as usual.
      await (isKnown ? reading.catch(() => undefined) : reading);
    }
    const number = this.#numbers.get(ledger);
    if (number === undefined) {
      throw new TypeError(`ledger must be a number or one of ${[...this.#numbers.keys()].join(", ")}; got ${JSON.stringify(ledger)}`);
    }
    return number;
  }

  async #refresh(read: () => Promise<Ledger[]>): Promise<void> {
    this.#numbers = new Map((await read()).map(({ code, ledger }) => [code, ledger]));
    this.#readAtMs = performance.now();
  }
}

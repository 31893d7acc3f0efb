// Adds account balances to events. The balances are historical, so a redelivered event has the same values.

import { setTimeout as pause } from "node:timers/promises";

import { type Halves, signed } from "./amounts.js";
import { type Connection, pauseAfter } from "./connection.js";
import type { BookingTimes, Event } from "./events.js";
import { Fault } from "./faults.js";
import { bytesOf } from "./ids.js";
import { placesOf } from "./places.js";

/** The most concurrent balance reads. */
const BALANCE_READS_MAX = 32;
/** The most events whose balances are read before any of them is delivered. */
const EVENTS_PER_CHUNK = 64;

/** An account and a time in nanoseconds, as a decimal string. */
type BalanceLookup = readonly [account: string, time: string];

/** Yields the events, adding both accounts' balances after each transfer. */
export async function* withBalances(
  connection: Connection,
  events: Iterable<Event>,
  bookingTimes: BookingTimes,
  skippedAccounts: ReadonlySet<string>,
  waitMs?: number,
): AsyncGenerator<Event, void, undefined> {
  let chunk: Event[] = [];
  for (const event of events) {
    chunk.push(event);
    if (chunk.length === EVENTS_PER_CHUNK) {
      yield* await addBalances(connection, chunk, bookingTimes, skippedAccounts, waitMs);
      chunk = [];
    }
  }
  yield* await addBalances(connection, chunk, bookingTimes, skippedAccounts, waitMs);
}

async function addBalances(
  connection: Connection,
  events: readonly Event[],
  bookingTimes: BookingTimes,
  skippedAccounts: ReadonlySet<string>,
  waitMs = Infinity,
): Promise<Event[]> {
  const untilMs = performance.now() + waitMs;
  const lookups = events.flatMap((event) => balanceLookups(event, bookingTimes)).filter(([account]) => !skippedAccounts.has(account));
  const waiting = [...new Map(lookups.map((lookup) => [String(lookup), lookup])).values()];
  const balances = new Map<string, bigint | undefined>();
  const read = async (): Promise<void> => {
    for (let lookup = waiting.pop(); lookup !== undefined; lookup = waiting.pop()) {
      balances.set(String(lookup), await readBalance(connection, lookup, untilMs));
    }
  };
  try {
    await Promise.all(Array.from({ length: Math.min(BALANCE_READS_MAX, waiting.length) }, read));
  } finally {
    waiting.length = 0; // If one read failed, stop the others.
  }
  return events.map((event) => {
    const [debitBalance, creditBalance] = balanceLookups(event, bookingTimes).map((lookup) => balances.get(String(lookup)));
    return {
      ...event,
      ...(debitBalance !== undefined && { debitBalance }),
      ...(creditBalance !== undefined && { creditBalance }),
    };
  });
}

/** Returns the balance lookups for a transfer. They cannot use `bookedAt`, because it has only milliseconds. */
function balanceLookups({ debit, credit, cursor, group, position }: Event, bookingTimes: BookingTimes): BalanceLookup[] {
  if (debit === undefined || credit === undefined) {
    return [];
  }
  const time = bookingTimes.get(position) ?? placesOf(cursor).get(group)![1];
  return [[debit, time], [credit, time]];
}

/** Returns an account's posted balance at a time, retrying until `untilMs`. Returns undefined if it does not exist. */
async function readBalance(connection: Connection, [account, time]: BalanceLookup, untilMs: number): Promise<bigint | undefined> {
  const request = { account: bytesOf(account, "account"), basis: "BASIS_BOOKED", time };
  for (let failures = 0; ; failures++) {
    try {
      return signed((await connection.read<{ balance: { balance: Halves } }>("GetBalanceAt", request)).balance.balance);
    } catch (error) {
      if (error instanceof Fault && error.reason === "ACCOUNT_NOT_FOUND") {
        return undefined;
      }
      const pauseMs = error instanceof Fault ? pauseAfter(error.told, failures) : 0;
      if (!(error instanceof Fault) || !error.told.isTransient || performance.now() + pauseMs >= untilMs) {
        throw error;
      }
      connection.requireOpen();
      await pause(pauseMs);
    }
  }
}

// Streams events from the engine, and resumes without a gap after a connection failure.

import { setTimeout as pause } from "node:timers/promises";

import { type Connection, pauseAfter } from "./connection.js";
import { bookingTimesOf, type Event, type EventKind, eventsOf, type Following, followingMessage, goingOn, otherOwnersAccountsOf, type SubscribeMessage } from "./events.js";
import { Fault } from "./faults.js";
import { withBalances } from "./holdings.js";
import type { LedgerName } from "./ledgers.js";
import { cursorOf, type Places, placesAfter } from "./places.js";
import { Subscription, TAKEN } from "./subscriptions.js";

/** One response of the event stream, with each group's position before and after it. */
interface Batch {
  answer: SubscribeMessage;
  before: Places;
  places: Places;
}

type Events = AsyncGenerator<Event, void, undefined>;

/** Yields events without end, as described in `PostingClient.events`. */
export async function* follow(connection: Connection, { ledgers, ...options }: Following<EventKind, LedgerName>, entries = false): Events {
  const resolved = await connection.resolveLedgers((ledgers ?? []).map((ledger) => ({ ledger })));
  const following = { ...options, ledgers: resolved.map(({ ledger }) => ledger) };
  const request = { ...followingMessage(following), entries };
  const { subscription, waitMs } = following;
  if (subscription === undefined) {
    for await (const batch of streamBatches(connection, request, waitMs)) {
      yield* eventsIn(batch, connection, following);
    }
    return; // Unreachable, because the event stream has no end.
  }
  for (let hasResponded = false; ; hasResponded = true) {
    try {
      yield* subscriptionEvents(connection, following, request, hasResponded);
    } catch (error) {
      if (!(error instanceof Fault) || error.reason !== TAKEN || waitMs !== undefined) {
        throw error;
      } // Another instance took over while this process was stalled or disconnected. Wait for the next turn.
    }
  }
}

/** Acquires a named subscription and yields its events. Throws a `Fault` (`TAKEN`) if another instance takes over. */
async function* subscriptionEvents(connection: Connection, following: Following, request: object, hasResponded: boolean): Events {
  const { subscription, ledgers, waitMs } = following;
  const kept = new Subscription(connection, subscription!, ledgers ?? [], waitMs, hasResponded);
  try {
    await kept.take();
    const nextRequest = kept.places.size > 0 ? await resumeRequest(connection, kept.places, following, request) : request;
    for await (const batch of streamBatches(connection, nextRequest, waitMs, true)) {
      await kept.begin(batch.places);
      for await (const event of eventsIn(batch, connection, following)) {
        kept.requireHeld();
        yield event;
        kept.workedOn(event.cursor);
      }
      kept.workedOn(cursorOf(batch.places));
      kept.requireHeld();
    }
  } finally {
    await kept.end();
  }
}

function eventsIn({ answer, before }: Batch, connection: Connection, following: Following): Events | Iterable<Event> {
  const events = eventsOf(answer, before);
  return following.balances ? withBalances(connection, events, bookingTimesOf(answer), otherOwnersAccountsOf(answer), following.waitMs) : events;
}

/**
 * Returns the request that resumes a named subscription from the positions that the engine stored.
 *
 * A group has no stored position if the first instance stopped before saving to every group. That group starts at
 * `from`, or else at the time that the other groups have reached. Starting it now would skip events.
 */
async function resumeRequest(connection: Connection, kept: Places, following: Following, request: object): Promise<object> {
  const { from, ...others } = following;
  const now = followingMessage(others);
  const places = new Map(await startPositions(connection, { ...goingOn(now, kept), groups: [] }, following.waitMs));
  const wasAdded = ([position, time]: readonly string[]): boolean => position === "0" && time === "0";
  const missingGroups = [...places].filter(([group, place]) => !kept.has(group) && !wasAdded(place));
  if (missingGroups.length > 0) {
    const reached = new Date(Math.max(...[...kept.values()].map(([, time]) => Number(BigInt(time) / 1_000_000n))));
    const since = from === undefined ? followingMessage({ ...others, from: reached }) : request;
    const startPlaces = await startPositions(connection, since, following.waitMs);
    missingGroups.forEach(([group, place]) => places.set(group, startPlaces.get(group) ?? place));
  }
  return goingOn(request, new Map([...places, ...kept]));
}

/** Returns the position at which each group's events would start for this request. */
async function startPositions(connection: Connection, request: object, waitMs?: number): Promise<Places> {
  for await (const { places } of streamBatches(connection, request, waitMs, true)) {
    return places;
  }
  throw new Error("events have no end");
}

/**
 * Yields batches, reconnecting after failures. If a server has responded before, `waitMs` also covers the first
 * connection.
 */
async function* streamBatches(
  connection: Connection,
  request: object,
  waitMs = Infinity,
  hasResponded = false,
): AsyncGenerator<Batch, never, undefined> {
  let untilMs = performance.now() + Math.max(connection.timeoutMs, hasResponded ? waitMs : 0);
  let places: Places = new Map();
  for (let failures = 0; ; failures++) {
    try {
      let hasStarted = false;
      const nextRequest = places.size > 0 ? goingOn(request, places) : request;
      for await (const answer of connection.hear<SubscribeMessage>("Subscribe", nextRequest)) {
        const before = places;
        places = placesAfter(answer.next, before);
        yield { answer, before, places };
        untilMs = performance.now() + waitMs;
        // The first response does not count, because a server may send it and then fail at once.
        failures = hasStarted ? 0 : failures;
        hasStarted = true;
      }
    } catch (error) {
      connection.requireOpen();
      const pauseMs = error instanceof Fault ? pauseAfter(error.told, failures) : 0;
      if (!(error instanceof Fault) || !error.told.isTransient || performance.now() + pauseMs >= untilMs) {
        throw error;
      }
      await pause(pauseMs);
    }
  }
}

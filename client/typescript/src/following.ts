// Following the engine: events as they happen, from one connection after another, without a gap.

import { setTimeout as pause } from "node:timers/promises";

import { type Connection, pauseAfter } from "./connection.js";
import { type Event, eventsOf, type Following, followingMessage, goingOn, type SubscribeMessage } from "./events.js";
import { Fault } from "./faults.js";
import { withBalances } from "./holdings.js";
import { cursorOf, type Places, placesAfter } from "./places.js";
import { Subscription, TAKEN } from "./subscriptions.js";

/** What came at once: an answer, and where to go on before and behind it. */
interface Batch {
  answer: SubscribeMessage;
  before: Places;
  places: Places;
}

type Events = AsyncGenerator<Event, void, undefined>;

/** Yields events without end, as `PostingClient.events` says. */
export async function* follow(connection: Connection, following: Following): Events {
  const request = followingMessage(following);
  const { subscription, waitMs } = following;
  if (subscription === undefined) {
    for await (const batch of batchesOf(connection, request, waitMs)) {
      yield* eventsIn(batch, connection, following);
    }
    return; // never: events have no end
  }
  for (let wasAnswered = false; ; wasAnswered = true) {
    try {
      yield* keptEvents(connection, following, request, wasAnswered);
    } catch (error) {
      if (!(error instanceof Fault) || error.reason !== TAKEN || waitMs !== undefined) {
        throw error;
      } // this process stood still, or was cut off, for so long that another one took over: it is the next
    }
  }
}

/** Yields events under a name, once no other instance has it; throws a `Fault` (`TAKEN`) where one took over. */
async function* keptEvents(connection: Connection, following: Following, request: object, wasAnswered: boolean): Events {
  const { subscription, ledgers, waitMs } = following;
  const kept = new Subscription(connection, subscription!, ledgers ?? [], waitMs, wasAnswered);
  try {
    await kept.take();
    const goesOn = kept.places.size > 0 ? await behind(connection, kept.places, following, request) : request;
    for await (const batch of batchesOf(connection, goesOn, waitMs, true)) {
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
  return following.balances ? withBalances(connection, events, following.waitMs) : events;
}

/**
 * Returns a request that goes on behind what the engine has kept of a subscription. That may lack a group, where the
 * first instance ended before all had heard of it: there it begins as if it were new, and not now, but at the time that the
 * others have reached. What came since would be missed.
 */
async function behind(connection: Connection, kept: Places, following: Following, request: object): Promise<object> {
  const { from, ...others } = following;
  const now = followingMessage(others);
  const places = new Map(await firstPlaces(connection, { ...goingOn(now, kept), groups: [] }, following.waitMs));
  const wasAdded = ([position, time]: readonly string[]): boolean => position === "0" && time === "0";
  const lacking = [...places].filter(([group, place]) => !kept.has(group) && !wasAdded(place));
  if (lacking.length > 0) {
    const reached = new Date(Math.max(...[...kept.values()].map(([, time]) => Number(BigInt(time) / 1_000_000n))));
    const since = from === undefined ? followingMessage({ ...others, from: reached }) : request;
    const begun = await firstPlaces(connection, since, following.waitMs);
    lacking.forEach(([group, place]) => places.set(group, begun.get(group) ?? place));
  }
  return goingOn(now, new Map([...places, ...kept]));
}

/** Returns where events would begin. */
async function firstPlaces(connection: Connection, request: object, waitMs?: number): Promise<Places> {
  for await (const { places } of batchesOf(connection, request, waitMs, true)) {
    return places;
  }
  throw new Error("events have no end");
}

/** `wasAnswered`: whether a server is known to be there, so that its absence is waited out from the first. */
async function* batchesOf(
  connection: Connection,
  request: object,
  waitMs = Infinity,
  wasAnswered = false,
): AsyncGenerator<Batch, never, undefined> {
  let untilMs = performance.now() + Math.max(connection.timeoutMs, wasAnswered ? waitMs : 0);
  let places: Places = new Map();
  for (let failures = 0; ; failures++) {
    try {
      let hasBegun = false;
      const goesOn = places.size > 0 ? goingOn(request, places) : request;
      for await (const answer of connection.hear<SubscribeMessage>("Subscribe", goesOn)) {
        const before = places;
        places = placesAfter(answer.next, before);
        yield { answer, before, places };
        untilMs = performance.now() + waitMs;
        failures = hasBegun ? 0 : failures; // a server may say where it begins, and fail again at once
        hasBegun = true;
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

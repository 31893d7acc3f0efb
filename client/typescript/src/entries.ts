// The entries that an event makes on its accounts.

import type { EntrySource, Event } from "./events.js";
import { cursorOf, placesOf } from "./places.js";

/** The effect of one event on one account. */
export interface AccountEntry {
  account: string;
  counterparty: string;
  side: "DEBIT" | "CREDIT";
  /** The change of posted credits minus debits, in minor units. It is zero if the event only concerns a reservation. */
  change: bigint;
  /** It increases for each account and `event.group`. A restored cluster reuses the sequences of lost entries. */
  sequence: bigint;
  /** The cursor that resumes after this entry. It may repeat the entry if the event has a second entry. */
  cursor: string;
  event: Event;
  /** An opaque id by which to detect a redelivery. No other entry has it, even after a restore. Every stream sets it. */
  eventId?: string;
}

/** Returns the entries of an event from a stream of entries. */
export function entriesOf({ entrySource, ...event }: Event & { entrySource?: EntrySource }): AccountEntry[] {
  const { sides, idSuffix, placeBefore } = entrySource!;
  const accounts = [event.debit, event.credit];
  const amount = ["POST", "COMMIT", "REVERSE"].includes(event.kind) ? event.amount : 0n;
  return [0, 1].filter((bit) => (sides >> bit) & 1).map((bit) => {
    const isDebit = (bit === 0) !== (event.kind === "REVERSE");
    const hasSecondEntry = sides >> bit > 1;
    const sequence = 2n * event.position + BigInt(bit);
    return {
      account: accounts[bit]!,
      counterparty: accounts[1 - bit]!,
      side: isDebit ? "DEBIT" : "CREDIT",
      change: isDebit ? -amount : amount,
      sequence,
      eventId: `${event.group}:entry:${sequence}${idSuffix}`,
      cursor: hasSecondEntry ? cursorOf(new Map(placesOf(event.cursor)).set(event.group, placeBefore)) : event.cursor,
      event,
    };
  });
}

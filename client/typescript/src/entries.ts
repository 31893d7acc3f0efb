// The entries that an event makes on its accounts.

import type { Event } from "./events.js";
import { cursorOf, placesOf } from "./places.js";

/** The effect of one event on one account. */
export interface AccountEntry {
  account: string;
  counterparty: string;
  side: "DEBIT" | "CREDIT";
  /** The change of posted credits minus debits, in minor units. It is zero if the event only concerns a reservation. */
  change: bigint;
  /** It increases for each account and `event.group`. Drop an entry unless it exceeds the last one that you processed. */
  sequence: bigint;
  /** The cursor that resumes after this entry. It may repeat the entry if the event has a second entry. */
  cursor: string;
  event: Event;
}

/** Returns an event's entries. Bit 0 of `sides` selects its debit account, and bit 1 its credit account. */
export function entriesOf({ sides = 0, ...event }: Event & { sides?: number }): AccountEntry[] {
  const accounts = [event.debit, event.credit];
  const amount = ["POST", "COMMIT", "REVERSE"].includes(event.kind) ? event.amount : 0n;
  return [0, 1].filter((bit) => (sides >> bit) & 1).map((bit) => {
    const isDebit = (bit === 0) !== (event.kind === "REVERSE");
    const hasSecondEntry = sides >> bit > 1;
    return {
      account: accounts[bit]!,
      counterparty: accounts[1 - bit]!,
      side: isDebit ? "DEBIT" : "CREDIT",
      change: isDebit ? -amount : amount,
      sequence: 2n * event.position + BigInt(bit),
      cursor: hasSecondEntry ? cursorOf(new Map(placesOf(event.cursor)).set(event.group, [String(event.position), "0"])) : event.cursor,
      event,
    };
  });
}

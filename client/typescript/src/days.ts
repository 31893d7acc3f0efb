// Business days, and the combination of the groups' parts into one report.

import type { Ledger } from "./accounts.js";
import { type Halves, signed, unsigned } from "./amounts.js";
import { dateOf } from "./times.js";

const AMOUNTS = ["opening", "debits", "credits", "closing", "restatement"] as const;

/** A date such as "2026-12-17" with its end, exclusive. The end is missing if the server cannot compute it. */
export interface BusinessDay {
  date: string;
  until?: Date;
}

/** The closed business days, oldest first, and the next day to close. */
export interface BusinessDays {
  closed: BusinessDay[];
  next: BusinessDay;
  timeZone: string;
  /** The groups that may not have closed all of these days yet. */
  missing: number[];
}

/**
 * A day's amounts for one account code, in minor units. Balances are credits minus debits. `restatement` is the net
 * amount that was booked later, up to `knownAt`, with a value date in this day or before.
 */
export interface TrialBalanceLine extends Record<(typeof AMOUNTS)[number], bigint> {
  ledger: Ledger;
  code: number;
}

/** The report of a closed business day, which never changes. */
export interface DayReport {
  /** The trial balance, by ledger number and then by account code. */
  lines: TrialBalanceLine[];
  /** Whether each ledger sums to zero, and the money in transit between groups does too. */
  isBalanced: boolean;
  /** Each group's counts, backdated transfers and audit hash, as GroupDay messages of the gRPC API. */
  groups: Record<string, unknown>[];
}

type DayMessage = { date: string; cut: string };

/** The protobuf form of the responses of ReadDays and CloseDay. */
export interface DaysMessage {
  days: { closed: DayMessage[]; next: DayMessage; calendar: { timeZone: string } | null; unreachable: { group: number }[] };
}

type LineMessage = { ledger: number; code: number; inTransit: boolean } & Record<"opening" | "debits" | "credits" | "closing" | "later", Halves>;

/** The protobuf form of a ReportDayResponse. */
export interface ReportMessage {
  groups: { ledgers: Ledger[]; lines: LineMessage[] }[];
}

/** Decodes the business days of a response. */
export function daysOf({ days: { closed, next, calendar, unreachable } }: DaysMessage): BusinessDays {
  const dayOf = ({ date, cut }: DayMessage): BusinessDay => ({ date, ...(cut !== "0" && { until: dateOf(BigInt(cut) + 1n) }) });
  return { closed: closed.map(dayOf), next: dayOf(next), timeZone: calendar?.timeZone ?? "", missing: unreachable.map(({ group }) => group) };
}

/** Adds up the groups' lines. The ledgers of that day take precedence, because a ledger may have been renamed since. */
export function reportOf({ groups }: ReportMessage, currentLedgers: ReadonlyMap<number, Ledger>): DayReport {
  const ledgers = new Map(currentLedgers);
  groups.flatMap((group) => group.ledgers).reverse().forEach((ledger) => ledgers.set(ledger.ledger, ledger));
  const lines = new Map<number, TrialBalanceLine>();
  const closingSums = new Map<string, bigint>();
  for (const { ledger, code, inTransit, opening, debits, credits, closing, later } of groups.flatMap((group) => group.lines)) {
    const amounts = { opening: signed(opening), debits: unsigned(debits), credits: unsigned(credits), closing: signed(closing) };
    const line = { ledger: ledgers.get(ledger)!, code, ...amounts, restatement: signed(later) };
    closingSums.set(`${ledger} ${inTransit}`, (closingSums.get(`${ledger} ${inTransit}`) ?? 0n) + line.closing);
    // The ledgers in which `posting-engine match` stores bank statements are not business activity.
    if (!inTransit && !line.ledger.code.endsWith("-STATEMENTS")) {
      const key = ledger * 65536 + code;
      AMOUNTS.forEach((name) => (line[name] += lines.get(key)?.[name] ?? 0n));
      lines.set(key, line);
    }
  }
  const sorted = [...lines].sort(([left], [right]) => left - right).map(([, line]) => line);
  const isBalanced = [...closingSums.values()].every((sum) => sum === 0n);
  return { lines: sorted.filter((line) => AMOUNTS.some((name) => line[name] !== 0n)), isBalanced, groups };
}

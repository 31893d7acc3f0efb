// What happens: requests for events, and the packed records by which they come.

import { type Limits, type SidesMessage, sidesOf } from "./accounts.js";
import { type Halves, unsigned } from "./amounts.js";
import { line, oneOf, refuse, type Texts, textsOf, whole } from "./checks.js";
import { nameOf, tookEffect } from "./contract.js";
import { bytesOf, idIfAny, idOf } from "./ids.js";
import { cursorOf, type PlaceMessage, type Places, placesMessage, placesOf } from "./places.js";
import { dateOf, nanoseconds } from "./times.js";

const EVENT_KINDS = [
  ...(["POST", "RESERVE", "COMMIT", "RELEASE", "REVERSE", "EXPIRE"] as const),
  ...(["CREATE_ACCOUNT", "UPDATE_ACCOUNT", "SETTINGS"] as const),
] as const;
const RECORD_BYTES = 128;

/** What an event tells of. EXPIRE ends a reservation by itself; an engine that is newer may know more. */
export type EventKind = (typeof EVENT_KINDS)[number];

/** Which events to follow, and from where: what passes all that is given. */
export interface Following {
  /** An event's `cursor`, to go on behind it; or a time. Left out: from now on. */
  from?: string | Date;
  /** The ledgers' numbers. */
  ledgers?: readonly number[];
  /** On either side. */
  accounts?: readonly string[];
  kinds?: readonly EventKind[];
  codes?: readonly number[];
  /** Whether to tell of refusals too. */
  refusals?: boolean;
  /**
   * Whether each transfer comes with what its accounts held after it: that is read one by one, so it is for hundreds of
   * events a second, not for bulk.
   */
  balances?: boolean;
  /**
   * A name under which the engine keeps how far the work is: whoever follows under it next goes on there, and `from`
   * counts for the first one alone. One instance at a time is told events, the others wait. An event is worked on once
   * the next one is asked for; `break` lets the next instance begin at once.
   */
  subscription?: string;
  /** How long nobody may answer, or another instance have the subscription, before a `Fault` says so; left out: for ever. */
  waitMs?: number;
}

/** Something that happened. `group` and `position` name it for ever; told again, it is the same. */
export interface Event extends Texts {
  kind: EventKind;
  /** Of the transfer; of an EXPIRE, the reservation's; of a new account, its own. */
  id: string;
  /** Where to go on behind this event: keep it with what you made of it. */
  cursor: string;
  /** The account that was created or updated. */
  account?: string;
  /** Of transfers, and of an EXPIRE. */
  debit?: string;
  credit?: string;
  /** Minor units that moved, were held or given back; asked for, if refused; an account's overdraft limit. */
  amount: bigint;
  /** What was asked for, where another amount moved. */
  requested?: bigint;
  /** Where `balances` were asked for: what the account debited held after it, credits less debits posted. */
  debitBalance?: bigint;
  creditBalance?: bigint;
  /** The limits over time that an account's creation or update names; `NO_LIMIT` takes one off. */
  debitLimits?: Limits;
  creditLimits?: Limits;
  ledger: number;
  code: number;
  /** Such as KEEP_REST or FROZEN. */
  flags: string[];
  reference?: string;
  /** What it commits, releases or reverses. */
  followed?: string;
  /** POSTED, or why it was refused. */
  outcome: string;
  posted: boolean;
  bookedAt: Date;
  /** The business date, where the caller gave one. */
  effectiveAt?: Date;
  /** Who asked for it; empty where nobody did, or the journal cannot tell. */
  askedBy: string;
  group: number;
  position: bigint;
}

/** An answer on the wire. */
export interface SubscribeMessage {
  group: number;
  packed: Buffer;
  positions: Buffer;
  callers: string[];
  askedBy: Buffer;
  requested: { event: number; amount: Halves }[];
  next: PlaceMessage[];
  texts: { event: number; referenceText: string; description: string }[];
  limits: ({ event: number } & SidesMessage)[];
}

/** Returns a request for the wire; throws an error that names the field at fault. */
export function followingMessage(following: Following): object {
  const { from, ledgers, accounts, kinds, codes, refusals, ...how } = following;
  const { balances, subscription, waitMs, ...unknown } = how;
  refuse(unknown, "a request for events");
  line(subscription, "subscription", 256); // the engine says the rest
  whole(waitMs ?? 0, "waitMs", 2 ** 31 - 1);
  const request = {
    ledgers: (ledgers ?? []).map((ledger) => whole(ledger, "ledgers", 2 ** 32 - 1)),
    accounts: (accounts ?? []).map((account) => bytesOf(account, "accounts")),
    kinds: (kinds ?? []).map((kind) => `EVENT_KIND_${oneOf(EVENT_KINDS, kind, "kinds")}`),
    codes: (codes ?? []).map((code) => whole(code, "codes", 65535)),
    withRefusals: refusals ?? false,
  };
  return typeof from === "string"
    ? goingOn(request, placesOf(from))
    : { ...request, ...(from && { fromTime: nanoseconds(from, "from") }) };
}

/** Returns a request that goes on where others ended, and follows no other group. */
export function goingOn(request: object, places: Places): object {
  return { ...request, fromTime: undefined, groups: [...places.keys()], begin: placesMessage(places) };
}

/** Reads the events of an answer; `before`: where to go on before it. */
export function* eventsOf(answer: SubscribeMessage, before: Places): Generator<Event, void, undefined> {
  const texts = new Map(answer.texts.map(({ event, ...said }) => [event, said]));
  const requested = new Map(answer.requested.map(({ event, amount }) => [event, unsigned(amount)]));
  const limits = new Map(answer.limits.map((named) => [named.event, sidesOf(named)]));
  const callers = ["", ...answer.callers];
  for (let at = 0; at * RECORD_BYTES < answer.packed.length; at++) {
    const record = answer.packed.subarray(at * RECORD_BYTES, (at + 1) * RECORD_BYTES);
    const position = answer.positions.readBigUInt64LE(at * 8);
    const timestamp = record.readBigUInt64LE(104);
    const place = [String(position + 1n), String(timestamp)] as const;
    yield {
      ...fieldsOf(record),
      ...textsOf(texts.get(at) ?? {}),
      ...(requested.has(at) && { requested: requested.get(at)! }),
      ...limits.get(at),
      cursor: cursorOf(new Map(before).set(answer.group, place)),
      askedBy: answer.askedBy.length > 0 ? callers[answer.askedBy.readUInt16LE(at * 2)]! : "",
      group: answer.group,
      position,
    };
  }
}

function fieldsOf(record: Buffer): Omit<Event, "cursor" | "askedBy" | "group" | "position" | "requested"> {
  const [id, debit, credit, followed, reference] = [0, 16, 32, 64, 80].map((at) => idIfAny(record.subarray(at, at + 16)));
  const kind = nameOf("EventKind", record.readUInt8(122)) as EventKind;
  const outcome = record.readUInt16LE(124);
  const effectiveAt = record.readBigUInt64LE(96);
  const isAccounts = kind === "CREATE_ACCOUNT" || kind === "UPDATE_ACCOUNT";
  const account = kind === "CREATE_ACCOUNT" ? id : debit;
  return {
    kind,
    id: id ?? idOf(record.subarray(0, 16)),
    ...(isAccounts ? account !== undefined && { account } : { ...(debit && { debit }), ...(credit && { credit }) }),
    amount: record.readBigUInt64LE(48) | (record.readBigUInt64LE(56) << 64n),
    ledger: record.readUInt32LE(112),
    code: record.readUInt16LE(120),
    flags: flagsOf(isAccounts ? "AccountFlag" : "TransferFlag", record.readUInt8(123)),
    ...(reference !== undefined && { reference }),
    ...(followed !== undefined && { followed }),
    outcome: nameOf("Outcome", outcome),
    posted: tookEffect(outcome),
    bookedAt: dateOf(record.readBigUInt64LE(104)),
    ...(effectiveAt > 0n && { effectiveAt: dateOf(effectiveAt) }),
  };
}

function flagsOf(type: string, bits: number): string[] {
  return [1, 2, 4, 8, 16, 32, 64, 128].filter((bit) => bits & bit).map((bit) => nameOf(type, bit));
}

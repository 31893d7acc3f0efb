// Event types, subscription requests, and the decoding of packed event records.

import { type Limits, type SidesMessage, sidesOf } from "./accounts.js";
import { type Halves, signed, unsigned } from "./amounts.js";
import { type AnnotationRevision, type AnnotationRevisionMessage, decodeAnnotationRevision } from "./annotations.js";
import { line, oneOf, ownersMessage, refuse, type Texts, textsOf, whole } from "./checks.js";
import { nameOf, tookEffect } from "./contract.js";
import { type ControlChanges, type ControlChangesMessage, controlsOf } from "./controls.js";
import { bytesOf, idIfAny, idOf } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { cursorOf, type PlaceMessage, type Places, placesMessage, placesOf } from "./places.js";
import { dateOf, nanoseconds } from "./times.js";

const EVENT_KINDS = [
  ...(["POST", "RESERVE", "COMMIT", "RELEASE", "REVERSE", "ADJUST", "EXPIRE"] as const),
  ...(["CREATE_ACCOUNT", "UPDATE_ACCOUNT", "SETTINGS"] as const),
] as const;
const ANNOTATION_EVENT_KINDS = ["ANNOTATE", "REDACT"] as const;
const RECORD_BYTES = 128;
const CLUSTER_ID_PREFIX_LENGTH = 12;

/** The type of an event. EXPIRE means that a reservation timed out. A newer engine may send further kinds. */
export type EventKind = (typeof EVENT_KINDS)[number];

/** The kinds of events that are delivered only if `kinds` lists them. Each group reports a redaction. */
export type AnnotationEventKind = (typeof ANNOTATION_EVENT_KINDS)[number];

/** The options of `events`: where to start, and filters that an event must all pass. */
export interface Following<Kind extends string = EventKind, Name extends LedgerName = number> {
  /** An event's `cursor` to resume after that event, or a start time. The default is new events only. */
  from?: string | Date;
  /** Only events in the ledgers with these numbers or codes. */
  ledgers?: readonly Name[];
  /** Only events with one of these accounts on either side. */
  accounts?: readonly string[];
  /**
   * Only events with an account of one of these owners, including accounts that are created later. A caller whose role
   * covers only some owners gets those by default, unless it names `accounts`.
   */
  owners?: readonly string[];
  kinds?: readonly Kind[];
  codes?: readonly number[];
  /** Whether to include refused requests. */
  refusals?: boolean;
  /**
   * Whether to add both accounts' balances after each transfer. Each balance is a separate read, so this suits hundreds
   * of events per second but not bulk load.
   */
  balances?: boolean;
  /**
   * A name under which the engine stores the cursor, so that the next subscriber with this name resumes there.
   *
   * `from` then applies only to the first use of the name. One instance at a time receives events while the others
   * wait. An event counts as processed when the next one is requested. Leaving the loop with `break` lets the next
   * instance start at once.
   */
  subscription?: string;
  /** How long to wait for a server or for another instance before throwing a `Fault`. The default is no limit. */
  waitMs?: number;
}

/** One ledger event. */
export interface Event<Kind extends string = EventKind> extends Texts {
  kind: Kind;
  /** An opaque id by which to detect a redelivery. No other event has it, even after a restore. Every stream sets it. */
  eventId?: string;
  /** Whether a redaction hides texts of this event, which an earlier delivery may have had. */
  redacted?: boolean;
  /** For ANNOTATE, the change of the annotations of the transfer `followed`. */
  annotation?: AnnotationRevision;
  /** The owner that an account event gives its account. */
  owner?: string;
  /** The id of the transfer or of the created account. For EXPIRE, the id of the reservation. */
  id: string;
  /** The cursor that resumes after this event. Store it with the result of your work. */
  cursor: string;
  /** The account that was created or updated. */
  account?: string;
  /** The debit account of a transfer or an EXPIRE. */
  debit?: string;
  credit?: string;
  /**
   * Minor units moved, reserved or released. For a refusal, the requested amount. For an account, its overdraft limit.
   */
  amount: bigint;
  /** The requested amount, if it differs from the amount moved. */
  requested?: bigint;
  /** For an ADJUST that took effect, whose `amount` is the reservation's new total, the difference from the old total. */
  adjustedBy?: bigint;
  /** The debit account's posted balance after the transfer, if `balances` was requested. */
  debitBalance?: bigint;
  creditBalance?: bigint;
  /** The debit velocity limits that an account event sets. `NO_LIMIT` removes a limit. */
  debitLimits?: Limits;
  creditLimits?: Limits;
  /** The description that an account update sets. `metadata` is likewise present only if the update replaces it. */
  newDescription?: string;
  /** The blocks and other controls that an account event sets, if it sets any. */
  controls?: ControlChanges;
  ledger: number;
  code: number;
  /** The flags of the transfer or account, such as KEEP_REST or FROZEN. */
  flags: string[];
  reference?: string;
  /** The id of the original transfer that this event commits, releases, reverses, annotates or redacts. */
  followed?: string;
  /** The name of the outcome, such as POSTED or the reason for a refusal. */
  outcome: string;
  posted: boolean;
  bookedAt: Date;
  /** The value date, if the caller gave one. */
  effectiveAt?: Date;
  /** The name of the caller. Empty if the engine acted itself or the caller is unknown. */
  askedBy: string;
  group: number;
  position: bigint;
}

/** The facts that an event in a stream of entries carries for `entriesOf`. */
export interface EntrySource {
  /** Bit 0 selects the event's debit account, and bit 1 its credit account. */
  sides: number;
  idSuffix: string;
  /** A position from which the event is delivered again. Its time lets the engine detect a restore. */
  placeBefore: readonly [position: string, time: string];
}

/** The protobuf form of a SubscribeResponse. */
export interface SubscribeMessage {
  group: number;
  packed: Buffer;
  positions: Buffer;
  entries: boolean;
  sides: Buffer;
  callers: string[];
  askedBy: Buffer;
  requested: { event: number; amount: Halves }[];
  adjusted: { event: number; change: Halves }[];
  booked: { event: number; time: string }[];
  next: PlaceMessage[];
  texts: ({ event: number; replacesMetadata: boolean; redacted: boolean; newDescription?: string | null } & Texts)[];
  limits: ({ event: number } & SidesMessage)[];
  controls: { event: number; changes: ControlChangesMessage }[];
  annotations: { event: number; change: AnnotationRevisionMessage }[];
  owners: { event: number; owner: string }[];
  ownerSides: Buffer;
  origins: { position: string; clusterId: string }[];
}

/** Encodes a SubscribeRequest. Throws an error that names any invalid field. */
export function followingMessage(following: Following): object {
  const { from, ledgers, accounts, owners, kinds, codes, refusals, ...options } = following;
  const { balances, subscription, waitMs, ...unknown } = options;
  refuse(unknown, "a request for events");
  line(subscription, "subscription", 256); // The engine checks the remaining rules.
  whole(waitMs ?? 0, "waitMs", 2 ** 31 - 1);
  const request = {
    ledgers: (ledgers ?? []).map((ledger) => whole(ledger, "ledgers", 2 ** 32 - 1)),
    accounts: (accounts ?? []).map((account) => bytesOf(account, "accounts")),
    kinds: (kinds ?? []).map((kind) => `EVENT_KIND_${oneOf([...EVENT_KINDS, ...ANNOTATION_EVENT_KINDS], kind, "kinds")}`),
    codes: (codes ?? []).map((code) => whole(code, "codes", 65535)),
    owners: ownersMessage(owners),
    withRefusals: refusals ?? false,
  };
  return typeof from === "string"
    ? goingOn(request, placesOf(from))
    : { ...request, ...(from && { fromTime: nanoseconds(from, "from") }) };
}

/** Returns a copy of the request that resumes at `places`, and subscribes to those groups only. */
export function goingOn(request: object, places: Places): object {
  return { ...request, fromTime: undefined, groups: [...places.keys()], begin: placesMessage(places) };
}

/** Booking times in nanoseconds, as decimal strings, by journal position. */
export type BookingTimes = ReadonlyMap<bigint, string>;

/** Returns the booking times of a response's events that differ from the journal times in their cursors. */
export function bookingTimesOf(answer: SubscribeMessage): BookingTimes {
  return new Map(answer.booked.map(({ event, time }) => [answer.positions.readBigUInt64LE(event * 8), time]));
}

/** Returns the debit and credit accounts of a response's events that its filter by owner does not match. */
export function otherOwnersAccountsOf({ packed, ownerSides }: SubscribeMessage): ReadonlySet<string> {
  const offsets = [...ownerSides].flatMap((sides, index) => [0, 1].filter((bit) => !((sides >> bit) & 1)).map((bit) => index * RECORD_BYTES + 16 + 16 * bit));
  return new Set(offsets.map((offset) => idOf(packed.subarray(offset, offset + 16))));
}

/** Decodes the events of a response. `before` holds each group's position before this response. */
export function* eventsOf(answer: SubscribeMessage, before: Places): Generator<Event, void, undefined> {
  const texts = new Map(answer.texts.map(({ event, ...eventTexts }) => [event, eventTexts]));
  const requested = new Map(answer.requested.map(({ event, amount }) => [event, unsigned(amount)]));
  const changes = new Map(answer.adjusted.map(({ event, change }) => [event, signed(change)]));
  const limits = new Map(answer.limits.map((eventLimits) => [eventLimits.event, sidesOf(eventLimits)]));
  const controls = new Map(answer.controls.map(({ event, changes }) => [event, controlsOf(changes)]));
  const bookingTimes = bookingTimesOf(answer);
  const annotations = new Map(answer.annotations.map(({ event, change }) => [event, decodeAnnotationRevision(change)]));
  const owners = new Map(answer.owners.map(({ event, owner }) => [event, owner]));
  const callers = ["", ...answer.callers];
  let placeBefore = before.get(answer.group);
  for (let index = 0; index * RECORD_BYTES < answer.packed.length; index++) {
    const record = answer.packed.subarray(index * RECORD_BYTES, (index + 1) * RECORD_BYTES);
    const position = answer.positions.readBigUInt64LE(index * 8);
    const journalTime = record.readBigUInt64LE(104);
    const place = [String(position + 1n), String(journalTime)] as const;
    const eventTexts = texts.get(index);
    const idSuffix = findIdSuffix(answer, position);
    const entrySource: EntrySource = { sides: answer.sides[index] ?? 0, idSuffix, placeBefore: placeBefore ?? [String(position), "0"] };
    placeBefore = place;
    yield {
      ...decodeRecord(record),
      ...(bookingTimes.has(position) && { bookedAt: dateOf(BigInt(bookingTimes.get(position)!)) }),
      ...textsOf(eventTexts ?? {}),
      ...(eventTexts?.replacesMetadata && { metadata: eventTexts.metadata ?? {} }),
      ...(typeof eventTexts?.newDescription === "string" && { newDescription: eventTexts.newDescription }),
      ...(requested.has(index) && { requested: requested.get(index)! }),
      ...(changes.has(index) && { adjustedBy: changes.get(index)! }),
      ...(answer.entries && { entrySource }),
      ...(eventTexts?.redacted && { redacted: true }),
      ...(annotations.has(index) && { annotation: annotations.get(index)! }),
      ...(owners.has(index) && { owner: owners.get(index)! }),
      ...limits.get(index),
      ...(controls.has(index) && { controls: controls.get(index)! }),
      cursor: cursorOf(new Map(before).set(answer.group, place)),
      askedBy: answer.askedBy.length > 0 ? callers[answer.askedBy.readUInt16LE(index * 2)]! : "",
      group: answer.group,
      position,
      eventId: `${answer.group}:${position}${idSuffix}`,
    };
  }
}

/** Returns the part of an event's id that names its cluster, as EventOrigin in event.proto defines it. */
function findIdSuffix({ origins }: SubscribeMessage, position: bigint): string {
  const origin = origins.filter((candidate) => BigInt(candidate.position) <= position).at(-1);
  return origin === undefined || origin.position === "0" ? "" : `@${origin.clusterId.slice(0, CLUSTER_ID_PREFIX_LENGTH)}`;
}

function decodeRecord(record: Buffer): Omit<Event, "cursor" | "askedBy" | "group" | "position" | "requested"> {
  const [id, debit, credit, followed, reference] = [0, 16, 32, 64, 80].map((index) => idIfAny(record.subarray(index, index + 16)));
  const kind = nameOf("EventKind", record.readUInt8(122)) as EventKind;
  const outcome = record.readUInt16LE(124);
  const effectiveAt = record.readBigUInt64LE(96);
  const isAccountEvent = kind === "CREATE_ACCOUNT" || kind === "UPDATE_ACCOUNT";
  const account = kind === "CREATE_ACCOUNT" ? id : debit;
  return {
    kind,
    id: id ?? idOf(record.subarray(0, 16)),
    ...(isAccountEvent ? account !== undefined && { account } : { ...(debit && { debit }), ...(credit && { credit }) }),
    amount: record.readBigUInt64LE(48) | (record.readBigUInt64LE(56) << 64n),
    ledger: record.readUInt32LE(112),
    code: record.readUInt16LE(120),
    flags: decodeFlags(isAccountEvent ? "AccountFlag" : "TransferFlag", record.readUInt8(123)).map((flag) => FLAGS_BY_KIND[kind]?.[flag] ?? flag),
    ...(reference !== undefined && { reference }),
    ...(followed !== undefined && { followed }),
    outcome: nameOf("Outcome", outcome),
    posted: tookEffect(outcome),
    bookedAt: dateOf(record.readBigUInt64LE(104)),
    ...(effectiveAt > 0n && { effectiveAt: dateOf(effectiveAt) }),
  };
}

/** The meanings that bits of a packed record have for particular kinds. */
const FLAGS_BY_KIND: Partial<Record<EventKind, Record<string, string>>> = {
  RELEASE: { KEEP_REST: "OR_PREVENT" },
  REVERSE: { BALANCING_CREDIT: "UP_TO_AVAILABLE" },
};

function decodeFlags(type: string, bits: number): string[] {
  return [1, 2, 4, 8, 16, 32, 64, 128].filter((bit) => bits & bit).map((bit) => nameOf(type, bit));
}

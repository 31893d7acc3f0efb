// Account statements, which list each entry with the running balance.

import { type Halves, signed, unsigned } from "./amounts.js";
import { type Kind, type Metadata, oneOf, refuse, type Texts, textsOf, whole } from "./checks.js";
import type { Page } from "./connection.js";
import { memberOf } from "./contract.js";
import { consistencyMessage } from "./finding.js";
import { bytesOf, idOf } from "./ids.js";
import type { ReadPointMessage } from "./pages.js";
import { dateOf, nanoseconds } from "./times.js";

/** The period and options of a statement. */
export interface Period {
  /** The start of the period, inclusive. The default is no lower bound. */
  from?: Date;
  /** The end of the period, exclusive. The default is no upper bound. */
  to?: Date;
  /** The time by which entries are ordered and selected: the booking time (default) or the value date. */
  basis?: "BOOKED" | "VALUE";
  newestFirst?: boolean;
  /** Leaves out the legs that moved nothing. */
  omitZero?: boolean;
  /** The number of entries to fetch per page, up to 8190. The default is 1000. */
  pageEntries?: number;
  /** Whether possibly outdated data from one replica is acceptable. */
  stale?: boolean;
}

/** One entry of an account statement. */
export interface Entry extends Texts {
  /** The transfer's id. */
  id: string;
  kind: Kind;
  /** Whether the entry debits or credits this account. */
  side: "DEBIT" | "CREDIT";
  /** Minor units that moved. */
  amount: bigint;
  /** Posted credits minus debits after this entry, in minor units. */
  balance: bigint;
  counterAccount: string;
  ledger: number;
  code: number;
  /** The transfer's reference. A commit or reversal without one shows that of its original transfer. */
  reference?: string;
  /** The id of the original transfer that this entry commits or reverses. */
  followed?: string;
  bookedAt: Date;
  /** The value date. It equals `bookedAt` if the caller gave none. */
  effectiveAt: Date;
  group: number;
  position: bigint;
}

/** The protobuf form of one page of a statement. */
export interface EntriesPage extends Page {
  entries: EntryMessage[];
  readAt: ReadPointMessage;
}

interface EntryMessage {
  transferId: Uint8Array;
  kind: string;
  side: string;
  amount: Halves;
  runningBalance: Halves;
  counterAccount: Uint8Array;
  ledger: number;
  code: number;
  reference: Uint8Array;
  followed: Uint8Array;
  timestamp: string;
  effectiveAt: string;
  group: number;
  position: string;
  referenceText: string;
  description: string;
  metadata: Metadata;
}

/** Encodes a ListEntriesRequest. Throws an error that names any invalid field. */
export function statementMessage(account: string, period: Period): object {
  const { from, to, basis, newestFirst, omitZero, pageEntries, stale, ...unknown } = period;
  refuse(unknown, "a statement");
  return {
    account: bytesOf(account, "account"),
    basis: `BASIS_${oneOf(["BOOKED", "VALUE"], basis ?? "BOOKED", "basis")}`,
    fromTime: nanoseconds(from, "from"),
    toTime: nanoseconds(to, "to"),
    newestFirst: newestFirst ?? false,
    pageSize: whole(pageEntries ?? 0, "pageEntries", 8190),
    consistency: consistencyMessage(stale),
  };
}

/** Decodes a statement entry. */
export function entryOf(message: EntryMessage): Entry {
  return {
    id: idOf(message.transferId),
    kind: memberOf(message.kind, "TRANSFER_KIND_") as Kind,
    side: memberOf(message.side, "ENTRY_SIDE_") as Entry["side"],
    amount: unsigned(message.amount),
    balance: signed(message.runningBalance),
    counterAccount: idOf(message.counterAccount),
    ledger: message.ledger,
    code: message.code,
    ...(message.reference.length > 0 && { reference: idOf(message.reference) }),
    ...(message.followed.length > 0 && { followed: idOf(message.followed) }),
    ...textsOf(message),
    bookedAt: dateOf(message.timestamp),
    effectiveAt: dateOf(message.effectiveAt),
    group: message.group,
    position: BigInt(message.position),
  };
}

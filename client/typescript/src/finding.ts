// Search criteria and results for transfers and accounts.

import { type Halves, halvesOf, signedHalvesOf, unsigned } from "./amounts.js";
import { type Kind, KINDS, line, type Metadata, metadataMessage, oneOf, ownersMessage, refuse, requireName, type Texts, textsOf, whole } from "./checks.js";
import { memberOf, tookEffect } from "./contract.js";
import { bytesOf, idOf, referenceBytes } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { dateOf, nanoseconds } from "./times.js";
import { TRANSFER_FLAGS, type TransferFlag } from "./transfers.js";

const CALLER_BYTES_MAX = 2048;
const STATUSES = ["ACTIVE", "FROZEN", "CLOSED", "DEBITS_BLOCKED", "CREDITS_BLOCKED"] as const;

/** A status by which `findAccounts` selects. An ACTIVE account is not frozen, closed or blocked. */
export type AccountStatus = (typeof STATUSES)[number];

/**
 * The criteria of `findTransfers`, which all apply. An account, a reference, metadata, annotations, codes, flags, a caller,
 * owners or a time is required.
 */
export interface Search<Name extends LedgerName = number> {
  /** Only transfers with this account on either side. */
  account?: string;
  /** Only transfers that have this reference, or inherit it from their original transfer. */
  reference?: string;
  /** Only transfers with this reference text. Use it instead of `reference`. */
  referenceText?: string;
  /** Only transfers whose metadata contains all of these pairs. */
  metadata?: Metadata;
  /** Only transfers whose current annotations contain all of these pairs. */
  annotations?: Metadata;
  /** Only transfers that have at least one of these flags, such as FORCE and LIMIT_EXEMPT. */
  flags?: readonly TransferFlag[];
  /** Only transfers that this caller sent, such as "client/shop", or may have sent if they have no `askedBy`. */
  caller?: string;
  /** Only transfers with an account of one of these owners. A tenant that names no account gets its own by default. */
  owners?: readonly string[];
  /** The ledger's number or code. */
  ledger?: Name;
  /** Only transfers that debit, or only transfers that credit, `account`. */
  side?: "DEBIT" | "CREDIT";
  kinds?: readonly Kind[];
  codes?: readonly number[];
  /** Only transfers booked at or after this time. */
  from?: Date;
  /** Only transfers booked before this time. */
  to?: Date;
  /** The smallest amount moved, in minor units, inclusive. */
  amountMin?: bigint;
  /** The largest amount moved, in minor units, inclusive. */
  amountMax?: bigint;
  /** Whether to include refused transfers. */
  refusals?: boolean;
  /** Whether to return only refused transfers, such as the declined payments of `account`. */
  onlyRefusals?: boolean;
  /** Whether to return only the open reservations of `account`. */
  openHolds?: boolean;
  newestFirst?: boolean;
  /** Whether possibly outdated data from one replica is acceptable. This is faster, and works without a majority. */
  stale?: boolean;
}

/** The criteria of `findAccounts`. All given filters apply. */
export interface AccountSearch<Name extends LedgerName = number> {
  /** The ledger's number or code. */
  ledger?: Name;
  codes?: readonly number[];
  reference?: string;
  /** Only accounts with this reference text. Use it instead of `reference`. */
  referenceText?: string;
  /** Only accounts whose metadata contains all of these pairs. */
  metadata?: Metadata;
  /** The account name, ignoring case and accents. "zo*" matches a prefix, and "*lee" any word of a name. */
  name?: string;
  /** Only accounts that have at least one of these statuses. */
  statuses?: readonly AccountStatus[];
  /** Whether to return only accounts whose balance is past zero on the side that their balance rule limits. */
  overdrawn?: boolean;
  /** The lowest posted balance (credits minus debits) in minor units, inclusive. It may be negative. */
  balanceMin?: bigint;
  /** The highest posted balance, inclusive. */
  balanceMax?: bigint;
  /** Only accounts that have one of these owners. */
  owners?: readonly string[];
  /** Whether possibly outdated data from one replica is acceptable. */
  stale?: boolean;
}

/** Whether a reservation is still open, or how it ended. */
export type ReservationState = "OPEN" | "COMMITTED" | "RELEASED" | "EXPIRED";

/** A stored transfer with its outcome and current state. */
export interface Found extends Texts {
  id: string;
  kind: Kind;
  debit: string;
  credit: string;
  /** Minor units that moved; 0 if refused. For a reservation, the amount originally reserved, however it ended. */
  moved: bigint;
  /** The amount as it was sent, which may be AMOUNT_ALL. Every lookup sets it. */
  requestedAmount?: bigint;
  /** The flags as they were sent. Every lookup sets them. */
  flags?: TransferFlag[];
  /** The total that an adjustment or a reversal expected, if it stated one. */
  expectedTotal?: bigint;
  ledger: number;
  code: number;
  reference?: string;
  followed?: string;
  /** POSTED, or why it was refused. */
  outcome: string;
  posted: boolean;
  bookedAt: Date;
  /** The value date, if the caller gave one. */
  effectiveAt?: Date;
  /** For a reservation, the minor units that are still reserved. */
  remaining: bigint;
  /** The state of a reservation. Undefined for other transfers and for a refused reservation. */
  reservationState?: ReservationState;
  /** For a reservation, the minor units committed so far. Undefined if an older engine did not record them. */
  committed?: bigint;
  /** For a reservation that has ended, the minor units that were released instead of committed. */
  released?: bigint;
  /** For a reservation that was adjusted, its total in minor units after the latest adjustment. */
  adjustedAmount?: bigint;
  /** For a reservation, the expiry time that an adjustment has set in place of the original one. */
  adjustedDeadline?: Date;
  /** For a POST or COMMIT, the minor units reversed so far. Undefined if the coordinator group did not respond. */
  reversed?: bigint;
  /** The current pairs that `annotate` has set. Undefined before the first change. */
  annotations?: Metadata;
  /** The number of changes that `annotate` has applied, including a redaction. Undefined before the first change. */
  annotationsVersion?: number;
  /** Whether the description, metadata and annotations were removed. */
  redacted?: boolean;
  /** The name of the sender, if it is known. Only a search by `flags` or `caller` sets it. */
  askedBy?: string;
}

/** The protobuf form of a StoredTransfer. */
export interface FoundMessage {
  transfer: {
    id: Uint8Array;
    kind: string;
    debitAccount: Uint8Array;
    creditAccount: Uint8Array;
    amount: Halves | null;
    flags: (string | number)[];
    expectedTotal?: Halves | null;
    ledger: number;
    code: number;
    reference: Uint8Array;
    followed: Uint8Array;
    referenceText: string;
    description: string;
    metadata: Metadata;
    effectiveAt: string;
  };
  moved: Halves;
  remaining: Halves;
  reservationState: string | number;
  committed: Halves | null;
  givenBack: Halves | null;
  adjustedAmount: Halves | null;
  adjustedDeadline: string;
  reversed: Halves | null;
  outcome: string | number;
  timestamp: string;
  annotations: Metadata;
  annotationsVersion: number;
  redacted: boolean;
  askedBy: string;
}

/** Encodes a ListTransfersRequest. Throws an error that names any invalid field. */
export function searchMessage(search: Search): object {
  const { account, reference, ledger, side, kinds, codes, from, to, amountMin, amountMax, annotations, flags, caller, ...rest } = search;
  const { refusals, onlyRefusals, openHolds, newestFirst, stale, referenceText, metadata, owners, ...unknown } = rest;
  refuse(unknown, "a search");
  return {
    account: account === undefined ? undefined : bytesOf(account, "account"),
    reference: referenceBytes(reference),
    referenceText: line(referenceText, "referenceText", 64),
    metadata: metadataMessage(metadata),
    ledger: whole(ledger ?? 0, "ledger", 2 ** 32 - 1),
    side: side === undefined ? undefined : `ENTRY_SIDE_${oneOf(["DEBIT", "CREDIT"], side, "side")}`,
    kinds: (kinds ?? []).map((kind) => `TRANSFER_KIND_${oneOf(KINDS, kind, "kinds")}`),
    codes: (codes ?? []).map((code) => whole(code, "codes", 65535)),
    annotations: metadataMessage(annotations, "annotations"),
    flags: (flags ?? []).map((flag) => `TRANSFER_FLAG_${oneOf(TRANSFER_FLAGS, flag, "flags")}`),
    caller: caller === undefined ? undefined : requireName(caller, "caller", CALLER_BYTES_MAX),
    owners: ownersMessage(owners),
    fromTime: nanoseconds(from, "from"),
    toTime: nanoseconds(to, "to"),
    amountMin: amountMin === undefined ? undefined : halvesOf(amountMin, "amountMin"),
    amountMax: amountMax === undefined ? undefined : halvesOf(amountMax, "amountMax"),
    withRefusals: refusals ?? false,
    onlyRefusals: onlyRefusals ?? false,
    openHolds: openHolds ?? false,
    newestFirst: newestFirst ?? false,
    consistency: consistencyMessage(stale),
  };
}

/** Encodes a ListAccountsRequest. Throws an error that names any invalid field. */
export function accountSearchMessage(search: AccountSearch): object {
  const { ledger, codes, reference, referenceText, metadata, name, stale, statuses, overdrawn, balanceMin, balanceMax, owners, ...unknown } = search;
  refuse(unknown, "a search");
  return {
    ledger: whole(ledger ?? 0, "ledger", 2 ** 32 - 1),
    codes: (codes ?? []).map((code) => whole(code, "codes", 65535)),
    reference: referenceBytes(reference),
    referenceText: line(referenceText, "referenceText", 64),
    metadata: metadataMessage(metadata),
    name: line(name, "name", 256),
    statuses: (statuses ?? []).map((status) => `ACCOUNT_STATUS_${oneOf(STATUSES, status, "statuses")}`),
    owners: ownersMessage(owners),
    overdrawn: overdrawn ?? false,
    balanceMin: balanceMin === undefined ? undefined : signedHalvesOf(balanceMin, "balanceMin"),
    balanceMax: balanceMax === undefined ? undefined : signedHalvesOf(balanceMax, "balanceMax"),
    consistency: consistencyMessage(stale),
  };
}

/** Returns whether a search has a filter by status or balance. */
export function filtersByState({ statuses = [], overdrawn, balanceMin, balanceMax }: AccountSearch): boolean {
  return statuses.length > 0 || Boolean(overdrawn) || balanceMin !== undefined || balanceMax !== undefined;
}

/** Encodes the consistency level of a read: stale, or linearizable by default. */
export function consistencyMessage(stale: boolean | undefined): object | undefined {
  return stale ? { stale: {} } : undefined;
}

/** Decodes a stored transfer. */
export function foundOf(message: FoundMessage): Found {
  const { transfer, moved, remaining, reversed, outcome, timestamp, annotations, annotationsVersion, redacted, askedBy } = message;
  const kind = memberOf(transfer.kind, "TRANSFER_KIND_") as Kind;
  return {
    id: idOf(transfer.id),
    kind,
    debit: idOf(transfer.debitAccount),
    credit: idOf(transfer.creditAccount),
    moved: unsigned(moved),
    requestedAmount: unsigned(transfer.amount),
    flags: transfer.flags.map((flag) => memberOf(flag, "TRANSFER_FLAG_") as TransferFlag),
    ...(transfer.expectedTotal && { expectedTotal: unsigned(transfer.expectedTotal) }),
    ledger: transfer.ledger,
    code: transfer.code,
    ...(transfer.reference.length > 0 && { reference: idOf(transfer.reference) }),
    ...(transfer.followed.length > 0 && { followed: idOf(transfer.followed) }),
    ...textsOf(transfer),
    outcome: memberOf(outcome, "OUTCOME_"),
    posted: tookEffect(outcome),
    bookedAt: dateOf(timestamp),
    ...(transfer.effectiveAt !== "0" && { effectiveAt: dateOf(transfer.effectiveAt) }),
    remaining: unsigned(remaining),
    ...decodeReservation(message),
    ...(reversed && (kind === "POST" || kind === "COMMIT") && { reversed: unsigned(reversed) }),
    ...(annotationsVersion > 0 && { annotations, annotationsVersion }),
    ...(redacted && { redacted }),
    ...(askedBy && { askedBy }),
  };
}

function decodeReservation({ reservationState, committed, givenBack, adjustedAmount, adjustedDeadline }: FoundMessage): Partial<Found> {
  const state = memberOf(reservationState, "RESERVATION_STATE_");
  if (state === "UNSPECIFIED") {
    return {};
  }
  return {
    reservationState: state as ReservationState,
    ...(committed && { committed: unsigned(committed) }),
    ...(committed && state !== "OPEN" && { released: unsigned(givenBack) }),
    ...(adjustedAmount && { adjustedAmount: unsigned(adjustedAmount) }),
    ...(adjustedDeadline !== "0" && { adjustedDeadline: dateOf(adjustedDeadline) }),
  };
}

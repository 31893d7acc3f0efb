// Types for transfers and their results.

import { type Halves, halvesOf, signed, unsigned } from "./amounts.js";
import { type Kind, KINDS, oneOf, refuse, type Texts, textsMessage, whole } from "./checks.js";
import { memberOf, tookEffect } from "./contract.js";
import { Fault, type StatusMessage, toldBy } from "./faults.js";
import { bytesOf, referenceBytes } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { valueDateNanoseconds } from "./times.js";

export const TRANSFER_FLAGS = [
  "LINKED", "BALANCING_DEBIT", "BALANCING_CREDIT", "FORCE", "KEEP_REST", "LATE", "LIMIT_EXEMPT", "REMAINDER",
  "UP_TO_AVAILABLE", "OR_PREVENT", "EXPECTS_TOTAL",
] as const;

export type TransferFlag = (typeof TRANSFER_FLAGS)[number];

/** An instruction to move an amount from the debit account to the credit account. An id is a UUID, name:NAME or key:KEY~NAME. */
export interface Transfer<Name extends LedgerName = number> extends Texts {
  /**
   * The idempotency key. Store it before posting and reuse it for retries, so that the money moves once. The default is
   * a new id.
   */
  id?: string;
  debit: string;
  credit: string;
  /** The amount in minor units: 1250n is 12.50 EUR. See `minorUnits`. */
  amount: bigint;
  /** The ledger's number or code. */
  ledger: Name;
  /** The operation to perform. The default is POST. */
  kind?: Kind;
  /** Options such as LINKED, which makes this transfer and the next one take effect together or not at all. */
  flags?: TransferFlag[];
  /** The id of the original transfer: the reservation to commit, release or adjust, or the transfer to reverse. */
  followed?: string;
  /**
   * The reservation's current total for an ADJUST, or the total reversed so far for a REVERSE, in minor units. If the
   * ledger has another total, the outcome is TOTAL_DIFFERS.
   */
  expectedTotal?: bigint;
  /** Your business key, if it is a UUID. Use `referenceText` for any other key. */
  reference?: string;
  /** Your category or reason for the transfer, 0 to 65535. */
  code?: number;
  /** Seconds until a reservation is released automatically. The default is never, or no change for an ADJUST. */
  timeoutS?: number;
  /** The value date. The default is the booking time. A date in a closed business day needs the flag LATE. */
  effectiveAt?: Date;
  /**
   * Whether the result also has both accounts' balances, which needs the role `read`. It applies to all transfers of
   * the call, which may then have at most 1000.
   */
  balances?: boolean;
}

/** The original transfer to commit, release or reverse, as it was posted or as a search returned it. */
export type Followed<Name extends LedgerName = number> = Required<Pick<Transfer<Name>, "id" | "debit" | "credit" | "ledger">>;

/** The own fields of a commit, release or reversal, such as its id and amount. */
export type Follower = Partial<
  Pick<Transfer, "id" | "amount" | "code" | "reference" | keyof Texts | "effectiveAt" | "flags" | "balances" | "expectedTotal">
>;

/** Builds a COMMIT, RELEASE or REVERSE of the original transfer `followed`. */
export function following<Name extends LedgerName>(kind: Kind, followed: Followed<Name>, follower: Follower, amount: bigint): Transfer<Name> {
  const { id, debit, credit, ledger } = followed;
  return { amount, ...follower, debit, credit, ledger, kind, followed: id };
}

/** Returns a copy of the transfer that has the flag. */
export function withFlag<Name extends LedgerName>(transfer: Transfer<Name>, flag: TransferFlag): Transfer<Name> {
  return { ...transfer, flags: [...new Set([...(transfer.flags ?? []), flag])] };
}

/** The permanent outcome of a request. A retry with the same id returns the same outcome. */
export interface Result {
  id: string;
  /** The name of the outcome, such as POSTED or INSUFFICIENT_FUNDS. `posting-engine errors` lists them all. */
  outcome: string;
  /** Whether the request took effect. */
  posted: boolean;
  /** Whether this is a successful reservation, which has moved no money yet. */
  reserved: boolean;
  /** Whether this is the stored outcome of an earlier, identical request. Nothing was applied again. */
  replayed: boolean;
  /**
   * The minor units that a transfer moved, reserved or released; 0 if refused. Undefined if the engine did not report
   * them. Not enumerable.
   */
  readonly moved?: bigint;
  /** If `balances` was requested, the debit account's posted balance right after the transfer. It never changes. */
  debitBalance?: bigint;
  creditBalance?: bigint;
  /** The reason that requested balances are missing. It says nothing about the outcome. */
  balancesFault?: Fault;
}

/** The amounts in the protobuf form of a TransferResult. */
export interface AmountsMessage {
  moved?: Halves | null;
  balances?: { debitBalance: Halves | null; creditBalance: Halves | null; fault: StatusMessage | null } | null;
}

/** Encodes a transfer. Throws an error that names any invalid field. */
export function transferMessage(transfer: Transfer & { id: string }): object {
  const { id, debit, credit, amount, ledger, kind, flags, followed, reference, code, timeoutS, ...rest } = transfer;
  const { referenceText, description, metadata, effectiveAt, balances, expectedTotal, ...unknown } = rest;
  refuse(unknown, "a transfer");
  const allFlags = expectedTotal === undefined ? flags : withFlag(transfer, "EXPECTS_TOTAL").flags;
  return {
    id: bytesOf(id, "id"),
    debitAccount: bytesOf(debit, "debit"),
    creditAccount: bytesOf(credit, "credit"),
    amount: halvesOf(amount, "amount"),
    ledger: whole(ledger, "ledger", 2 ** 32 - 1),
    kind: `TRANSFER_KIND_${oneOf(KINDS, kind ?? "POST", "kind")}`,
    flags: (allFlags ?? []).map((flag) => `TRANSFER_FLAG_${oneOf(TRANSFER_FLAGS, flag, "flags")}`),
    followed: followed === undefined ? undefined : bytesOf(followed, "followed"),
    expectedTotal: expectedTotal === undefined ? undefined : halvesOf(expectedTotal, "expectedTotal"),
    reference: referenceBytes(reference),
    code: whole(code ?? 0, "code", 65535),
    timeoutS: whole(timeoutS ?? 0, "timeoutS", 2 ** 32 - 1),
    effectiveAt: valueDateNanoseconds(effectiveAt, "effectiveAt"),
    ...textsMessage(referenceText, description, metadata),
  };
}

/** Builds the `Result` of a request from its decoded outcome. */
export function resultOf(id: string, outcome: string | number, replayed: boolean, isReservation: boolean, { moved, balances }: AmountsMessage): Result {
  const posted = tookEffect(outcome);
  const result = {
    ...{ id, outcome: memberOf(outcome, "OUTCOME_"), posted, reserved: posted && isReservation, replayed },
    ...(balances?.debitBalance && { debitBalance: signed(balances.debitBalance), creditBalance: signed(balances.creditBalance) }),
    ...(balances?.fault && { balancesFault: new Fault(toldBy(balances.fault), false, []) }),
  };
  // The property is not enumerable, because existing programs compare whole results, and JSON cannot hold a bigint.
  return moved ? Object.defineProperty(result, "moved", { value: unsigned(moved) }) : result;
}

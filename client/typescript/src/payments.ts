// Types for whole payments, whose legs the server builds. They follow proto/postingengine/v1/payment.proto, so an id
// may be a UUID, name:TEXT or key:KEY~TEXT, a ledger is a code, and an amount is a decimal string such as "12.50".

import { type Kind, type Metadata, oneOf, refuse } from "./checks.js";
import { copyChecked, memberOf, tookEffect } from "./contract.js";
import { dateOf } from "./times.js";

const PAYMENT_FLAGS = ["FORCE", "LATE", "LIMIT_EXEMPT", "BALANCING_DEBIT", "BALANCING_CREDIT"] as const;

/** An account that receives a part of a payment. The account without a part receives the rest, and must be the last. */
export interface PaymentDestination {
  account: string;
  /** A weight, such as "3". All destinations then need one. */
  share?: string;
  /** A percentage, such as "2.9". */
  percent?: string;
  /** The most that the account receives, before the later destinations. */
  cap?: string;
  /** Whether the account receives at most its debt, before the later destinations. */
  debt?: true;
  /** The exact amount in a basket, including the fees. All destinations then need one, and the payment has none. */
  amount?: string;
  /** Up to 10 fees, which come out of `amount`. */
  fees?: readonly PaymentFee[];
}

/** A fee of one destination of a basket, such as 2.9% + 0.25. */
export interface PaymentFee {
  account: string;
  /** The percentage of the destination's amount, such as "2.9". The result is rounded half up. */
  percent?: string;
  /** The amount that is added, such as "0.25". */
  fixed?: string;
}

/** The amount that a commit, a partial release or a refund takes from one destination of a basket. */
export interface DestinationAmount {
  account: string;
  /** The amount including the fees, or "all" for everything that is left. A release must take everything. */
  amount: string;
  /** Whether the fees stay whole instead of following in proportion. */
  keepFees?: boolean;
}

/** The state of one destination of a basket. Its amounts are as in `StoredPayment`, and include its fees. */
export type DestinationState = { account: string } & Pick<StoredPayment, "amount" | "reserved" | "posted" | "released" | "refunded" | "refundable">;

/** A bound on an account's balance. Give either `atLeast` or `atMost`, which may be negative. */
export interface PaymentCondition {
  account: string;
  atLeast?: string;
  atMost?: string;
  /** Whether to subtract the reserved debits from the balance, and to add the overdraft of a limit on debits. */
  available?: boolean;
}

/** A request whose legs all take effect or none does. It has one of `pay`, `commit`, `release`, `partialRelease`, `adjust` and `refund`. */
export interface PaymentRequest {
  /** The idempotency key, which is also the id of the first leg. Reuse it for every retry. */
  id: string;
  /** The ledger's code, such as "EUR". `pay` requires it. */
  ledger?: string;
  /** The amount in major units. "all" commits or refunds everything that is left. A release has no amount. */
  amount?: string;
  /** Takes the amount from the sources in order, and gives it to the destinations, or reserves it for them. */
  pay?: { sources: readonly string[]; destinations: readonly PaymentDestination[]; via?: string; reserve?: boolean; expiresAfterS?: number };
  /** Moves the money of a reserved payment. The remaining amount is released unless `keepRest` is set. */
  commit?: { payment: string; keepRest?: boolean; destinations?: readonly DestinationAmount[] };
  /** Releases everything that a payment still reserves. */
  release?: { payment: string; orPrevent?: { source: string; destination: string } };
  /** Releases what a basket still reserves for some destinations. */
  partialRelease?: { payment: string; destinations: readonly DestinationAmount[] };
  /** Gives a reserved payment the amount as its new total. */
  adjust?: { payment: string; expiresAfterS?: number; expectedTotal?: string };
  /** Refunds a payment, or the commits of a reserved payment. */
  refund?: {
    payment: string;
    backwards?: boolean;
    others?: readonly string[];
    refundedBefore?: string;
    upToAvailable?: boolean;
    destinations?: readonly DestinationAmount[];
  };
  conditions?: readonly PaymentCondition[];
  flags?: readonly (typeof PAYMENT_FLAGS)[number][];
  code?: number;
  /** The business key of every leg: a UUID, or up to 64 bytes of text. */
  reference?: string;
  description?: string;
  metadata?: Metadata;
  /** The value date of every leg, in RFC 3339. The default is the booking time. */
  effectiveAt?: string;
  /** Whether every leg gets the placement key of `id`. */
  keyedLegs?: boolean;
}

/** The options of a call that posts payments. */
export interface PaymentOptions {
  /** Whether to return the results that the payments would have now, and to store nothing. It needs the role `read`. */
  dryRun?: boolean;
  /** Whether each leg also has both accounts' balances, which needs the role `read`. */
  balances?: boolean;
}

/** One transfer of a payment. Its ids are UUIDs. */
export interface PaymentLeg {
  id: string;
  kind: Kind;
  /** The debit account. A reversal shows the original's debit account, to which the money returns. */
  debit: string;
  credit: string;
  /** The amount moved, reserved or released. It is zero if the payment was refused. */
  amount: string;
  ledger: string;
  /** The leg that this leg commits, releases, adjusts or reverses. */
  original?: string;
  /** With `balances`, the debit account's posted balance right after this leg, if it could be read. */
  debitBalance?: string;
  creditBalance?: string;
  /** The leg's outcome, which is CHAIN_FAILED if the reason lies elsewhere. A pending payment's legs have none. */
  outcome?: string;
  bookedAt?: Date;
  /** The name of the debit account, if the request has named that account. */
  debitName?: string;
  creditName?: string;
}

/** The permanent outcome of a payment, or the prediction of a dry run. */
export interface PaymentResult {
  /** The payment's id, as a UUID. */
  id: string;
  /** POSTED, or the reason for the refusal. It is never CHAIN_FAILED. */
  outcome: string;
  /** Whether the request took effect, or would in a dry run. */
  posted: boolean;
  /** Whether this is the stored outcome of an earlier, identical request. No money moved again. */
  replayed: boolean;
  /** The amount that the request moved, reserved or released as a whole, or the new total of an adjustment. */
  amount: string;
  ledger: string;
  legs: PaymentLeg[];
  /** The index of the condition that has refused the payment. */
  failedCondition?: number;
  /** The effect of the request. A server of release 0.5.0 reports none. */
  status?: "POSTED" | "RESERVED" | "RELEASED" | "REFUNDED" | "REFUSED" | "CONFLICT" | "DRY_RUN_PASSED" | "DRY_RUN_FAILED";
  /** The name in the request's id, such as "order-17" for name:order-17. */
  name?: string;
}

/** A commit, release, adjustment or refund that took effect on a payment. A refund has the kind REVERSE. */
export interface PaymentChange {
  id: string;
  kind: Kind;
  amount: string;
  bookedAt: Date;
}

/** A payment with its state. */
export interface StoredPayment {
  /** The id of the first leg. */
  id: string;
  status: "PENDING" | "REFUSED" | "RESERVED" | "POSTED" | "REFUNDED" | "RELEASED" | "EXPIRED";
  /** POSTED, or the reason for the refusal. A pending payment has none. */
  outcome?: string;
  ledger: string;
  /** The payment's amount, after any adjustments. */
  amount: string;
  /** The amount that is still reserved. */
  reserved: string;
  /** The amount that has moved, at once or through commits. */
  posted: string;
  /** The reserved amount that was released or has expired. */
  released: string;
  refunded: string;
  refundable: string;
  /** The amount that a refused payment stated. A release, and a commit or refund of "all", state none. */
  requestedAmount?: string;
  legs: PaymentLeg[];
  /** The first 100 later requests that took effect, oldest first. The amounts cover all of them. */
  changes: PaymentChange[];
  hasMoreChanges: boolean;
  /** The conditions that the caller may read. */
  conditions: PaymentCondition[];
  /** The index in `conditions` of the condition that has refused the payment. */
  failedCondition?: number;
  code: number;
  reference: string;
  description: string;
  metadata: Metadata;
  /** For a basket that has taken effect and pays several accounts, each destination in order. */
  destinations?: DestinationState[];
}

type EnumValue = string | number;
type LegMessage = Required<Omit<PaymentLeg, "kind" | "outcome" | "bookedAt">> & { kind: EnumValue; outcome: EnumValue; timestamp: string };

/** The protobuf form of a PaymentResult that has an outcome. */
export type PaymentResultMessage = Omit<PaymentResult, "outcome" | "posted" | "status" | "legs"> & { outcome: EnumValue; status: EnumValue; legs: LegMessage[] };

/** The protobuf form of a GetPaymentResponse. */
export type StoredPaymentMessage = Omit<StoredPayment, "status" | "outcome" | "legs" | "changes"> & {
  status: EnumValue;
  outcome: EnumValue;
  legs: LegMessage[];
  changes: Pick<LegMessage, "id" | "kind" | "amount" | "timestamp">[];
};

/** Encodes a PostPaymentsRequest. Throws a TypeError that names an unknown field, or a field of the wrong type. */
export function encodePayments(payments: readonly PaymentRequest[], { dryRun, balances, ...unknown }: PaymentOptions): object {
  refuse(unknown, "the options object");
  const messages = payments.map((payment) => ({ ...payment, flags: payment.flags?.map((flag) => `TRANSFER_FLAG_${oneOf(PAYMENT_FLAGS, flag, "flags")}`) }));
  return copyChecked("postingengine.v1.PostPaymentsRequest", { payments: messages, dryRun, withBalances: balances });
}

/** Decodes the result of a payment that has an outcome. */
export function decodePaymentResult({ id, outcome, replayed, amount, ledger, legs, failedCondition, status, name }: PaymentResultMessage): PaymentResult {
  return {
    ...{ id, outcome: memberOf(outcome, "OUTCOME_"), posted: tookEffect(outcome), replayed, amount, ledger, legs: legs.map(decodeLeg) },
    ...(failedCondition != null && { failedCondition }),
    ...(status !== "RESULT_STATUS_UNSPECIFIED" && { status: memberOf(status, "RESULT_STATUS_") as Required<PaymentResult>["status"] }),
    ...(name && { name }),
  };
}

/** Decodes a payment with its state. */
export function decodeStoredPayment(message: StoredPaymentMessage): StoredPayment {
  const { id, ledger, amount, reserved, posted, released, refunded, refundable, hasMoreChanges, failedCondition } = message;
  const { code, reference, description, metadata } = message;
  return {
    ...{ id, ledger, amount, reserved, posted, released, refunded, refundable, hasMoreChanges, code, reference, description, metadata },
    status: memberOf(message.status, "PAYMENT_STATUS_") as StoredPayment["status"],
    ...decodeOutcome(message.outcome),
    ...(message.requestedAmount ? { requestedAmount: message.requestedAmount } : {}),
    ...(message.destinations?.length ? { destinations: message.destinations.map(decodeDestination) } : {}),
    legs: message.legs.map(decodeLeg),
    changes: message.changes.map(({ id, kind, amount, timestamp }) => ({ id, kind: decodeKind(kind), amount, bookedAt: dateOf(timestamp) })),
    conditions: message.conditions.map(({ account, atLeast, atMost, available = false }) => {
      return { account, ...(atLeast && { atLeast }), ...(atMost && { atMost }), available };
    }),
    ...(failedCondition != null && { failedCondition }),
  };
}

function decodeDestination({ account, amount, reserved, posted, released, refunded, refundable }: DestinationState): DestinationState {
  return { account, amount, reserved, posted, released, refunded, refundable };
}

function decodeLeg(message: LegMessage): PaymentLeg {
  const { id, kind, debit, credit, amount, ledger, original, debitBalance, creditBalance, outcome, timestamp, debitName, creditName } = message;
  return {
    ...{ id, kind: decodeKind(kind), debit, credit, amount, ledger, ...decodeOutcome(outcome) },
    ...(original && { original }),
    ...(debitBalance && { debitBalance }),
    ...(creditBalance && { creditBalance }),
    ...(debitName && { debitName }),
    ...(creditName && { creditName }),
    ...(timestamp !== "0" && { bookedAt: dateOf(timestamp) }),
  };
}

function decodeKind(kind: EnumValue): Kind {
  return memberOf(kind, "TRANSFER_KIND_") as Kind;
}

function decodeOutcome(outcome: EnumValue): { outcome?: string } {
  return outcome === "OUTCOME_UNSPECIFIED" ? {} : { outcome: memberOf(outcome, "OUTCOME_") };
}

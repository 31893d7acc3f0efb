// Transfers to post, and how they end.

import { halvesOf } from "./amounts.js";
import { type Kind, KINDS, oneOf, refuse, type Texts, textsMessage, whole } from "./checks.js";
import { memberOf, tookEffect } from "./contract.js";
import { bytesOf, referenceBytes } from "./ids.js";

const TRANSFER_FLAGS = ["LINKED", "BALANCING_DEBIT", "BALANCING_CREDIT", "FORCE", "KEEP_REST", "LATE", "LIMIT_EXEMPT"] as const;

export type TransferFlag = (typeof TRANSFER_FLAGS)[number];

/** Moves an amount from the debit account to the credit account; ids are UUIDs as text. */
export interface Transfer extends Texts {
  /** Keep it with your order, and post it again with the same one: the money moves once. Left out: a new one is made. */
  id?: string;
  debit: string;
  credit: string;
  /** Minor units: 1250n are 12.50 EUR. See `minorUnits`. */
  amount: bigint;
  /** The ledger's number. */
  ledger: number;
  /** Left out: POST. */
  kind?: Kind;
  /** LINKED: this transfer and the next all take effect, or none. */
  flags?: TransferFlag[];
  /** The reservation to commit or release, or the transfer to reverse. */
  followed?: string;
  /** The business key, where that is a UUID; for any other there is `referenceText`. */
  reference?: string;
  /** 0 to 65535. */
  code?: number;
  /** RESERVE only: seconds until what is left is released by itself. */
  timeoutS?: number;
}

/** What is committed, released or reversed: the transfer as it was posted, or one that was found. */
export type Followed = Required<Pick<Transfer, "id" | "debit" | "credit" | "ledger">>;

/** How to commit, release or reverse. */
export type Follower = Partial<Pick<Transfer, "id" | "amount" | "code" | "reference" | "referenceText" | "description">>;

/** Returns a transfer that follows another one. */
export function following(kind: Kind, followed: Followed, follower: Follower, amount: bigint): Transfer {
  const { id, debit, credit, ledger } = followed;
  return { amount, ...follower, debit, credit, ledger, kind, followed: id };
}

/** The final answer for an id. */
export interface Result {
  id: string;
  /** POSTED, or why it was refused, such as INSUFFICIENT_FUNDS: `posting-engine errors` lists them. */
  outcome: string;
  /** Whether it took effect. */
  posted: boolean;
  /** Whether that was to hold an amount: no money has moved. */
  reserved: boolean;
  /** Whether this is the stored outcome of an earlier request with this very id and body. */
  replayed: boolean;
}

/** Returns a transfer for the wire; throws an error that names the field at fault. */
export function transferMessage(transfer: Transfer & { id: string }): object {
  const { id, debit, credit, amount, ledger, kind, flags, followed, reference, code, timeoutS, ...rest } = transfer;
  const { referenceText, description, ...unknown } = rest;
  refuse(unknown, "a transfer");
  return {
    id: bytesOf(id, "id"),
    debitAccount: bytesOf(debit, "debit"),
    creditAccount: bytesOf(credit, "credit"),
    amount: halvesOf(amount, "amount"),
    ledger: whole(ledger, "ledger", 2 ** 32 - 1),
    kind: `TRANSFER_KIND_${oneOf(KINDS, kind ?? "POST", "kind")}`,
    flags: (flags ?? []).map((flag) => `TRANSFER_FLAG_${oneOf(TRANSFER_FLAGS, flag, "flags")}`),
    followed: followed === undefined ? undefined : bytesOf(followed, "followed"),
    reference: referenceBytes(reference),
    code: whole(code ?? 0, "code", 65535),
    timeoutS: whole(timeoutS ?? 0, "timeoutS", 2 ** 32 - 1),
    ...textsMessage(referenceText, description),
  };
}

/** Reads how a request ended. */
export function resultOf(id: string, outcome: string | number, replayed: boolean, isHold: boolean): Result {
  const posted = tookEffect(outcome);
  return { id, outcome: memberOf(outcome, "OUTCOME_"), posted, reserved: posted && isHold, replayed };
}

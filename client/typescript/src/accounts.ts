// Accounts: what creates them, and what the engine tells of them.

import { type Halves, halvesOf, signed, unsigned } from "./amounts.js";
import { line, oneOf, refuse, type Texts, textsMessage, textsOf, whole } from "./checks.js";
import { memberOf } from "./contract.js";
import type { StatusMessage } from "./faults.js";
import { bytesOf, idOf, referenceBytes } from "./ids.js";
import { dateOf } from "./times.js";

const ACCOUNT_FLAGS = ["DEBITS_MUST_NOT_EXCEED_CREDITS", "CREDITS_MUST_NOT_EXCEED_DEBITS", "FROZEN"] as const;

export type AccountFlag = (typeof ACCOUNT_FLAGS)[number];

/** Limits over time of one side of an account, minor units. */
export interface Limits {
  paymentMax?: bigint;
  /** In a business day of the cluster's calendar. */
  dayMax?: bigint;
  monthMax?: bigint;
}

/** What limits over time leave to one side of an account, minor units. */
export interface Allowance {
  /** By the limits of day and month, if there are any. */
  leftToday?: bigint;
  leftThisMonth?: bigint;
  spentToday: bigint;
  spentThisMonth: bigint;
  /** When more is free. */
  nextDayAt: Date;
  nextMonthAt: Date;
}

type LimitsMessage = Record<keyof Limits, Halves | null>;
type AllowanceMessage = Record<"leftToday" | "leftThisMonth" | "spentToday" | "spentThisMonth", Halves | null> &
  Record<"nextDayAt" | "nextMonthAt", string>;

/** An account to create; creating it again with the same fields is no error. */
export interface Account extends Texts {
  id: string;
  ledger: number;
  code?: number;
  flags?: AccountFlag[];
  /** Minor units that a limited account may go below zero. */
  overdraftLimit?: bigint;
  /** The business key, where that is a UUID; for any other there is `referenceText`. */
  reference?: string;
  /** What people call it: one line of up to 256 bytes. */
  name?: string;
  /** Limits over time on what leaves it, and on what reaches it. */
  debitLimits?: Limits;
  creditLimits?: Limits;
}

/** What an account holds, minor units. */
export interface Balance {
  /** Credits less debits posted. */
  posted: bigint;
  /** What a limit check may spend. */
  available: bigint;
  debitsReserved: bigint;
  creditsReserved: bigint;
  /** What may still leave it, and reach it, where it has limits over time. */
  debitAllowance?: Allowance;
  creditAllowance?: Allowance;
}

/** An account that was found, as it stands. */
export interface FoundAccount extends Texts {
  id: string;
  ledger: number;
  code: number;
  /** Such as FROZEN or CLOSED. */
  flags: string[];
  /** Minor units that a limited account may go below zero. */
  overdraftLimit: bigint;
  reference?: string;
  name?: string;
  /** Limits over time on what leaves it, and on what reaches it. */
  debitLimits?: Limits;
  creditLimits?: Limits;
}

/** What a search for accounts finds: an id, what the account holds, the account. Programs may take it for a pair. */
export type FoundEntry = [id: string, balance: Balance] & { 2: FoundAccount };

/** A currency or asset. */
export interface Ledger {
  ledger: number;
  /** ISO 4217 code, ticker, or any name. */
  code: string;
  /** Decimal places of one whole unit: see `minorUnits`. */
  scale: number;
}

/** The answer for an account on the wire. */
export interface AccountAnswer {
  answer?: string;
  fault: StatusMessage;
  state: {
    account: {
      id: Uint8Array;
      ledger: number;
      code: number;
      flags: (string | number)[];
      overdraftLimit: Halves | null;
      reference: Uint8Array;
      referenceText: string;
      description: string;
      name: string;
      debitLimits: LimitsMessage | null;
      creditLimits: LimitsMessage | null;
    };
    balances: Record<"balance" | "available" | "debitsReserved" | "creditsReserved", Halves> &
      Record<"debitAllowance" | "creditAllowance", AllowanceMessage | null>;
  };
}

/** Returns an account to create for the wire; throws an error that names the field at fault. */
export function accountMessage(account: Account): object {
  const { id, ledger, code, flags, overdraftLimit, reference, ...rest } = account;
  const { name, referenceText, description, debitLimits, creditLimits, ...unknown } = rest;
  refuse(unknown, "an account");
  return {
    id: bytesOf(id, "id"),
    ledger: whole(ledger, "ledger", 2 ** 32 - 1),
    code: whole(code ?? 0, "code", 65535),
    flags: (flags ?? []).map((flag) => `ACCOUNT_FLAG_${oneOf(ACCOUNT_FLAGS, flag, "flags")}`),
    overdraftLimit: halvesOf(overdraftLimit ?? 0n, "overdraftLimit"),
    reference: referenceBytes(reference),
    ...textsMessage(referenceText, description),
    name: line(name, "name", 256),
    ...(debitLimits !== undefined && { debitLimits: limitsMessage(debitLimits, "debitLimits") }),
    ...(creditLimits !== undefined && { creditLimits: limitsMessage(creditLimits, "creditLimits") }),
  };
}

function limitsMessage(limits: Limits, field: string): object {
  if (typeof limits !== "object") {
    throw new TypeError(`${field} is a ${typeof limits}; write it as in { dayMax: 200000n }`);
  }
  const { paymentMax, dayMax, monthMax, ...unknown } = limits;
  refuse(unknown, field);
  const named = Object.entries({ paymentMax, dayMax, monthMax }).filter(([, most]) => most !== undefined);
  return Object.fromEntries(named.map(([name, most]) => [name, halvesOf(most!, `${field}.${name}`)]));
}

/** Reads those of some amounts that are there. */
function amountsOf(told: Record<string, Halves | null>): Record<string, bigint> {
  return Object.fromEntries(Object.entries(told).flatMap(([name, one]) => (one ? [[name, unsigned(one)]] : [])));
}

function allowanceOf({ nextDayAt, nextMonthAt, spentToday, spentThisMonth, ...left }: AllowanceMessage): Allowance {
  return {
    ...amountsOf(left),
    spentToday: unsigned(spentToday),
    spentThisMonth: unsigned(spentThisMonth),
    nextDayAt: dateOf(nextDayAt),
    nextMonthAt: dateOf(nextMonthAt),
  };
}

/** Reads what an account holds; undefined if there is none. */
export function balanceOf({ answer, state }: AccountAnswer): Balance | undefined {
  if (answer !== "state") {
    return undefined;
  }
  const { balance, available, debitsReserved, creditsReserved, debitAllowance, creditAllowance } = state.balances;
  return {
    posted: signed(balance),
    available: signed(available),
    debitsReserved: unsigned(debitsReserved),
    creditsReserved: unsigned(creditsReserved),
    ...(debitAllowance && { debitAllowance: allowanceOf(debitAllowance) }),
    ...(creditAllowance && { creditAllowance: allowanceOf(creditAllowance) }),
  };
}

/** Reads an account that was found. */
export function foundEntryOf(found: AccountAnswer): FoundEntry {
  const { id, ledger, code, flags, overdraftLimit, reference, name, ...rest } = found.state.account;
  const { debitLimits, creditLimits, ...texts } = rest;
  const account = {
    id: idOf(id),
    ledger,
    code,
    flags: flags.map((flag) => memberOf(flag, "ACCOUNT_FLAG_")),
    overdraftLimit: unsigned(overdraftLimit),
    ...(reference.length > 0 && { reference: idOf(reference) }),
    ...textsOf(texts),
    ...(name && { name }),
    ...(debitLimits && { debitLimits: amountsOf(debitLimits) }),
    ...(creditLimits && { creditLimits: amountsOf(creditLimits) }),
  };
  return [account.id, balanceOf(found)!, account] as unknown as FoundEntry;
}

// Accounts: what creates them, and what the engine tells of them.

import { AMOUNT_ALL, type Halves, halvesOf, signed, unsigned } from "./amounts.js";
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
  /** The account's `limitsTimeZone` says when days and months begin. */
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
  /** Payments before this time are in neither sum; for a new limit, when the side got its first limit. Not enumerable. */
  countsFrom?: Date;
}

/** In the `Limits` of an update: takes that limit off. */
export const NO_LIMIT = AMOUNT_ALL;

/** What a limit over time leaves after a refusal, minor units. */
export interface Left {
  account: AccountState;
  side: "debit" | "credit";
  /** That of a payment, or the one of day and month that leaves less. */
  limit: keyof Limits;
  most: bigint;
  left: bigint;
  /** When more is free; left out where waiting frees nothing. */
  freeAt?: Date;
}

/** What to change of an account; what is left out stays as it is. */
export interface AccountChange extends Pick<Account, "overdraftLimit" | "name" | "debitLimits" | "creditLimits" | "limitsTimeZone"> {
  /** Of the update: with the same one it takes effect once. Left out: a new one is made. */
  id?: string;
  frozen?: boolean;
  /** For ever; only with equal debits and credits and nothing reserved. */
  closed?: boolean;
  /** Why, as you define it: 0 to 65535. */
  code?: number;
  reference?: string;
}

type LimitsMessage = Record<keyof Limits, Halves | null>;
export type SidesMessage = Record<"debitLimits" | "creditLimits", LimitsMessage | null>;
type AllowanceMessage = Record<"leftToday" | "leftThisMonth" | "spentToday" | "spentThisMonth", Halves | null> &
  Record<"nextDayAt" | "nextMonthAt" | "countsFrom", string>;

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
  /**
   * The zone whose calendar days and months the limits count, such as "Europe/Berlin", or "business" for business days.
   * The default is the zone of the cluster's calendar, or "business" if no calendar was ever set.
   */
  limitsTimeZone?: string;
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
  /** The zone whose calendar days the limits count, or "business". */
  limitsTimeZone?: string;
}

/** An account as it was read by its id: what an update begins with. */
export interface AccountState extends FoundAccount {
  /** Grows by one with each update. */
  version: number;
  balance: Balance;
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
      limitsTimeZone: string;
    };
    version: number;
    balances: Record<"balance" | "available" | "debitsReserved" | "creditsReserved", Halves> &
      Record<"debitAllowance" | "creditAllowance", AllowanceMessage | null>;
  };
}

/** Returns an account to create for the wire; throws an error that names the field at fault. */
export function accountMessage(account: Account): object {
  const { id, ledger, code, flags, overdraftLimit, reference, ...rest } = account;
  const { name, referenceText, description, debitLimits, creditLimits, limitsTimeZone, ...unknown } = rest;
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
    limitsTimeZone: line(limitsTimeZone, "limitsTimeZone", 64),
    ...sidesMessage(debitLimits, creditLimits),
  };
}

/** Returns an update of an account, as it was read, for the wire; throws an error that names the field at fault. */
export function updateMessage(account: AccountState, change: AccountChange & { id: string }): object {
  const { id, overdraftLimit, frozen, closed, code, reference, name, ...rest } = change;
  const { debitLimits, creditLimits, limitsTimeZone, ...unknown } = rest;
  refuse(unknown, "a change of an account");
  if (account?.version === undefined) {
    throw new TypeError("an update is of an account as it was read: give what `account(id)` returns");
  }
  for (const [field, mark] of Object.entries({ frozen, closed })) {
    if (mark !== undefined && typeof mark !== "boolean") {
      throw new TypeError(`${field} is a ${typeof mark}; it must be true or false`);
    }
  }
  return {
    id: bytesOf(id, "id"),
    account: bytesOf(account.id, "account"),
    ledger: whole(account.ledger, "ledger", 2 ** 32 - 1),
    expectedVersion: whole(account.version, "version", 2 ** 32 - 1),
    overdraftLimit: halvesOf(overdraftLimit ?? account.overdraftLimit, "overdraftLimit"),
    frozen: frozen ?? account.flags.includes("FROZEN"),
    closed: closed ?? false,
    code: whole(code ?? 0, "code", 65535),
    reference: referenceBytes(reference),
    ...(name !== undefined && { name: line(name, "name", 256) }),
    limitsTimeZone: line(limitsTimeZone, "limitsTimeZone", 64),
    ...sidesMessage(debitLimits, creditLimits),
  };
}

/** Says whether an account, or a change, names any limit over time. */
export function namesLimits({ debitLimits, creditLimits }: Account | AccountChange): boolean {
  return [debitLimits, creditLimits].some((limits) => Object.values(limits ?? {}).some((most) => most !== undefined));
}

/** Returns what is left to one side of an account; undefined if it has no such limit. */
export function leftOf(account: AccountState, side: Left["side"], span: string): Left | undefined {
  const [limits, told] = [account[`${side}Limits`] ?? {}, account.balance[`${side}Allowance`]];
  const isPayment = span === "PAYMENT";
  const least = isPayment ? limits.paymentMax : told?.leftToday;
  if (told === undefined || least === undefined) {
    return undefined;
  }
  // The next day frees nothing where the month refused, or leaves no more than the day does.
  const ofMonth = isPayment || least === limits.dayMax ? undefined : told.leftThisMonth;
  const isMonth = ofMonth === least || (span === "MONTH" && ofMonth !== undefined);
  const left = isMonth ? ofMonth! : least;
  const limit = isPayment ? "paymentMax" : isMonth ? "monthMax" : "dayMax";
  const most = limits[limit]!;
  return { account, side, limit, most, left, ...(left < most && { freeAt: isMonth ? told.nextMonthAt : told.nextDayAt }) };
}

/** Reads the limits over time of those sides that have any. */
export function sidesOf({ debitLimits, creditLimits }: SidesMessage): Pick<Account, keyof SidesMessage> {
  return {
    ...(debitLimits && { debitLimits: amountsOf(debitLimits) }),
    ...(creditLimits && { creditLimits: amountsOf(creditLimits) }),
  };
}

function sidesMessage(debitLimits: Limits | undefined, creditLimits: Limits | undefined): object {
  return {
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

function allowanceOf({ nextDayAt, nextMonthAt, countsFrom, spentToday, spentThisMonth, ...left }: AllowanceMessage): Allowance {
  const allowance = {
    ...amountsOf(left),
    spentToday: unsigned(spentToday),
    spentThisMonth: unsigned(spentThisMonth),
    nextDayAt: dateOf(nextDayAt),
    nextMonthAt: dateOf(nextMonthAt),
  };
  // The property is not enumerable, because existing programs compare and spread whole allowances.
  return countsFrom === "0" ? allowance : Object.defineProperty(allowance, "countsFrom", { value: dateOf(countsFrom) });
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

/** Reads an account that was asked for by its id. */
export function accountStateOf(found: AccountAnswer): AccountState {
  const [, balance, account] = foundEntryOf(found);
  return { ...account, version: found.state.version, balance };
}

/** Reads an account that was found. */
export function foundEntryOf(found: AccountAnswer): FoundEntry {
  const { id, ledger, code, flags, overdraftLimit, reference, name, ...rest } = found.state.account;
  const { debitLimits, creditLimits, limitsTimeZone, ...texts } = rest;
  const account = {
    id: idOf(id),
    ledger,
    code,
    flags: flags.map((flag) => memberOf(flag, "ACCOUNT_FLAG_")),
    overdraftLimit: unsigned(overdraftLimit),
    ...(reference.length > 0 && { reference: idOf(reference) }),
    ...textsOf(texts),
    ...(name && { name }),
    ...sidesOf({ debitLimits, creditLimits }),
    ...(limitsTimeZone && { limitsTimeZone }),
  };
  return [account.id, balanceOf(found)!, account] as unknown as FoundEntry;
}

// Account types, and their conversion to and from protobuf messages.

import { AMOUNT_ALL, type Halves, halvesOf, signed, unsigned } from "./amounts.js";
import { line, type Metadata, metadataMessage, oneOf, refuse, type Texts, textsMessage, textsOf, whole } from "./checks.js";
import { memberOf } from "./contract.js";
import { BALANCE_RULES, type BalanceRule, type Controls, controlsMessage } from "./controls.js";
import type { StatusMessage } from "./faults.js";
import { bytesOf, idOf, nameInId, referenceBytes } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { markUnordered, type ReadPointMessage } from "./pages.js";
import { dateOf } from "./times.js";

const ACCOUNT_FLAGS = [...BALANCE_RULES, "FROZEN"] as const;

export type AccountFlag = (typeof ACCOUNT_FLAGS)[number];

/** Velocity limits for one side of an account, in minor units. */
export interface Limits {
  paymentMax?: bigint;
  /** The most per day. The account's `limitsTimeZone` defines when days and months begin. */
  dayMax?: bigint;
  monthMax?: bigint;
}

/** The used and remaining amounts under the velocity limits of one side of an account, in minor units. */
export interface Allowance {
  /** The amount still allowed today under the day and month limits, if there are any. */
  leftToday?: bigint;
  leftThisMonth?: bigint;
  spentToday: bigint;
  spentThisMonth: bigint;
  /** When the daily total resets. */
  nextDayAt: Date;
  nextMonthAt: Date;
  /**
   * Payments before this time count in neither total. For a new limit, it is when the side got its first limit. Not
   * enumerable.
   */
  countsFrom?: Date;
}

/** Use this value in an update to remove a velocity limit or the maximum balance. */
export const NO_LIMIT = AMOUNT_ALL;

/** The velocity limit that refused a transfer (`most`) and the amount that it still allows (`left`), in minor units. */
export interface Left {
  account: AccountState;
  side: "debit" | "credit";
  /** The payment limit, or whichever of the day and month limits allows less. */
  limit: keyof Limits;
  most: bigint;
  left: bigint;
  /** When the limit resets. Undefined if waiting would not help. */
  freeAt?: Date;
}

/** The changes to make to an account. Omitted fields keep their values. */
export interface AccountChange extends Controls, Pick<Account, "overdraftLimit" | "name" | "debitLimits" | "creditLimits" | "limitsTimeZone" | "owner"> {
  /** The idempotency key of the update. The default is a new id. */
  id?: string;
  frozen?: boolean;
  /** Closes the account permanently. Its debits and credits must be equal, with nothing reserved. */
  closed?: boolean;
  /** Your reason code for the update, 0 to 65535. */
  code?: number;
  reference?: string;
  description?: string;
  /** The new metadata, which replaces all current pairs. An empty object removes them. */
  metadata?: Metadata;
  /** A balance rule to give the account permanently. The update is refused if the account already breaks the rule. */
  addBalanceLimit?: BalanceRule;
  /**
   * Removes the name, description, metadata and blocks from all reads, searches and events. The account must be
   * closed already, or by this change. Those texts are then erased.
   */
  redact?: boolean;
}

type LimitsMessage = Record<keyof Limits, Halves | null>;
export type SidesMessage = Record<"debitLimits" | "creditLimits", LimitsMessage | null>;
type AllowanceMessage = Record<"leftToday" | "leftThisMonth" | "spentToday" | "spentThisMonth", Halves | null> &
  Record<"nextDayAt" | "nextMonthAt" | "countsFrom", string>;

/** An account to create. Creating it again with the same fields is safe, and is reported as `replayed`. */
export interface Account<Name extends LedgerName = number> extends Texts, Controls {
  /** A UUID, name:NAME or key:KEY~NAME. The account then has that name by default. */
  id: string;
  /** The ledger's number or code. */
  ledger: Name;
  code?: number;
  flags?: AccountFlag[];
  /** How far below zero an account with a balance rule may go, in minor units. */
  overdraftLimit?: bigint;
  /** Your business key, if it is a UUID. Use `referenceText` for any other key. */
  reference?: string;
  /** The display name: one line of up to 256 bytes. */
  name?: string;
  /** Velocity limits on money leaving the account. `creditLimits` applies to money entering it. */
  debitLimits?: Limits;
  creditLimits?: Limits;
  /**
   * The zone whose calendar days and months the limits count, such as "Europe/Berlin", or "business" for business days.
   * The default is the zone of the cluster's calendar, or "business" if no calendar was ever set.
   */
  limitsTimeZone?: string;
  /** The permanent owner, such as a tenant, to which roles can be limited. Another owner fails with OWNER_DIFFERS. */
  owner?: string;
}

/** An account's posted, available and reserved amounts, in minor units. */
export interface Balance {
  /** Posted credits minus posted debits. */
  posted: bigint;
  /** The amount that can still be spent, after reservations and including the overdraft limit. */
  available: bigint;
  debitsReserved: bigint;
  creditsReserved: bigint;
  /** The remaining velocity limits for debits, if any. `creditAllowance` has those for credits. */
  debitAllowance?: Allowance;
  creditAllowance?: Allowance;
  /** The groups whose buckets a partial read has left out, if there are any. */
  missing?: number[];
  /** Present only if the groups' times were too far apart for this read to show one point in time. */
  isUnordered?: true;
}

/** An account's current settings, as returned by a search. */
export interface FoundAccount extends Texts, Controls {
  id: string;
  ledger: number;
  code: number;
  /** The account's flags, such as FROZEN or CLOSED. */
  flags: string[];
  /** How far below zero an account with a balance rule may go, in minor units. */
  overdraftLimit: bigint;
  reference?: string;
  name?: string;
  /** Velocity limits on money leaving the account. `creditLimits` applies to money entering it. */
  debitLimits?: Limits;
  creditLimits?: Limits;
  /** The zone whose calendar days the limits count, or "business". */
  limitsTimeZone?: string;
  /** Whether the name, description and metadata of this closed account were removed. */
  redacted?: boolean;
  /** The permanent owner, if the account has one. */
  owner?: string;
}

/** An account with its version and balance. Pass it to `updateAccount` to change the account. */
export interface AccountState extends FoundAccount {
  /** The version, which increases by one with each update. */
  version: number;
  balance: Balance;
}

/**
 * A result of `findAccounts`: the id, the balance, and at index 2 the account. It is typed as a pair for compatibility.
 */
export type FoundEntry = [id: string, balance: Balance] & { 2: FoundAccount };

/** A currency or asset. */
export interface Ledger {
  ledger: number;
  /** ISO 4217 code, ticker, or any name. */
  code: string;
  /** The number of decimal places, such as 2 for EUR. Pass it to `minorUnits`. */
  scale: number;
}

/** The protobuf form of an account's settings. */
export interface AccountMessage extends SidesMessage {
  id: Uint8Array;
  ledger: number;
  code: number;
  flags: (string | number)[];
  overdraftLimit: Halves | null;
  reference: Uint8Array;
  referenceText: string;
  description: string;
  metadata: Metadata;
  name: string;
  limitsTimeZone: string;
  owner: string;
  debitBlock: string;
  creditBlock: string;
  balanceMax: Halves | null;
}

/** The protobuf form of one result of an account read. */
export interface AccountAnswer {
  answer?: string;
  fault: StatusMessage;
  missing?: number[];
  readAt?: ReadPointMessage;
  state: {
    account: AccountMessage;
    redacted: boolean;
    version: number;
    balances: Record<"balance" | "available" | "debitsReserved" | "creditsReserved", Halves> &
      Record<"debitAllowance" | "creditAllowance", AllowanceMessage | null>;
  };
}

/** Encodes an account to create. Throws an error that names any invalid field. */
export function accountMessage(account: Account): object {
  const { id, ledger, code, flags, overdraftLimit, reference, debitBlock, creditBlock, balanceMax, ...rest } = account;
  const { name, referenceText, description, metadata, debitLimits, creditLimits, limitsTimeZone, owner, ...unknown } = rest;
  refuse(unknown, "an account");
  return {
    id: bytesOf(id, "id"),
    ledger: whole(ledger, "ledger", 2 ** 32 - 1),
    code: whole(code ?? 0, "code", 65535),
    flags: (flags ?? []).map((flag) => `ACCOUNT_FLAG_${oneOf(ACCOUNT_FLAGS, flag, "flags")}`),
    overdraftLimit: halvesOf(overdraftLimit ?? 0n, "overdraftLimit"),
    reference: referenceBytes(reference),
    ...textsMessage(referenceText, description, metadata),
    name: line(name || (nameInId(id) ?? name), "name", 256),
    limitsTimeZone: line(limitsTimeZone, "limitsTimeZone", 64),
    owner: line(owner, "owner", 64),
    ...sidesMessage(debitLimits, creditLimits),
    ...controlsMessage(account),
  };
}

/** Encodes an update of an account that was read earlier. Throws an error that names any invalid field. */
export function updateMessage(account: AccountState, change: AccountChange & { id: string }): object {
  const { id, overdraftLimit, frozen, closed, code, reference, name, debitBlock, creditBlock, balanceMax, ...rest } = change;
  const { description, metadata, debitLimits, creditLimits, limitsTimeZone, addBalanceLimit, redact, owner, ...unknown } = rest;
  refuse(unknown, "a change of an account");
  if (account?.version === undefined) {
    throw new TypeError("an update needs the account's version: pass the object that `account(id)` returns");
  }
  for (const [field, mark] of Object.entries({ frozen, closed, redact })) {
    if (mark !== undefined && typeof mark !== "boolean") {
      throw new TypeError(`${field} is a ${typeof mark}; it must be true or false`);
    }
  }
  return {
    id: bytesOf(id, "id"),
    account: bytesOf(account.id, "account"),
    ledger: whole(account.ledger, "ledger", 2 ** 32 - 1),
    expectedVersion: whole(account.version, "version", 2 ** 32 - 1),
    overdraftLimit: overdraftLimit === undefined ? undefined : halvesOf(overdraftLimit, "overdraftLimit"),
    frozen,
    closed: closed ?? (redact === true && account.flags.includes("CLOSED")),
    code: whole(code ?? 0, "code", 65535),
    reference: referenceBytes(reference),
    ...(name !== undefined && { name: line(name, "name", 256) }),
    ...(description !== undefined && { description: line(description, "description", 256) }),
    ...(metadata !== undefined && { metadata: metadataMessage(metadata), clearMetadata: Object.keys(metadata).length === 0 }),
    limitsTimeZone: line(limitsTimeZone, "limitsTimeZone", 64),
    owner: line(owner, "owner", 64),
    ...sidesMessage(debitLimits, creditLimits),
    ...controlsMessage(change),
    ...(addBalanceLimit !== undefined && { addBalanceLimit: `ACCOUNT_FLAG_${oneOf(BALANCE_RULES, addBalanceLimit, "addBalanceLimit")}` }),
    redact: redact ?? false,
  };
}

/** Returns the remaining amount under a velocity limit, or undefined if the account has no such limit. */
export function leftOf(account: AccountState, side: Left["side"], span: string): Left | undefined {
  const [limits, allowance] = [account[`${side}Limits`] ?? {}, account.balance[`${side}Allowance`]];
  const isPayment = span === "PAYMENT";
  const remaining = isPayment ? limits.paymentMax : allowance?.leftToday;
  if (allowance === undefined || remaining === undefined) {
    return undefined;
  }
  // Waiting for the next day does not help if the month limit refused, or if it allows no more than the day limit.
  const leftThisMonth = isPayment || remaining === limits.dayMax ? undefined : allowance.leftThisMonth;
  const isMonth = leftThisMonth === remaining || (span === "MONTH" && leftThisMonth !== undefined);
  const left = isMonth ? leftThisMonth! : remaining;
  const limit = isPayment ? "paymentMax" : isMonth ? "monthMax" : "dayMax";
  const most = limits[limit]!;
  return { account, side, limit, most, left, ...(left < most && { freeAt: isMonth ? allowance.nextMonthAt : allowance.nextDayAt }) };
}

/** Decodes the velocity limits of each side that has any. */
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
  const setLimits = Object.entries({ paymentMax, dayMax, monthMax }).filter(([, most]) => most !== undefined);
  return Object.fromEntries(setLimits.map(([name, most]) => [name, halvesOf(most!, `${field}.${name}`)]));
}

/** Decodes the amounts that are present, and omits the others. */
function amountsOf(amounts: Record<string, Halves | null>): Record<string, bigint> {
  return Object.fromEntries(Object.entries(amounts).flatMap(([name, amount]) => (amount ? [[name, unsigned(amount)]] : [])));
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

/** Decodes an account's balance, or returns undefined if the result has no account. */
export function balanceOf({ answer, state, missing = [], readAt }: AccountAnswer): Balance | undefined {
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
    ...(missing.length > 0 && { missing }),
    ...markUnordered(readAt),
  };
}

/** Decodes a result of GetAccounts. */
export function accountStateOf(response: AccountAnswer): AccountState {
  const [, balance, account] = foundEntryOf(response);
  return { ...account, version: response.state.version, balance };
}

/** Decodes a result of ListAccounts. */
export function foundEntryOf(response: AccountAnswer): FoundEntry {
  const account = { ...foundAccountOf(response.state.account), ...(response.state.redacted && { redacted: true }) };
  return [account.id, balanceOf(response)!, account] as unknown as FoundEntry;
}

/** Decodes an account's settings. */
export function foundAccountOf(message: AccountMessage): FoundAccount {
  const { id, ledger, code, flags, overdraftLimit, reference, name, ...rest } = message;
  const { debitLimits, creditLimits, limitsTimeZone, debitBlock, creditBlock, balanceMax, owner, ...texts } = rest;
  return {
    id: idOf(id),
    ledger,
    code,
    flags: flags.map((flag) => memberOf(flag, "ACCOUNT_FLAG_")),
    overdraftLimit: unsigned(overdraftLimit),
    ...(reference.length > 0 && { reference: idOf(reference) }),
    ...textsOf(texts),
    ...(name && { name }),
    ...(owner && { owner }),
    ...sidesOf({ debitLimits, creditLimits }),
    ...(limitsTimeZone && { limitsTimeZone }),
    ...(debitBlock && { debitBlock }),
    ...(creditBlock && { creditBlock }),
    ...(balanceMax && { balanceMax: unsigned(balanceMax) }),
  };
}

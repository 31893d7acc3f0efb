// Totals over many accounts at one point in time.

import type { Ledger } from "./accounts.js";
import { type FinancialStatements, type StatementsMessage, statementsOf } from "./books.js";
import { line, oneOf, ownersMessage, refuse, whole } from "./checks.js";
import type { LedgerName } from "./ledgers.js";
import { dateOf, nanoseconds } from "./times.js";

const SUMS = ["opening", "debits", "credits", "debitBalance", "creditBalance", "balance"] as const;

/** Selects the accounts and the time of totals. All given filters apply. */
export interface TotalsSearch<Name extends LedgerName = number> {
  /** Only accounts with this name, or with this prefix if it ends in an asterisk. Case and accents matter. */
  name?: string;
  codes?: readonly number[];
  /** The ledger's number or code. */
  ledger?: Name;
  /** The time of the totals, inclusive. The default is now. */
  at?: Date;
  /** The start of a period, inclusive. Earlier entries form `opening`. */
  from?: Date;
  /** Whether the times are booking times (default) or value dates. */
  basis?: "BOOKED" | "VALUE";
  /** Whether to also return a total per account code. Without filters, that is the trial balance. */
  byCode?: boolean;
  /** Only accounts that have one of these owners. */
  owners?: readonly string[];
  /** A month ("2026-11"), quarter ("2026-Q4") or year ("2026") by the business calendar, in place of `from` and `at`. */
  period?: string;
  /** Whether to also return each ledger's balance sheet and income statement, by the cluster's chart of accounts. */
  withStatements?: boolean;
  /** Also returns a total per current value of this key in the accounts' metadata. */
  metadataKey?: string;
}

/** The sums over the selected accounts of one ledger, in minor units. */
export interface Total {
  ledger: Ledger;
  /** The number of accounts. */
  accounts: number;
  /** Credits minus debits before the period. */
  opening: bigint;
  /** The debits posted in the period. */
  debits: bigint;
  credits: bigint;
  /** The sum of the balances of the accounts with more debits than credits, as a positive number. */
  debitBalance: bigint;
  /** The sum of the balances of the accounts with more credits than debits. */
  creditBalance: bigint;
  /** `creditBalance` minus `debitBalance`. */
  balance: bigint;
}

/** The sums over the selected accounts of one ledger that have the same account code. */
export interface CodeTotal extends Total {
  code: number;
}

/** The posted amounts of the selected accounts at one point in time. */
export interface Totals {
  /** The time up to which entries are included, truncated to milliseconds. */
  at: Date;
  /** One total per ledger that has selected accounts. */
  ledgers: Total[];
  /** With `byCode`, one total per ledger and account code, in ascending order of both. */
  codes?: CodeTotal[];
  /** With `withStatements`, the statements of each ledger. */
  statements?: FinancialStatements[];
  /** With `metadataKey`, one total per value, ledger and account code. The value is empty for accounts without the key. */
  metadataValues?: (CodeTotal & { value: string })[];
  /** Present only if the groups' times were too far apart for this read to show one point in time. */
  isUnordered?: true;
}

type TotalMessage = Pick<Total, "ledger" | "accounts"> & Record<(typeof SUMS)[number], string>;

/** The protobuf form of a GetTotalsResponse. */
export interface TotalsMessage {
  time: string;
  ledgers: TotalMessage[];
  codes: { total: TotalMessage; code: number }[];
  statements: StatementsMessage[];
  metadataValues: { total: TotalMessage; code: number; name: string }[];
  isUnordered: boolean;
}

/** Encodes a GetTotalsRequest. Throws an error that names any invalid field. */
export function totalsMessage(search: TotalsSearch): object {
  const { name, codes, ledger, at, from, basis, byCode, owners, period, withStatements, metadataKey, ...unknown } = search;
  refuse(unknown, "a request for totals");
  const time = nanoseconds(at, "at");
  if (at !== undefined && time === "0") {
    throw new RangeError("at must be after 1970-01-01T00:00:00Z, because the engine reads zero as now");
  }
  return {
    name: line(name, "name", 256),
    codes: (codes ?? []).map((code) => whole(code, "codes", 65535)),
    ledger: whole(ledger ?? 0, "ledger", 2 ** 32 - 1),
    time,
    fromTime: nanoseconds(from, "from"),
    basis: `BASIS_${oneOf(["BOOKED", "VALUE"], basis ?? "BOOKED", "basis")}`,
    byCode: byCode ?? false,
    owners: ownersMessage(owners),
    period: line(period, "period", 256),
    withStatements: withStatements ?? false,
    metadataKey: line(metadataKey, "metadataKey", 256),
  };
}

/** Decodes the totals of a search. */
export function totalsOf(response: TotalsMessage, { byCode, withStatements, metadataKey }: TotalsSearch): Totals {
  const { time, ledgers, codes, statements, metadataValues, isUnordered } = response;
  return {
    at: dateOf(time),
    ledgers: ledgers.map(decodeTotal),
    ...(byCode && { codes: codes.map(({ total, code }) => ({ ...decodeTotal(total), code })) }),
    ...(withStatements && { statements: statements.map(statementsOf) }),
    ...(metadataKey && { metadataValues: metadataValues.map(({ total, code, name }) => ({ ...decodeTotal(total), code, value: name })) }),
    ...(isUnordered && { isUnordered }),
  };
}

function decodeTotal({ ledger: { ledger, code, scale }, accounts, ...sums }: TotalMessage): Total {
  return {
    ledger: { ledger, code, scale },
    accounts,
    ...(Object.fromEntries(SUMS.map((name) => [name, BigInt(sums[name])])) as Pick<Total, (typeof SUMS)[number]>),
  };
}

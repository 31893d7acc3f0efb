// The chart of accounts, the period lock and financial statements.

import type { Ledger } from "./accounts.js";
import { refuse, whole } from "./checks.js";

const SUMS = ["assets", "liabilities", "equity", "unclassified", "earlierResult", "income", "expenses", "result"] as const;
type SumName = (typeof SUMS)[number];

/** The section of the financial statements that lists an account code. */
export type AccountType = "asset" | "liability" | "equity" | "income" | "expense";

/** One account code in the chart of accounts. */
export interface ChartCode {
  code: number;
  name?: string;
  /** The default is the parent's type, or none. */
  type?: AccountType;
  /** The side on which the accounts normally have their balance. The type sets the default. */
  normal?: "debit" | "credit";
  /** The code under which reports list this code. */
  parent?: number;
  /** The account number that people type and see in place of the code, such as "411000". */
  number?: string;
  /** For an equity code, whether the chains that touch it are closing entries, which income statements leave out. */
  closing?: boolean;
}

/** The chart of accounts and the locked period of a cluster. */
export interface BookSettings {
  chart: ChartCode[];
  /** The number of times that the chart has changed. */
  chartVersion: number;
  /** The last locked day, such as "2026-11-30". It is missing if no day is locked. */
  lockedThrough?: string;
  /** The groups that may not have these settings yet. */
  missing: number[];
}

/** One account code in a statement, in minor units. Assets and expenses are debits minus credits, and other types the opposite. */
export interface FinancialLine {
  /** The section. An overdraft on a liability is an asset, and the other way round. */
  type: AccountType | "unclassified";
  code: number;
  name: string;
  /** The number of the code's ancestors. A code follows its parent. */
  depth: number;
  /** The amount of the accounts with exactly this code. */
  amount: bigint;
  /** `amount` plus the amounts of all codes below this code. */
  subtotal: bigint;
  /** The code's account number in the chart, or else the code as text. The client always sets it. */
  number?: string;
}

/**
 * The balance sheet and the income statement of one ledger, without lines of zero. `result` is `income` minus `expenses`
 * in the period, and `earlierResult` is the same before the period. For all accounts of a ledger, `assets` is the sum of
 * `liabilities`, `equity`, `unclassified` and both results.
 */
export interface FinancialStatements extends Record<SumName, bigint> {
  ledger: Ledger;
  balanceSheet: FinancialLine[];
  incomeStatement: FinancialLine[];
  /** The account numbers of the equity codes that seem to have closing entries, but have no `closing` in the chart. */
  suspectedClosingNumbers?: string[];
}

type LineMessage = Omit<FinancialLine, "amount" | "subtotal"> & { amount: string; subtotal: string };

/** The protobuf form of FinancialStatements. */
export type StatementsMessage = { ledger: Ledger; balanceSheet: LineMessage[]; incomeStatement: LineMessage[]; suspectedClosingNumbers: string[] } & Record<SumName, string>;

/** The protobuf form of the responses of ReadBookSettings, SetChart, LockPeriod and UnlockPeriod. */
export interface BookSettingsMessage {
  settings: {
    chart: { code: number; name: string; type: AccountType | ""; normal: "debit" | "credit"; parent?: number | null; number: string; closing?: boolean | null }[];
    chartVersion: string;
    lockedThrough: string;
    unreachable: { group: number }[];
  };
}

/** Encodes a ChartCode. Throws an error that names an unknown field or an invalid code. */
export function chartCodeMessage({ code, name, type, normal, parent, number, closing, ...unknown }: ChartCode): object {
  refuse(unknown, "a code of the chart");
  return { code: whole(code, "code", 65535), name, type, normal, number, closing, parent: parent === undefined ? undefined : whole(parent, "parent", 65535) };
}

/** Decodes the settings of a response. */
export function bookSettingsOf({ settings: { chart, chartVersion, lockedThrough, unreachable } }: BookSettingsMessage): BookSettings {
  return {
    chart: chart.map(({ code, name, type, normal, parent, number, closing }) => ({
      code,
      name,
      normal,
      ...(type && { type }),
      ...(typeof parent === "number" && { parent }),
      ...(number && { number }),
      ...(typeof closing === "boolean" && { closing }),
    })),
    chartVersion: Number(chartVersion),
    ...(lockedThrough && { lockedThrough }),
    missing: unreachable.map(({ group }) => group),
  };
}

/** Decodes one ledger's statements. */
export function statementsOf({ ledger: { ledger, code, scale }, balanceSheet, incomeStatement, suspectedClosingNumbers, ...sums }: StatementsMessage): FinancialStatements {
  const lineOf = (line: LineMessage): FinancialLine => ({ ...line, number: line.number || String(line.code), amount: BigInt(line.amount), subtotal: BigInt(line.subtotal) });
  return {
    ledger: { ledger, code, scale },
    balanceSheet: balanceSheet.map(lineOf),
    incomeStatement: incomeStatement.map(lineOf),
    suspectedClosingNumbers,
    ...(Object.fromEntries(SUMS.map((name) => [name, BigInt(sums[name])])) as Record<SumName, bigint>),
  };
}

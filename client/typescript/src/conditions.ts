// Makes a transfer or a chain depend on the balances of accounts. Each condition becomes a leg that moves nothing, at the
// start of the chain. TransferFlag.KEEP_REST in transfer.proto has the format of that leg.

import { refuse } from "./checks.js";
import type { Found } from "./finding.js";
import { bytesOf, hasPlacementKey, idFor, legId, newId } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import type { Transfer } from "./transfers.js";

/** A bound in minor units on an account's balance, which is credits minus debits. Give either `atLeast` or `atMost`. */
export interface Condition {
  /** It must be in the ledger of the chain's first transfer, and must not be split. */
  account: string;
  /** The lowest balance that meets the condition. It may be negative. */
  atLeast?: bigint | undefined;
  /** The highest balance that meets the condition. With `-1n`, the account must have a debt. */
  atMost?: bigint | undefined;
  /** Whether to subtract the reserved debits from the balance, and to add the overdraft of a limit on debits. */
  available?: boolean | undefined;
}

const CODE_MIN = 0xfff8;
const AT_MOST = 1;
const AVAILABLE = 2;
const NEGATIVE = 4;

/**
 * Returns a chain, for `postChain`, that takes effect only if every condition is met. Nothing is posted yet.
 *
 * The chain has one leg per condition, followed by `legs`. The engine tests the balances that the chain finds, in the
 * same atomic step that posts it. The result of a condition that is not met has the permanent outcome CONDITION_FAILED.
 * A retry must repeat the conditions. Throws a TypeError.
 */
export function withConditions(conditions: readonly Condition[], legs: readonly Transfer[]): Transfer[];
export function withConditions(conditions: readonly Condition[], legs: readonly Transfer<LedgerName>[]): Transfer<LedgerName>[];
export function withConditions(conditions: readonly Condition[], legs: readonly Transfer<LedgerName>[]): Transfer<LedgerName>[] {
  if (legs[0] === undefined) {
    throw new TypeError("legs must have at least one transfer that the conditions apply to");
  }
  const first = { ...legs[0], id: legs[0].id ?? newId() };
  const conditionLegs = conditions.map(({ account, atLeast, atMost, available, ...unknown }, index): Transfer<LedgerName> => {
    refuse(unknown, "a condition");
    const bound = atLeast ?? atMost;
    if (typeof bound !== "bigint" || (atLeast !== undefined && atMost !== undefined)) {
      throw new TypeError(`condition ${index} must have either atLeast or atMost, as a bigint; use two for a range`);
    }
    return {
      id: (hasPlacementKey(first.id) ? idFor : legId)(first.id, `condition:${index}`),
      debit: account,
      credit: bytesOf(account, "account").equals(bytesOf(first.credit, "credit")) ? first.debit : first.credit,
      amount: bound < 0n ? -bound : bound,
      ledger: first.ledger,
      flags: ["BALANCING_DEBIT", "KEEP_REST"],
      code: CODE_MIN + (atMost === undefined ? 0 : AT_MOST) + (available ? AVAILABLE : 0) + (bound < 0n ? NEGATIVE : 0),
    };
  });
  return [...conditionLegs, first, ...legs.slice(1)];
}

/** Returns whether a stored leg is a condition. */
export function isCondition({ kind, flags }: Found): boolean {
  return kind === "POST" && flags?.includes("KEEP_REST") === true;
}

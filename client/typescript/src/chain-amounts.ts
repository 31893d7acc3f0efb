// Computes the amount that a chain moved as a whole.

import type { Found } from "./finding.js";
import { sum } from "./shares.js";

/**
 * Returns the minor units that the legs from `client.chain` moved, by ledger number.
 *
 * The amount is the total by which the legs lowered balances, so money that an account passes on counts once.
 * Reservations, releases and legs that did not take effect move nothing, and a ledger with only such legs is omitted.
 */
export function amountsMoved(legs: readonly Found[]): Map<number, bigint> {
  const outflows = new Map<number, Map<string, bigint>>();
  for (const { outcome, kind, ledger, debit, credit, moved } of legs) {
    if (outcome === "POSTED" && (kind === "POST" || kind === "COMMIT" || kind === "REVERSE")) {
      const amount = kind === "REVERSE" ? -moved : moved;
      const byAccount = outflows.get(ledger) ?? new Map<string, bigint>();
      byAccount.set(debit, (byAccount.get(debit) ?? 0n) + amount).set(credit, (byAccount.get(credit) ?? 0n) - amount);
      outflows.set(ledger, byAccount);
    }
  }
  return new Map([...outflows].map(([ledger, byAccount]) => [ledger, sum([...byAccount.values()].filter((outflow) => outflow > 0n))]));
}

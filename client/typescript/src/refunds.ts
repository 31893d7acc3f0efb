// Builds the chain that refunds part of an earlier chain. client/postingengine/refunds.py explains the method.

import { halvesOf } from "./amounts.js";
import { refuse } from "./checks.js";
import type { Found } from "./finding.js";
import { legId } from "./ids.js";
import { sum } from "./shares.js";
import { following, type Transfer } from "./transfers.js";

/** The options of `refundInProportion`. */
export interface Refund {
  /** The id of this refund, which its first reversal gets. The other ids derive from it. Reuse it for every retry. */
  id: string;
  /** The sum of the chain's earlier refunds. Pass it so that rounding differences do not add up. */
  refundedBefore?: bigint;
}

/** Money that later legs may take, and the part of it that is refunded. */
interface Pool {
  amount: bigint;
  refund: bigint;
}

/**
 * Returns the reversals that refund `amount` of a posted chain, for `postChain`. Nothing is posted yet.
 *
 * `chain` has the posts and commits, as `client.chain` returns them. Releases are skipped. `amount` is part of the money
 * that entered the chain, and every leg is reversed in that proportion. Throws a TypeError or RangeError.
 */
export function refundInProportion(chain: readonly Found[], amount: bigint, options: Refund): Transfer[] {
  const { id, refundedBefore = 0n, ...unknown } = options;
  refuse(unknown, "a refund");
  halvesOf(amount, "amount");
  halvesOf(refundedBefore, "refundedBefore");
  const legs = sortByMoneyFlow(chain.filter(({ kind }) => kind !== "RELEASE"));
  if (new Set(legs.map(({ ledger }) => ledger)).size !== 1 || legs.some(({ kind }) => kind !== "POST" && kind !== "COMMIT")) {
    throw new TypeError("legs must be one or more stored posts and commits of a single ledger");
  }
  if (new Set(legs.map((leg) => leg.id)).size < legs.length) {
    throw new TypeError("legs must not contain a transfer twice");
  }
  const fromOutside = listAmountsFromOutside(legs);
  const refundable = sum(fromOutside) - refundedBefore;
  if (amount === 0n || amount > refundable) {
    throw new RangeError(`amount must be above zero and at most ${refundable} minor units; got ${amount}`);
  }
  const earlierTotals = distribute(legs, fromOutside, refundedBefore);
  const newTotals = distribute(legs, fromOutside, refundedBefore + amount);
  const reversals = legs.map((leg, index) => {
    // If there is a reference text, the stored `reference` is only its digest.
    const reference = leg.referenceText ? { referenceText: leg.referenceText } : leg.reference ? { reference: leg.reference } : {};
    return following("REVERSE", leg, { id: legId(id, leg.id), ...reference }, newTotals[index]! - earlierTotals[index]!);
  });
  const [first, ...others] = reversals.filter((reversal) => reversal.amount > 0n).reverse(); // An account gets its fee back before it returns the sale.
  // Two small refunds may reverse different legs. Without a common id, both would post under one refund id.
  return [{ ...first!, id }, ...others];
}

/** Moves each leg after the legs that credit its debit account. In a cycle, the earliest waiting leg goes first. */
function sortByMoneyFlow(legs: readonly Found[]): Found[] {
  const creditsLeft = new Map<string, number>();
  const waiting = new Map(legs.map(({ debit }) => [debit, [] as number[]]));
  const order = new Set<number>();
  const place = (first: number): void => {
    const ready = [first];
    for (const index of ready) {
      if (order.has(index)) continue;
      order.add(index);
      const { credit } = legs[index]!;
      creditsLeft.set(credit, creditsLeft.get(credit)! - 1);
      if (creditsLeft.get(credit) === 0) ready.push(...(waiting.get(credit) ?? []));
    }
  };
  for (const { credit } of legs) creditsLeft.set(credit, (creditsLeft.get(credit) ?? 0) + 1);
  legs.forEach(({ debit }, index) => (creditsLeft.get(debit) ? waiting.get(debit)!.push(index) : place(index)));
  legs.forEach((_, index) => place(index));
  return [...order].map((index) => legs[index]!);
}

/** Returns the part of each leg that its debit account had not received from earlier legs. */
function listAmountsFromOutside(legs: readonly Found[]): bigint[] {
  const received = new Map<string, bigint>();
  return legs.map(({ debit, credit, moved }) => {
    const available = received.get(debit) ?? 0n;
    const passedOn = moved < available ? moved : available;
    received.set(debit, available - passedOn).set(credit, (received.get(credit) ?? 0n) + moved);
    return moved - passedOn;
  });
}

/** Returns how much of each leg is reversed after `refund` has been refunded in total. */
function distribute(legs: readonly Found[], fromOutside: readonly bigint[], refund: bigint): bigint[] {
  const outside = { amount: sum(fromOutside), refund };
  const pools = new Map(legs.flatMap(({ debit, credit }) => [debit, credit]).map((account) => [account, { amount: 0n, refund: 0n }]));
  return legs.map(({ debit, credit, moved }, index) => {
    const share = take(outside, fromOutside[index]!) + take(pools.get(debit)!, moved - fromOutside[index]!);
    const creditPool = pools.get(credit)!;
    creditPool.amount += moved;
    creditPool.refund += share;
    return share;
  });
}

/** Removes an amount from a pool, and returns its share of the refund, rounded half up. */
function take(pool: Pool, amount: bigint): bigint {
  const share = amount === 0n ? 0n : (2n * pool.refund * amount + pool.amount) / (2n * pool.amount);
  pool.amount -= amount;
  pool.refund -= share;
  return share;
}

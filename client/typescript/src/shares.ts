// Divides an amount into parts that add up exactly. Every client of the engine rounds the same way.

import { halvesOf } from "./amounts.js";

const DECIMAL = /^([0-9]{1,80})(?:\.([0-9]{1,80}))?$/;
const SHARE_SCALE = 80;
const HUNDRED_PERCENT = 100n * 10n ** BigInt(SHARE_SCALE);

/** A weight or a percentage: a whole number, or a decimal string such as "2.9". Fractional numbers are inexact. */
export type Share = bigint | number | string;

/**
 * Divides minor units in proportion to `shares`, such as `[[ann, 2], [ben, 1]]`, and returns each key's part in order.
 *
 * The parts add up to the amount. Each is rounded down, and the remaining minor units go to the parts that lost the
 * most, or to the earlier key if two lost the same. Keys whose part is zero are omitted, because a transfer of zero is
 * invalid. Throws a TypeError or RangeError.
 */
export function splitByShares<Key>(amount: bigint, shares: Iterable<readonly [Key, Share]>): Map<Key, bigint> {
  return divide(amount, parseShares(shares, "shares"));
}

/**
 * Divides minor units by percentages, and rounds as `splitByShares` does.
 *
 * The percentages must add up to 100, unless `remainderTo` names the key that receives the rest.
 */
export function splitByPercentages<Key>(
  amount: bigint,
  percentages: Iterable<readonly [Key, Share]>,
  { remainderTo }: { remainderTo?: Key } = {},
): Map<Key, bigint> {
  const weights = parseShares(percentages, "percentages");
  const remainder = HUNDRED_PERCENT - sum(weights.values());
  if (remainder < 0n || (remainder > 0n && remainderTo === undefined)) {
    throw new RangeError("percentages must add up to 100, or to less if remainderTo is given");
  }
  if (remainderTo !== undefined) {
    weights.set(remainderTo, (weights.get(remainderTo) ?? 0n) + remainder);
  }
  return divide(amount, weights);
}

/** Adds up amounts. */
export function sum(amounts: Iterable<bigint>): bigint {
  return [...amounts].reduce((total, amount) => total + amount, 0n);
}

/** Converts shares to whole numbers of one very small unit. */
function parseShares<Key>(shares: Iterable<readonly [Key, Share]>, field: string): Map<Key, bigint> {
  const weights = new Map<Key, bigint>();
  for (const [key, share] of shares) {
    const digits = typeof share === "number" && !Number.isSafeInteger(share) ? null : DECIMAL.exec(String(share));
    if (digits === null) {
      throw new TypeError(`${field} must be whole numbers or decimal strings such as "2.9", without a sign; got ${share}`);
    }
    if (weights.has(key)) {
      throw new TypeError(`${field} must name each key once; got ${String(key)} twice`);
    }
    weights.set(key, BigInt(digits[1] + (digits[2] ?? "").padEnd(SHARE_SCALE, "0")));
  }
  return weights;
}

function divide<Key>(amount: bigint, weights: Map<Key, bigint>): Map<Key, bigint> {
  halvesOf(amount, "amount");
  const totalWeight = sum(weights.values());
  if (totalWeight === 0n) {
    throw new RangeError("shares must have at least one value above zero");
  }
  const parts = [...weights].map(([key, weight]) => ({ key, units: (amount * weight) / totalWeight, loss: (amount * weight) % totalWeight }));
  const byLoss = [...parts].sort((first, second) => Number(second.loss > first.loss) - Number(second.loss < first.loss));
  for (const part of byLoss.slice(0, Number(amount - sum(parts.map(({ units }) => units))))) {
    part.units += 1n;
  }
  return new Map(parts.filter(({ units }) => units > 0n).map(({ key, units }) => [key, units]));
}

// Builds the chain that refunds part of an earlier chain. client/postingengine/refunds.py explains the method.

import { isDeepStrictEqual } from "node:util";

import { halvesOf } from "./amounts.js";
import { refuse } from "./checks.js";
import { isCondition } from "./conditions.js";
import type { Found } from "./finding.js";
import { hasPlacementKey, idFor, legId, resolveId } from "./ids.js";
import { following, type Transfer } from "./transfers.js";

/** The options of `refundInProportion` and `refundBackwards`. */
export interface Refund {
  /** The id of this refund, which its first reversal gets. The other ids derive from it. Reuse it for every retry. */
  id: string;
  /** The sum of the chain's earlier refunds. Pass it or `earlierAttempt`, so that rounding differences do not add up. */
  refundedBefore?: bigint;
  /**
   * The result of `client.chain(id)`, read after the refunded chain, or an empty array if the id is unused. Pass it if a
   * leg may have been reversed on its own. Otherwise `refundedBefore` must then be exact, and a retry is not replayed.
   */
  earlierAttempt?: readonly Found[];
}

/** Each leg's amount, divided into money that earlier legs brought and money from outside. */
interface Flow {
  legs: readonly Found[];
  passedOn: bigint[];
  fromOutside: bigint[];
  total: bigint;
}

/** Money that later legs may take, and the part of it that is refunded. */
interface Pool {
  amount: bigint;
  refund: bigint;
}

/** Bounds the search for a label of `posting-engine pay`, which also counts recipients that get nothing. */
const SHARE_LABELS_MAX = 256;

/** Throws a TypeError if the leg after `payment` has an id that marks a further source or part of that payment. */
export function requireSingleLeg(payment: string, chain: readonly Found[]): void {
  const next = chain.find((_, index) => chain[index - 1]?.id === resolveId(payment).toLowerCase());
  const shareLabels = Array.from({ length: SHARE_LABELS_MAX }, (_, recipient) => `share:${recipient}`);
  const isKeyedLeg = hasPlacementKey(payment) && idFor(payment, "1") === next?.id;
  if (isKeyedLeg || (next && ["source:1", "1", next.credit, ...shareLabels].some((label) => legId(payment, label) === next.id))) {
    throw new TypeError(`${payment} has several sources or parts: refund them all with refundInProportion, or set onlyThisLeg`);
  }
}

/**
 * Returns the reversals that refund `amount` of a posted chain, for `postChain`. Nothing is posted yet.
 *
 * `chain` has the posts and commits, as `client.chain` returns them. Releases are skipped. `amount` is part of the money
 * that entered the chain, and every leg is reversed in that proportion. If earlier reversals have left a leg too little
 * for its share, the refund is in proportion to the remaining amounts. Throws a TypeError or RangeError.
 */
export function refundInProportion(chain: readonly Found[], amount: bigint, options: Refund): Transfer[] {
  return buildRefund(chain, amount, options, false);
}

/**
 * Returns the reversals that refund `amount` of a posted chain from its last part backwards, for `postChain`.
 *
 * Use it for a payment from `postTo`, or for a purchase with one leg per instalment. An account returns the money that it
 * kept before the money that it passed on, so a merchant's fee is reversed last. The engine refuses a refund that exceeds
 * what is left of the payment.
 *
 * The refund continues after the earlier refunds that `chain` shows, so read it for each refund, or pass `refundedBefore`.
 * A retry that reads it again is replayed if you give the returned array to `postChain` unchanged. To change or copy the
 * array, pass `earlierAttempt` or `refundedBefore`, because the retry otherwise gets a conflict.
 */
export function refundBackwards(chain: readonly Found[], amount: bigint, options: Refund): Transfer[] {
  const [legs, ownOptions] = [sortByDestination(chain), { ...options }];
  const reversals = buildRefund(legs, amount, ownOptions, true);
  if (options.earlierAttempt === undefined && options.refundedBefore === undefined) {
    const build = (earlierAttempt: readonly Found[]): Transfer[] => buildRefund(legs, amount, { ...ownOptions, earlierAttempt }, true);
    backwardRefunds.set(reversals, { built: reversals.map((reversal) => ({ ...reversal })), build });
  }
  return reversals;
}

/** The results of `refundBackwards` that continue after earlier refunds, one of which may be their own first attempt. */
const backwardRefunds = new WeakMap<object, { built: Transfer[]; build(earlierAttempt: readonly Found[]): Transfer[] }>();

/** Returns the reversals of the stored attempt if `legs` are an unchanged backward refund that had other legs then. */
export async function repeatBackwardRefund(legs: readonly object[], findChain: (id: string) => Promise<Found[]>): Promise<Transfer[] | undefined> {
  const refund = backwardRefunds.get(legs);
  if (refund === undefined || !isDeepStrictEqual(legs, refund.built)) {
    return undefined;
  }
  const reversals = refund.build(await findChain(refund.built[0]!.id!));
  return isDeepStrictEqual(reversals, refund.built) ? undefined : reversals;
}

function buildRefund(chain: readonly Found[], amount: bigint, options: Refund, isBackward: boolean): Transfer[] {
  const { id, refundedBefore = 0n, earlierAttempt, ...unknown } = options;
  refuse(unknown, "a refund");
  halvesOf(amount, "amount");
  halvesOf(refundedBefore, "refundedBefore");
  const legs = sortByMoneyFlow(chain.filter((leg) => leg.kind !== "RELEASE" && !isCondition(leg)));
  if (new Set(legs.map(({ ledger }) => ledger)).size !== 1 || legs.some(({ kind }) => kind !== "POST" && kind !== "COMMIT")) {
    throw new TypeError("legs must be one or more stored posts and commits of a single ledger");
  }
  if (new Set(legs.map((leg) => leg.id)).size < legs.length) {
    throw new TypeError("legs must not contain a transfer twice");
  }
  const flow = traceFlow(legs, legs.map(({ moved }) => moved));
  const refundable = flow.total - refundedBefore;
  if (amount === 0n || amount > refundable) {
    throw new RangeError(`amount must be above zero and at most ${refundable} minor units; got ${amount}`);
  }
  if (isBackward && refundedBefore === 0n && legs.some(({ reversed }) => reversed === undefined)) {
    throw new TypeError("the legs do not show their earlier refunds, which a backward refund depends on: read the chain again");
  }
  const remaining = legs.map(({ moved, reversed = 0n }) => moved - reversed);
  const isFirstAttempt = earlierAttempt !== undefined || (isBackward && options.refundedBefore === undefined);
  let parts = distributeFurther(flow, refundedBefore, amount, isBackward);
  const fits = parts.every((part, index) => part <= remaining[index]!);
  if (refundedBefore === 0n || !fits) {
    const history = { remaining, before: refundedBefore, isFirstAttempt, fits };
    parts = repeatAttempt(flow, amount, earlierAttempt ?? []) ?? followLedger(flow, amount, history, isBackward) ?? parts;
  }
  const reversals = legs.map((leg, index) => {
    // If there is a reference text, the stored `reference` is only its digest.
    const reference = leg.referenceText ? { referenceText: leg.referenceText } : leg.reference ? { reference: leg.reference } : {};
    return following("REVERSE", leg, { id: legId(id, leg.id), ...reference }, parts[index]!);
  });
  const [first, ...others] = reversals.filter((reversal) => reversal.amount > 0n).reverse(); // An account gets its fee back before it returns the sale.
  // Two small refunds may reverse different legs. Without a common id, both would post under one refund id.
  return [{ ...first!, id }, ...others];
}

function isBalancing(leg: Found | undefined): boolean {
  return leg?.flags?.some((flag) => flag === "BALANCING_DEBIT" || flag === "BALANCING_CREDIT") ?? false;
}

/** Puts the tranches of a payment from `postTo` back in the order of its destinations. */
function sortByDestination(legs: readonly Found[]): Found[] {
  const firstIndexes = new Map<string, number>();
  let rank = 0;
  const ranked = legs.map((leg, index) => {
    const accounts = `${leg.debit} ${leg.credit}`;
    if (leg.flags?.includes("BALANCING_CREDIT")) {
      rank = firstIndexes.get(accounts) ?? index;
      firstIndexes.set(accounts, rank);
    } else if (leg.flags?.includes("REMAINDER") && !isBalancing(leg) && isBalancing(legs[index - 1])) {
      return { leg, rank, tieBreak: legs.length - index };
    } else {
      rank = index;
    }
    return { leg, rank, tieBreak: 0 };
  });
  return ranked.sort((first, second) => first.rank - second.rank || first.tieBreak - second.tieBreak).map(({ leg }) => leg);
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

/** Returns each leg's part in an earlier attempt, or undefined if no attempt was for this amount. */
function repeatAttempt(flow: Flow, refund: bigint, earlierAttempt: readonly Found[]): bigint[] | undefined {
  const sent = new Map(earlierAttempt.map(({ followed, requestedAmount }) => [followed, requestedAmount]));
  const parts = flow.legs.map(({ id }) => sent.get(id) ?? 0n);
  return traceFlow(flow.legs, parts).total === refund ? parts : undefined;
}

/** Returns each leg's part by the remaining amounts, or undefined to keep the parts that `before` gives. */
function followLedger(
  flow: Flow,
  refund: bigint,
  { remaining, before, isFirstAttempt, fits }: { remaining: readonly bigint[]; before: bigint; isFirstAttempt: boolean; fits: boolean },
  isBackward: boolean,
): bigint[] | undefined {
  const remainingFlow = traceFlow(flow.legs, remaining, flow.fromOutside);
  const refunded = flow.total - remainingFlow.total;
  if (!(isFirstAttempt || refunded === before) || refund > remainingFlow.total) return undefined;
  if (!isBackward && before === 0n) {
    const wereInProportion = distributeFurther(flow, refunded, remainingFlow.total, false).every((part, index) => part === remaining[index]);
    if (wereInProportion) return distributeFurther(flow, refunded, refund, false);
  }
  return isBackward || !fits ? distribute(remainingFlow, refund, isBackward) : undefined;
}

/** Returns how much of each leg a refund reverses after earlier refunds with the sum `before`. */
function distributeFurther(flow: Flow, before: bigint, refund: bigint, isBackward: boolean): bigint[] {
  const earlierTotals = distribute(flow, before, isBackward);
  return distribute(flow, before + refund, isBackward).map((total, index) => total - earlierTotals[index]!);
}

/** Traces the amounts. The bound keeps the fee of a reversed sale from counting as money from outside. */
function traceFlow(legs: readonly Found[], amounts: readonly bigint[], fromOutsideMax = amounts): Flow {
  const min = (first: bigint, second: bigint): bigint => (first < second ? first : second);
  const received = new Map<string, bigint>();
  const flow: Flow = { legs, passedOn: [], fromOutside: [], total: 0n };
  legs.forEach(({ debit, credit }, index) => {
    const available = received.get(debit) ?? 0n;
    const passedOn = min(amounts[index]!, available);
    const fromOutside = min(amounts[index]! - passedOn, fromOutsideMax[index]!);
    received.set(debit, available - passedOn).set(credit, (received.get(credit) ?? 0n) + passedOn + fromOutside);
    flow.passedOn.push(passedOn);
    flow.fromOutside.push(fromOutside);
    flow.total += fromOutside;
  });
  return flow;
}

/** Returns how much of each leg is reversed after `refund` has been refunded in total. */
function distribute({ legs, passedOn, fromOutside, total }: Flow, refund: bigint, isBackward: boolean): bigint[] {
  const outside = { amount: total, refund };
  const pools = new Map(legs.flatMap(({ debit, credit }) => [debit, credit]).map((account) => [account, { amount: 0n, refund: 0n }]));
  return legs.map(({ debit, credit }, index) => {
    const share = take(outside, fromOutside[index]!, isBackward) + take(pools.get(debit)!, passedOn[index]!, isBackward);
    const creditPool = pools.get(credit)!;
    creditPool.amount += passedOn[index]! + fromOutside[index]!;
    creditPool.refund += share;
    return share;
  });
}

/** Removes an amount from a pool, and returns its share of the refund. A proportional share is rounded half up. */
function take(pool: Pool, amount: bigint, isBackward: boolean): bigint {
  const unrefunded = pool.amount - pool.refund;
  let share = amount > unrefunded ? amount - unrefunded : 0n;
  if (!isBackward && amount > 0n) {
    share = (2n * pool.refund * amount + pool.amount) / (2n * pool.amount);
  }
  pool.amount -= amount;
  pool.refund -= share;
  return share;
}

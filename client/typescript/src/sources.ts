// Builds the chains that pay or reserve an amount from several accounts in order, and that end such a hold.
// client/postingengine/sources.py explains the method.

import { AMOUNT_ALL, halvesOf } from "./amounts.js";
import type { Found } from "./finding.js";
import { bytesOf, idOf, keyLegs, legId, newId, newIdWithoutPlacement } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import { sum } from "./shares.js";
import { type Follower, following, type Transfer, withFlag } from "./transfers.js";

/** A transfer without its debit account, which is replaced by a list of sources. */
export type Payment<Name extends LedgerName = number> = Omit<Transfer<Name>, "debit" | "kind" | "followed">;

/** Chooses the ids of the legs that a method builds. */
export interface LegOptions {
  /** Gives every leg the placement key of `id`, as `keyLegs` does. A retry must repeat it. */
  keyedLegs?: boolean | undefined;
}

/**
 * Returns one leg per source, each of which states the whole amount. The engine takes what each source has available,
 * and the last source pays the rest. That source can go negative, unless its balance limit refuses the whole payment.
 */
export function legsFromSources(sources: readonly string[], { keyedLegs, ...payment }: Omit<Transfer<LedgerName>, "debit"> & LegOptions): Transfer<LedgerName>[] {
  const distinct = new Set(Array.isArray(sources) ? sources.map((source) => bytesOf(source, "sources").toString("hex")) : []);
  if (distinct.size === 0 || distinct.size < sources.length) {
    throw new TypeError(`sources must be a list of one or more different account ids; got ${JSON.stringify(sources)}`);
  }
  const id = payment.id ?? (keyedLegs ? newIdWithoutPlacement(sources[0]!) : newId());
  const legs = sources.map((debit, index) => {
    const leg = { ...payment, debit, id: deriveId(id, index) };
    const balancing = index < sources.length - 1 ? withFlag(leg, "BALANCING_DEBIT") : leg;
    return index > 0 ? withFlag(balancing, "REMAINDER") : balancing;
  });
  return keyedLegs ? keyLegs(legs) : legs;
}

/** A reservation and the amount to commit. An amount of zero releases the reservation. */
type Part = [reservation: Found, amount: bigint];

/** Returns a leg with the other sources of its payment. Every leg without REMAINDER starts a payment. */
export function selectPayment(chain: readonly Found[], anyLeg: string): Found[] {
  const id = idOf(bytesOf(anyLeg, "hold"));
  let start = chain.findIndex((leg) => leg.id === id);
  if (start < 0) {
    throw new TypeError("the hold is missing from its chain: check its id");
  }
  let end = start + 1;
  while (start > 0 && chain[start]?.flags?.includes("REMAINDER")) {
    start -= 1;
  }
  while (chain[end]?.flags?.includes("REMAINDER")) {
    end += 1;
  }
  return chain.slice(start, end);
}

/** Returns whether a hold differs from its first state, so that an earlier attempt to end it may have other legs. */
export function hasChanged(hold: readonly Found[]): boolean {
  return hold.some((leg) => leg.reservationState !== "OPEN" || leg.adjustedAmount !== undefined || leg.remaining !== leg.moved);
}

/**
 * Returns the legs that commit `amount` of a hold in the order of its sources, and release the rest. `earlierAttempt`
 * is the stored chain of the request's id, or empty. A retry repeats it, because the hold may have changed since.
 */
export function endingLegs(
  hold: readonly Found[],
  amount: bigint,
  { id = newId(), ...fields }: Omit<Follower, "amount">,
  earlierAttempt: readonly Found[],
): Transfer[] {
  halvesOf(amount, "amount");
  if (hold.some(({ kind }) => kind !== "RESERVE")) {
    throw new TypeError("the hold has a leg that is not a reservation: check its id");
  }
  const repeatedParts = repeatParts(hold, amount, earlierAttempt);
  if (amount > 0n && repeatedParts === undefined) {
    // A posted commit that is sent again with the new amount cannot move money, and its conflict names the amount.
    for (const leg of earlierAttempt) {
      const reservation = hold.find((source) => source.id === leg.followed);
      if (reservation && leg.outcome === "POSTED" && leg.kind === "COMMIT" && leg.requestedAmount !== amount) {
        return [following("COMMIT", reservation, { ...fields, id: leg.id }, amount)];
      }
    }
  }
  return (repeatedParts ?? divide(hold, amount)).map(([reservation, part], index) =>
    following(part > 0n ? "COMMIT" : "RELEASE", reservation, { ...fields, id: deriveId(id, index) }, part),
  );
}

/** Returns the parts of an earlier attempt, unless it was another request, with which this one must conflict. */
function repeatParts(hold: readonly Found[], amount: bigint, earlierAttempt: readonly Found[]): Part[] | undefined {
  const amounts = new Map(earlierAttempt.map((leg) => [leg.followed, leg.requestedAmount]));
  const parts = hold.filter(({ id }) => amounts.has(id)).map((leg): Part => [leg, amounts.get(leg.id)!]);
  const total = sum(parts.map(([, part]) => part));
  const coversHold = parts.length > 0 && hold.every((leg) => hasEnded(leg) || amounts.has(leg.id));
  return coversHold && (total < AMOUNT_ALL ? total : AMOUNT_ALL) === amount ? parts : undefined;
}

/**
 * Divides an amount among the sources, and omits those that have ended and need not pay. A source whose money has
 * expired or was released keeps its part, so that the engine refuses the commit instead of capturing less.
 */
function divide(hold: readonly Found[], amount: bigint): Part[] {
  const totals = hold.map((leg) => leg.adjustedAmount ?? leg.moved);
  const last = totals.reduce((found, total, index) => (total > 0n ? index : found), 0);
  let unpaid = amount;
  const parts = hold.map((leg, index): Part => {
    const uncommitted = hasEnded(leg) ? totals[index]! - (leg.committed ?? 0n) : leg.remaining;
    if (amount === AMOUNT_ALL) {
      // A reservation without a state has no outcome yet, or was refused. It must not be taken for an empty one.
      return [leg, uncommitted > 0n || leg.reservationState === undefined ? AMOUNT_ALL : 0n];
    }
    const part = index === last || unpaid < uncommitted ? unpaid : uncommitted;
    unpaid -= part;
    return [leg, part];
  });
  if (parts.every(([, part]) => part === 0n)) {
    parts[last]![1] = amount;
  }
  const needed = parts.filter(([leg, part]) => part > 0n || !hasEnded(leg));
  return needed.length > 0 ? needed : [parts[last]!]; // The engine reports how the hold has ended.
}

function hasEnded({ reservationState }: Found): boolean {
  return reservationState !== undefined && reservationState !== "OPEN";
}

/** The first leg has the request's own id, so that `chain` finds all legs by that id. */
function deriveId(id: string, index: number): string {
  return index === 0 ? id : legId(id, `source:${index}`);
}

// Builds the chains that pay or reserve an amount from several accounts in order, and that end such a hold.

import { AMOUNT_ALL, halvesOf } from "./amounts.js";
import type { Found } from "./finding.js";
import { bytesOf, legId, newId } from "./ids.js";
import { type Follower, following, type Transfer, withFlag } from "./transfers.js";

/** A transfer without its debit account, which is replaced by a list of sources. */
export type Payment = Omit<Transfer, "debit" | "kind" | "followed">;

/**
 * Returns one leg per source, each of which states the whole amount. The engine takes what each source has available,
 * and the last source pays the rest or refuses the chain.
 */
export function legsFromSources(sources: readonly string[], payment: Omit<Transfer, "debit">): Transfer[] {
  const distinct = new Set(Array.isArray(sources) ? sources.map((source) => bytesOf(source, "sources").toString("hex")) : []);
  if (distinct.size === 0 || distinct.size < sources.length) {
    throw new TypeError(`sources must be a list of one or more different account ids; got ${JSON.stringify(sources)}`);
  }
  const id = payment.id ?? newId();
  return sources.map((debit, index) => {
    const leg = { ...payment, debit, id: deriveId(id, index) };
    const balancing = index < sources.length - 1 ? withFlag(leg, "BALANCING_DEBIT") : leg;
    return index > 0 ? withFlag(balancing, "REMAINDER") : balancing;
  });
}

/**
 * Returns the legs that commit `amount` of a hold in the order of its sources, and release the rest. They depend only
 * on the amounts that were first reserved, so a retry has the same legs.
 */
export function endingLegs(hold: readonly Found[], amount: bigint, { id = newId(), ...fields }: Omit<Follower, "amount">): Transfer[] {
  halvesOf(amount, "amount");
  if (hold.some(({ kind }) => kind !== "RESERVE")) {
    throw new TypeError("the hold has a leg that is not a reservation: check its id");
  }
  let unpaid = amount;
  return hold.map((reservation, index) => {
    let part = index === hold.length - 1 || unpaid < reservation.moved ? unpaid : reservation.moved;
    unpaid -= part;
    if (amount === AMOUNT_ALL) {
      part = reservation.moved > 0n ? AMOUNT_ALL : 0n;
    }
    return following(part > 0n ? "COMMIT" : "RELEASE", reservation, { ...fields, id: deriveId(id, index) }, part);
  });
}

/** The first leg has the request's own id, so that `chain` finds all legs by that id. */
function deriveId(id: string, index: number): string {
  return index === 0 ? id : legId(id, `source:${index}`);
}

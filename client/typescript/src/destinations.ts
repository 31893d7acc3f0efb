// Builds the chain that pays an amount to several accounts in order.
// client/postingengine/common/destinations.py explains the method.

import { status } from "@grpc/grpc-js";

import type { AccountState } from "./accounts.js";
import { halvesOf } from "./amounts.js";
import { refuse } from "./checks.js";
import { Fault } from "./faults.js";
import { bytesOf, keyLegs, legId, newId, newIdWithoutPlacement } from "./ids.js";
import type { LedgerName } from "./ledgers.js";
import type { LegOptions } from "./sources.js";
import { type Transfer, withFlag } from "./transfers.js";

/** An account that receives a part of a payment. A plain id stands for a destination without a cap. */
export interface Destination {
  account: string;
  /** The most that the account receives, whatever its balance is. Without a cap, it receives at most its debt. */
  cap?: bigint | undefined;
}

/** A transfer without its credit account, which is replaced by a list of destinations. */
export type Allocation<Name extends LedgerName = number> = Omit<Transfer<Name>, "credit" | "kind" | "followed">;

/** Keeps the legs of a payment within one chain, in any order of debts and caps. */
const DESTINATIONS_MAX = 100;
/** The most legs that `client.postTo` takes from `legsToDestinations`. The servers have the same limit. */
const TRANCHE_LEGS_MAX = 300;

/**
 * Returns the legs of `client.postTo`, for `postChain`. Nothing is posted yet. Throws a TypeError or RangeError.
 *
 * If there are more than 300 legs, `postTo` and the servers use one leg per destination instead, so a retry through them
 * gets a conflict.
 */
export function legsToDestinations(destinations: readonly (string | Destination)[], payment: Allocation & LegOptions): Transfer[];
export function legsToDestinations(destinations: readonly (string | Destination)[], payment: Allocation<LedgerName> & LegOptions): Transfer<LedgerName>[];
export function legsToDestinations(destinations: readonly (string | Destination)[], { keyedLegs, ...payment }: Allocation<LedgerName> & LegOptions): Transfer<LedgerName>[] {
  const parsed = parseDestinations(destinations, payment.debit);
  halvesOf(payment.amount, "amount");
  if (payment.amount === 0n) {
    throw new RangeError("amount must be above zero; got 0");
  }
  const debts: string[] = [];
  const plainLegs: Transfer<LedgerName>[] = [];
  const balancingLegs: Transfer<LedgerName>[] = [];
  let unassigned = payment.amount;
  parsed.forEach(({ account, cap }, index) => {
    const amount = cap !== undefined && cap < unassigned ? cap : unassigned;
    if (cap === undefined && index < parsed.length - 1) {
      debts.push(account);
    } else if (amount > 0n) {
      unassigned -= amount;
      const tranche = [...debts, account].map((credit, position) => {
        const leg = position < debts.length ? withFlag({ ...payment, credit, amount }, "BALANCING_CREDIT") : { ...payment, credit, amount };
        return position > 0 ? withFlag(leg, "REMAINDER") : leg;
      });
      if (debts.length > 0) balancingLegs.unshift(...tranche);
      else plainLegs.push(...tranche);
    }
  });
  const id = payment.id ?? (keyedLegs ? newIdWithoutPlacement(payment.debit) : newId());
  return deriveIds([...plainLegs, ...balancingLegs], id, keyedLegs);
}

/** Returns the legs that the servers build for a payment: its tranches if they fit, or else one per destination. */
export function buildPostedLegs(destinations: readonly (string | Destination)[], options: Allocation<LedgerName> & LegOptions): Transfer<LedgerName>[] {
  const tranches = legsToDestinations(destinations, options);
  if (tranches.length <= TRANCHE_LEGS_MAX) {
    return tranches;
  }
  const { keyedLegs, ...payment } = options;
  return deriveIds(fillWithCappedRemainders(parseDestinations(destinations, payment.debit), payment), tranches[0]!.id!, keyedLegs);
}

/** Returns at most one leg per destination. A cap that follows a debt is a REMAINDER leg with the cap as its amount. */
function fillWithCappedRemainders(destinations: readonly Destination[], payment: Allocation<LedgerName>): Transfer<LedgerName>[] {
  const legs: Transfer<LedgerName>[] = [];
  let unassigned = payment.amount;
  let followsDebt = false;
  for (const [index, { account, cap }] of destinations.entries()) {
    const amount = cap !== undefined && cap < unassigned ? cap : unassigned;
    if (amount > 0n) {
      const isDebt = cap === undefined && index < destinations.length - 1;
      const part = { ...payment, credit: account, amount };
      const leg = followsDebt ? withFlag(part, "REMAINDER") : part;
      legs.push(isDebt ? withFlag(leg, "BALANCING_CREDIT") : leg);
      followsDebt ||= isDebt;
      unassigned -= followsDebt ? 0n : amount;
    }
  }
  return legs;
}

function deriveIds(legs: readonly Transfer<LedgerName>[], id: string, keyedLegs: boolean | undefined): Transfer<LedgerName>[] {
  const withIds = legs.map((leg, index) => ({ ...leg, id: index > 0 ? legId(id, String(index)) : id }));
  return keyedLegs ? keyLegs(withIds) : withIds;
}

/** Throws a TypeError if a new payment would overpay a debt, as far as the caller may read the accounts. */
export async function checkDebts(
  client: { account(id: string): Promise<AccountState>; transfers(ids: readonly string[]): Promise<unknown[]> },
  destinations: readonly (string | Destination)[],
  payment: string,
): Promise<void> {
  const skipHidden = (error: unknown): undefined => {
    if (error instanceof Fault && [status.NOT_FOUND, status.PERMISSION_DENIED].includes(error.code)) return undefined;
    throw error;
  };
  const debts = destinations.slice(0, -1).flatMap((item) => (typeof item === "string" ? [item] : item.cap === undefined ? [item.account] : []));
  const states = await Promise.all(debts.map((id) => client.account(id).catch(skipHidden)));
  const overpaid = states.find(
    (state) => state && (state.balanceMax !== undefined || (state.flags.includes("CREDITS_MUST_NOT_EXCEED_DEBITS") && state.overdraftLimit > 0n)),
  );
  // A retry must be replayed, even if the account has got its maximum since the first attempt.
  if (overpaid && !(await client.transfers([payment]).catch(skipHidden))?.[0]) {
    const reason = "because it has a maximum balance or an overdraft limit on credits";
    throw new TypeError(`the destination ${overpaid.id} would receive more than its debt, ${reason}: give it a cap`);
  }
}

function parseDestinations(destinations: readonly (string | Destination)[], debit: string): Destination[] {
  if (!Array.isArray(destinations) || destinations.length === 0 || destinations.length > DESTINATIONS_MAX) {
    throw new TypeError(`destinations must be a list of 1 to ${DESTINATIONS_MAX} accounts`);
  }
  const parsed = destinations.map((item: string | Destination): Destination => (typeof item === "string" ? { account: item } : item));
  const accounts = new Set([bytesOf(debit, "debit").toString("hex")]);
  for (const { account, cap, ...unknown } of parsed) {
    refuse(unknown, "a destination");
    if (cap !== undefined) halvesOf(cap, "cap");
    accounts.add(bytesOf(account, "destinations").toString("hex"));
  }
  if (accounts.size <= parsed.length) {
    throw new TypeError("destinations must differ from each other and from the debit account");
  }
  if (parsed[parsed.length - 1]!.cap !== undefined) {
    throw new TypeError("the last destination receives the rest, so it must not have a cap");
  }
  return parsed;
}

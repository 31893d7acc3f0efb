// The controls of an account: blocks, a maximum balance, an added balance rule and redaction.

import { type Halves, halvesOf, unsigned } from "./amounts.js";
import { line } from "./checks.js";
import { memberOf } from "./contract.js";

export const BALANCE_RULES = ["DEBITS_MUST_NOT_EXCEED_CREDITS", "CREDITS_MUST_NOT_EXCEED_DEBITS"] as const;

export type BalanceRule = (typeof BALANCE_RULES)[number];

/** The controls that an account can have from its creation on. */
export interface Controls {
  /**
   * The reason why debits are blocked: one line of up to 256 bytes. In a change, "" lifts the block. Commits of earlier
   * reservations and transfers with FORCE pass a block.
   */
  debitBlock?: string;
  /** The reason why credits are blocked, as in `debitBlock`. */
  creditBlock?: string;
  /** The maximum balance including incoming reservations, in minor units. In a change, `NO_LIMIT` removes it. */
  balanceMax?: bigint;
}

/** The controls that the event of an account's creation or update sets. Omitted controls are unchanged. */
export interface ControlChanges extends Controls {
  addedBalanceLimit?: BalanceRule;
  /** Whether the account's name, description, metadata and blocks were removed. Delete your copies of them. */
  redacted?: boolean;
}

/** The protobuf form of ControlChanges. */
export interface ControlChangesMessage {
  debitBlock?: string | null;
  creditBlock?: string | null;
  balanceMax: Halves | null;
  addedBalanceLimit: string | number;
  redacted: boolean;
}

/** Encodes the controls that are set. Throws an error that names any invalid field. */
export function controlsMessage({ debitBlock, creditBlock, balanceMax }: Controls): object {
  return {
    ...(debitBlock !== undefined && { debitBlock: line(debitBlock, "debitBlock", 256) }),
    ...(creditBlock !== undefined && { creditBlock: line(creditBlock, "creditBlock", 256) }),
    ...(balanceMax !== undefined && { balanceMax: halvesOf(balanceMax, "balanceMax") }),
  };
}

/** Decodes the controls that a request sets. */
export function controlsOf({ debitBlock, creditBlock, balanceMax, addedBalanceLimit, redacted }: ControlChangesMessage): ControlChanges {
  const rule = memberOf(addedBalanceLimit, "ACCOUNT_FLAG_");
  return {
    ...(typeof debitBlock === "string" && { debitBlock }),
    ...(typeof creditBlock === "string" && { creditBlock }),
    ...(balanceMax && { balanceMax: unsigned(balanceMax) }),
    ...(rule !== "UNSPECIFIED" && { addedBalanceLimit: rule as BalanceRule }),
    ...(redacted && { redacted }),
  };
}

// An account's history: its creation and the updates that took effect.

import { type AccountChange, type AccountMessage, type FoundAccount, foundAccountOf, type SidesMessage, sidesOf } from "./accounts.js";
import { type Halves, unsigned } from "./amounts.js";
import { type Metadata, refuse } from "./checks.js";
import type { Page } from "./connection.js";
import { controlsOf } from "./controls.js";
import { consistencyMessage } from "./finding.js";
import { bytesOf, idOf } from "./ids.js";
import type { ReadPointMessage } from "./pages.js";
import { dateOf } from "./times.js";

/** The options of `accountHistory`. */
export interface AccountHistoryOptions {
  newestFirst?: boolean;
  /** Whether possibly outdated data from one replica is acceptable. */
  stale?: boolean;
}

/** One entry of an account's history. It has either `created` or `change`. */
export interface AccountRevision {
  /** The account's version after the request. The creation has version 1. */
  version: number;
  at: Date;
  /** The name of the caller, or a network address if the cluster is not secure. Empty if the caller is unknown. */
  askedBy: string;
  /** The account as it was created. */
  created?: FoundAccount;
  /** The update's `id`, any `code` and `reference`, and only the settings that it changed. */
  change?: AccountChange;
}

/** The protobuf form of one page of an account's history. */
export interface RevisionsPage extends Page {
  changes: RevisionMessage[];
  readAt: ReadPointMessage;
}

interface RevisionMessage {
  version: number;
  timestamp: string;
  askedBy: string;
  created?: AccountMessage | null;
  update?: UpdateMessage | null;
  changedFields: string[];
}

interface UpdateMessage extends SidesMessage {
  id: Uint8Array;
  code: number;
  reference: Uint8Array;
  overdraftLimit: Halves | null;
  frozen: boolean;
  closed: boolean;
  name?: string | null;
  description?: string | null;
  metadata: Metadata;
  clearMetadata: boolean;
  limitsTimeZone: string;
  owner: string;
  debitBlock?: string | null;
  creditBlock?: string | null;
  balanceMax: Halves | null;
  addBalanceLimit: string | number;
  redact: boolean;
}

/** Encodes a ListAccountChangesRequest. Throws an error that names any invalid field. */
export function accountHistoryMessage(account: string, { newestFirst, stale, ...unknown }: AccountHistoryOptions): object {
  refuse(unknown, "a request for an account's history");
  return { account: bytesOf(account, "account"), newestFirst: newestFirst ?? false, consistency: consistencyMessage(stale) };
}

/** Decodes one entry of an account's history. */
export function revisionOf({ version, timestamp, askedBy, created, update, changedFields }: RevisionMessage): AccountRevision {
  return {
    version,
    at: dateOf(timestamp),
    askedBy,
    ...(created && { created: foundAccountOf(created) }),
    ...(update && { change: decodeChange(update, changedFields) }),
  };
}

function decodeChange(update: UpdateMessage, changedFields: readonly string[]): AccountChange {
  const { addedBalanceLimit, redacted, ...blocksAndMaximum } = controlsOf({ ...update, addedBalanceLimit: update.addBalanceLimit, redacted: update.redact });
  return {
    id: idOf(update.id),
    ...(update.code > 0 && { code: update.code }),
    ...(update.reference.length > 0 && { reference: idOf(update.reference) }),
    // Every update carries these three settings, even if it keeps them.
    ...(changedFields.includes("overdraft_limit") && { overdraftLimit: unsigned(update.overdraftLimit) }),
    ...(changedFields.includes("frozen") && { frozen: update.frozen }),
    ...(changedFields.includes("closed") && { closed: update.closed }),
    ...(typeof update.name === "string" && { name: update.name }),
    ...(typeof update.description === "string" && { description: update.description }),
    ...((update.clearMetadata || Object.keys(update.metadata).length > 0) && { metadata: update.metadata }),
    ...sidesOf(update),
    ...(update.limitsTimeZone && { limitsTimeZone: update.limitsTimeZone }),
    ...(changedFields.includes("owner") && { owner: update.owner }),
    ...blocksAndMaximum,
    ...(addedBalanceLimit && { addBalanceLimit: addedBalanceLimit }),
    ...(redacted && { redact: true }),
  };
}

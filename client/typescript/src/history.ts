// The audit trail of a transfer: each group's steps, the callers, and its commits, releases and reversals.

import { type Halves, signed, unsigned } from "./amounts.js";
import { type AnnotationRevision, type AnnotationRevisionMessage, decodeAnnotationRevision } from "./annotations.js";
import { memberOf } from "./contract.js";
import { consistencyMessage, type Found, type FoundMessage, foundOf } from "./finding.js";
import type { EventKind } from "./events.js";
import { bytesOf, idOf } from "./ids.js";
import { dateOf } from "./times.js";
import type { TransferFlag } from "./transfers.js";

/** One group's step for a transfer, or for one of its commits, releases or reversals. */
export interface Step {
  /** The id of the transfer, or of its commit, release or reversal. */
  id: string;
  kind: EventKind;
  /**
   * JUDGED (applied within one group), RESERVED (prepared), DECIDED, COMMITTED, HELD, GIVEN_BACK, REFUSAL_NOTED,
   * EXPIRED, or REPEATED (a retry). See `TransferStep` in history.proto.
   */
  step: string;
  /** The outcome in this group. Undefined if the step did not produce one. */
  outcome?: string;
  /** Minor units moved, reserved or released. For a refusal, the requested amount. */
  amount: bigint;
  at: Date;
  group: number;
  position: bigint;
  /** The name of the caller. Empty if the engine acted itself or the caller is unknown. */
  askedBy: string;
  /** When the engine first saw the request, if known. */
  askedAt?: Date;
  /** The debit account's posted balance after the step, if this group owns the account. */
  debitBalance?: bigint;
  creditBalance?: bigint;
  description?: string;
  /** The value to pass to `posting-engine verify --head` to check the step offline. */
  proof?: string;
  /** The flags of the transfer `id`, such as FORCE, if it has any. */
  flags?: TransferFlag[];
}

/** The audit trail of a transfer. */
export interface History {
  /** The transfer's current state. */
  transfer: Found;
  /** The steps of the transfer and of its commits, releases and reversals, in time order. */
  steps: Step[];
  /** Groups whose decision other groups are still waiting for. */
  waitsFor: number[];
  /** Groups that did not respond, so their steps are missing. */
  missing: number[];
  /** The latest 1000 changes of the transfer's annotations, and its redaction, oldest first, if there are any. */
  annotationChanges?: AnnotationRevision[];
}

/** The protobuf form of a GetTransferHistoryResponse. */
export interface HistoryMessage {
  transfer: FoundMessage;
  events: StepMessage[];
  annotationChanges: AnnotationRevisionMessage[];
  waitsFor: number[];
  missing: number[];
}

interface StepMessage {
  transferId: Uint8Array;
  kind: string;
  step: string;
  outcome: string;
  amount: Halves;
  timestamp: string;
  group: number;
  position: string;
  askedBy: string;
  askedAt: string;
  debitBalance: Halves | null;
  creditBalance: Halves | null;
  logIndex: string;
  blockHash: Buffer;
  description: string;
  flags: (string | number)[];
}

/** Encodes a GetTransferHistoryRequest. */
export function historyMessage(id: string, stale: boolean | undefined): object {
  return { id: bytesOf(id, "id"), withRepeats: true, consistency: consistencyMessage(stale) };
}

/** Decodes the audit trail of a transfer. */
export function historyOf({ transfer, events, waitsFor, missing, annotationChanges }: HistoryMessage): History {
  const annotations = annotationChanges.length > 0 && { annotationChanges: annotationChanges.map(decodeAnnotationRevision) };
  return { transfer: foundOf(transfer), steps: events.map(decodeStep), waitsFor, missing, ...annotations };
}

function decodeStep(message: StepMessage): Step {
  return {
    id: idOf(message.transferId),
    kind: memberOf(message.kind, "EVENT_KIND_") as EventKind,
    step: memberOf(message.step, "TRANSFER_STEP_"),
    ...(message.outcome !== "OUTCOME_UNSPECIFIED" && { outcome: memberOf(message.outcome, "OUTCOME_") }),
    amount: unsigned(message.amount),
    at: dateOf(message.timestamp),
    group: message.group,
    position: BigInt(message.position),
    askedBy: message.askedBy,
    ...(message.askedAt !== "0" && { askedAt: dateOf(message.askedAt) }),
    ...(message.debitBalance && { debitBalance: signed(message.debitBalance) }),
    ...(message.creditBalance && { creditBalance: signed(message.creditBalance) }),
    ...(message.description !== "" && { description: message.description }),
    ...(message.flags.length > 0 && { flags: message.flags.map((flag) => memberOf(flag, "TRANSFER_FLAG_") as TransferFlag) }),
    ...(message.blockHash.length > 0 && { proof: `${message.logIndex}:${message.blockHash.toString("hex")}` }),
  };
}

// Annotations, which are the changeable pairs of a stored transfer, and the redaction of a transfer.

import { line, type Metadata, metadataMessage, refuse, whole } from "./checks.js";
import { memberOf } from "./contract.js";
import { bytesOf, idOf } from "./ids.js";
import { dateOf } from "./times.js";

/** A change of a stored transfer that moves no money. It needs `set`, `remove` or `redact`. */
export interface AnnotationChange {
  /** The idempotency key of the change. The default is a new id. */
  id?: string;
  /** The id of the transfer. */
  transfer: string;
  /** The pairs to add or replace, with the limits of metadata. Other pairs stay. */
  set?: Metadata;
  /** The keys to remove. They need not exist. */
  remove?: readonly string[];
  /** The `annotationsVersion` that the transfer must still have, which is 0 at first. The default is any version. */
  expectedVersion?: number;
  /**
   * Removes the transfer's description, metadata and annotations permanently from all reads and searches. The reference
   * stays, and those texts are erased. It cannot be combined with `set` or `remove`.
   */
  redact?: boolean;
}

/** The permanent outcome of an `AnnotationChange`. */
export interface AnnotationResult {
  /** The id of the change. */
  id: string;
  /** APPLIED, VERSION_DIFFERS, TOO_LARGE, TRANSFER_REDACTED or ID_CONFLICT. */
  outcome: string;
  /** Whether the change took effect, now or earlier. */
  applied: boolean;
  /** Whether this is the stored outcome of an earlier, identical change. */
  replayed: boolean;
  /** The transfer's `annotationsVersion` right after the outcome, or 0 for ID_CONFLICT. */
  version: number;
}

/** An `AnnotationChange` that took effect. `set` and `remove` are empty if the transfer is redacted by now. */
export interface AnnotationRevision {
  /** The id of the change. */
  id: string;
  /** The transfer's `annotationsVersion` after the change. */
  version: number;
  at: Date;
  /** The name of the caller, or a network address if the cluster is not secure. Empty if the caller is unknown. */
  askedBy: string;
  set: Metadata;
  remove: string[];
  redact: boolean;
}

/** The protobuf form of an AnnotationResult. */
export type AnnotationResultMessage = Pick<AnnotationResult, "replayed" | "version"> & { outcome: string | number };

/** The protobuf form of an AnnotationRevision. */
export type AnnotationRevisionMessage = Omit<AnnotationRevision, "id" | "at"> & { id: Uint8Array; timestamp: string };

/** Encodes a change. Throws an error that names any invalid field. */
export function encodeAnnotationChange(change: AnnotationChange & { id: string }): object {
  const { id, transfer, set, remove = [], expectedVersion, redact = false, ...unknown } = change;
  refuse(unknown, "an annotation change");
  if (!Array.isArray(remove)) {
    throw new TypeError(`remove is ${JSON.stringify(remove)}; it must be a list of keys, such as ["dispute"]`);
  }
  if (typeof redact !== "boolean") {
    throw new TypeError(`redact is a ${typeof redact}; it must be true or false`);
  }
  return {
    id: bytesOf(id, "id"),
    transfer: bytesOf(transfer, "transfer"),
    set: metadataMessage(set, "set"),
    remove: remove.map((key) => line(key, "a key of remove", 40)),
    ...(expectedVersion !== undefined && { expectedVersion: whole(expectedVersion, "expectedVersion", 2 ** 32 - 1) }),
    redact,
  };
}

/** Decodes the result of the change with this id. */
export function decodeAnnotationResult(id: string, { outcome, replayed, version }: AnnotationResultMessage): AnnotationResult {
  const name = memberOf(outcome, "ANNOTATION_OUTCOME_");
  return { id, outcome: name, applied: name === "APPLIED", replayed, version };
}

/** Decodes one change from a transfer's history or from an event. */
export function decodeAnnotationRevision({ id, version, timestamp, askedBy, set, remove, redact }: AnnotationRevisionMessage): AnnotationRevision {
  return { id: idOf(id), version, at: dateOf(timestamp), askedBy, set, remove, redact };
}

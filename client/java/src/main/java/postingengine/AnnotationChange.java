package postingengine;

import java.util.UUID;

/**
 * A change of a stored transfer's annotations, or its redaction. It moves no money. Each method changes this object and
 * returns it.
 */
public final class AnnotationChange {
  final UUID id;
  final postingengine.v1.AnnotationChange.Builder fields = postingengine.v1.AnnotationChange.newBuilder();

  /** Starts a change of a transfer. The id is the change's own id, which makes it safe to send again. */
  public AnnotationChange(UUID id, UUID transfer) {
    fields.setId(Fields.id("id", id)).setTransfer(Fields.id("transfer", transfer));
    this.id = id;
  }

  /** Adds or replaces a pair, with the limits of metadata. Other pairs stay. */
  public AnnotationChange set(String key, String value) {
    fields.putSet(Fields.text("set", key), Fields.text("set", value));
    return this;
  }

  /** Removes a key, which need not exist. */
  public AnnotationChange remove(String key) {
    fields.addRemove(Fields.text("remove", key));
    return this;
  }

  /** Refuses the change unless {@link StoredTransfer#annotationsVersion} still has this value. */
  public AnnotationChange expectedVersion(long version) {
    if (version >>> 32 != 0) {
      throw Fields.invalid("expected_version", "must be from 0 to 2^32-1", version);
    }
    fields.setExpectedVersion((int) version);
    return this;
  }

  /**
   * Removes the transfer's description, metadata and annotations permanently from all reads and searches. The reference
   * stays, and those texts are erased. It cannot be combined with set or remove.
   */
  public AnnotationChange redact() {
    fields.setRedact(true);
    return this;
  }
}

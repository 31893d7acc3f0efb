package postingengine;

import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.UUID;

/**
 * An {@link AnnotationChange} that took effect. Its pairs and keys are empty if the transfer is redacted by now.
 *
 * @param id the id of the change
 * @param version the transfer's annotationsVersion after the change
 * @param caller the caller's name, or a network address if the cluster is not secure. It is "" if unknown.
 * @param redact whether the change redacted the transfer
 */
public record AnnotationRevision(
    UUID id, long version, Instant changedAt, String caller, Map<String, String> set, List<String> remove, boolean redact) {

  static AnnotationRevision decode(postingengine.v1.AnnotationRevision revision) {
    return new AnnotationRevision(
        Fields.decodeId(revision.getId()),
        Integer.toUnsignedLong(revision.getVersion()),
        Fields.decodeTime(revision.getTimestamp()),
        revision.getAskedBy(),
        revision.getSetMap(),
        List.copyOf(revision.getRemoveList()),
        revision.getRedact());
  }
}

package postingengine;

import java.util.Iterator;
import java.util.Optional;
import java.util.Set;
import postingengine.v1.TransferFlag;

/**
 * An {@link Event} or an {@link AccountEntry} with its permanent id and further details. It is not a record, so that it
 * can gain details without breaking a program's record patterns.
 */
public final class Delivery<T> {
  private final T value;
  private final String eventId;
  final EventDetails details;

  /** The locator is the part of the id that is unique within one cluster id. */
  Delivery(T value, String locator, EventDetails details) {
    this.value = value;
    this.eventId = locator + details.idSuffix();
    this.details = details;
  }

  /** Returns the event or the entry. */
  public T value() {
    return value;
  }

  /** Returns an opaque id by which to detect a redelivery. No other event or entry has it, even after a restore. */
  public String eventId() {
    return eventId;
  }

  /** Returns the options of a transfer, such as TRANSFER_FLAG_FORCE. An account event has none. */
  public Set<TransferFlag> flags() {
    return details.flags();
  }

  /** Returns the caller's name, or "" if the engine acted itself or the caller is unknown. */
  public String caller() {
    return details.caller();
  }

  /** Returns whether a redaction hides texts of the event, which an earlier delivery may have had. */
  public boolean redacted() {
    return details.redacted();
  }

  /** Returns the change that an event of the kind EVENT_KIND_ANNOTATE reports. */
  public Optional<AnnotationRevision> annotation() {
    return Optional.ofNullable(details.annotation());
  }

  /** Returns the owner that an account event gives its account. */
  public Optional<String> owner() {
    return Optional.ofNullable(details.owner());
  }

  static <T> Iterator<T> values(Iterator<Delivery<T>> deliveries) {
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        return deliveries.hasNext();
      }

      @Override
      public T next() {
        return deliveries.next().value();
      }
    };
  }
}

package postingengine;

import com.google.protobuf.ByteString;
import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.function.BiFunction;
import postingengine.v1.EventKind;
import postingengine.v1.EventTexts;
import postingengine.v1.Int128;
import postingengine.v1.Outcome;
import postingengine.v1.SubscribeResponse;
import postingengine.v1.Uint128;

/**
 * One change to the ledger, such as a posted transfer or a created account. Ids that do not apply are null.
 *
 * @param id the id of the transfer, the created account or the expired reservation
 * @param debit the debit account of a transfer, or the account that was updated
 * @param amount the amount moved, reserved or released, or the requested amount of a refusal
 * @param tookEffect false if the request was refused
 * @param original the transfer that the event commits, releases, reverses, annotates or redacts
 * @param effectiveAt the value date, which equals the booking time if the transfer has none
 * @param position locates the event in its group's journal. To detect a redelivery, use {@link Delivery#eventId}.
 * @param cursor resumes after this event, so store it together with the result of your work
 * @param replacesMetadata whether an account update replaces the account's metadata with this event's
 * @param newDescription the description that an account update sets, or null if it keeps the description
 * @param adjustedBy the change that an adjustment made to its reservation, whose new total is the amount, or null
 * @param controls the blocks and other controls that an account event sets
 */
public record Event(
    UUID id,
    EventKind kind,
    UUID debit,
    UUID credit,
    BigDecimal amount,
    String ledger,
    Outcome outcome,
    boolean tookEffect,
    UUID original,
    Instant bookedAt,
    Instant effectiveAt,
    int code,
    String reference,
    UUID referenceId,
    String description,
    int group,
    long position,
    String cursor,
    Map<String, String> metadata,
    boolean replacesMetadata,
    String newDescription,
    BigDecimal adjustedBy,
    ControlChanges controls) {

  static final int RECORD_BYTES = 128;

  /** Creates an event without metadata, a new description or an adjustment. */
  public Event(UUID id, EventKind kind, UUID debit, UUID credit, BigDecimal amount, String ledger, Outcome outcome,
      boolean tookEffect, UUID original, Instant bookedAt, Instant effectiveAt, int code, String reference,
      UUID referenceId, String description, int group, long position, String cursor) {
    this(id, kind, debit, credit, amount, ledger, outcome, tookEffect, original, bookedAt, effectiveAt, code, reference,
        referenceId, description, group, position, cursor, Map.of(), false, null, null);
  }

  /** Creates an event that sets no controls. */
  public Event(UUID id, EventKind kind, UUID debit, UUID credit, BigDecimal amount, String ledger, Outcome outcome,
      boolean tookEffect, UUID original, Instant bookedAt, Instant effectiveAt, int code, String reference,
      UUID referenceId, String description, int group, long position, String cursor, Map<String, String> metadata,
      boolean replacesMetadata, String newDescription, BigDecimal adjustedBy) {
    this(id, kind, debit, credit, amount, ledger, outcome, tookEffect, original, bookedAt, effectiveAt, code, reference,
        referenceId, description, group, position, cursor, metadata, replacesMetadata, newDescription, adjustedBy,
        ControlChanges.NONE);
  }

  /** Unpacks the records of a response. SubscribeResponse in event.proto gives the layout. */
  static List<Event> decodeAll(
      SubscribeResponse response, Cursor before, BiFunction<Integer, Boolean, Ledger> resolveLedger) throws Fault {
    int count = response.getPacked().size() / RECORD_BYTES;
    if (response.getPacked().size() % RECORD_BYTES != 0 || response.getPositions().size() != 8 * count) {
      throw Fault.ofMalformedResponse("has incomplete events");
    }
    Map<Integer, EventTexts> textsByEvent = new HashMap<>();
    response.getTextsList().forEach(texts -> textsByEvent.put(texts.getEvent(), texts));
    Map<Integer, Int128> changes = new HashMap<>();
    response.getAdjustedList().forEach(adjusted -> changes.put(adjusted.getEvent(), adjusted.getChange()));
    Map<Integer, postingengine.v1.ControlChanges> controls = new HashMap<>();
    response.getControlsList().forEach(control -> controls.put(control.getEvent(), control.getChanges()));
    Map<Integer, Long> bookingTimes = new HashMap<>();
    response.getBookedList().forEach(booked -> bookingTimes.put(booked.getEvent(), booked.getTime()));
    ByteBuffer positions = littleEndian(response.getPositions());
    List<Event> events = new ArrayList<>();
    for (int index = 0; index < count; index++) {
      ByteString bytes = response.getPacked().substring(index * RECORD_BYTES, (index + 1) * RECORD_BYTES);
      ByteBuffer numbers = littleEndian(bytes);
      EventTexts texts = textsByEvent.getOrDefault(index, EventTexts.getDefaultInstance());
      int outcome = Short.toUnsignedInt(numbers.getShort(124));
      Ledger ledger = resolveLedger.apply(numbers.getInt(112), !Outcomes.tookEffect(outcome));
      long effectiveAt = numbers.getLong(96);
      long journalTime = numbers.getLong(104);
      long bookedAt = bookingTimes.getOrDefault(index, journalTime);
      long position = positions.getLong();
      events.add(new Event(
          Fields.decodeId(bytes.substring(0, 16)),
          Objects.requireNonNullElse(EventKind.forNumber(numbers.get(122) & 0xFF), EventKind.UNRECOGNIZED),
          Fields.decodeId(bytes.substring(16, 32)),
          Fields.decodeId(bytes.substring(32, 48)),
          ledger.decode(Uint128.newBuilder().setLow(numbers.getLong(48)).setHigh(numbers.getLong(56)).build()),
          ledger.code(),
          Outcomes.decode(outcome),
          Outcomes.tookEffect(outcome),
          Fields.decodeId(bytes.substring(64, 80)),
          Fields.decodeTime(bookedAt),
          Fields.decodeTime(effectiveAt == 0 ? bookedAt : effectiveAt),
          Short.toUnsignedInt(numbers.getShort(120)),
          texts.getReferenceText(),
          Fields.decodeReferenceId(bytes.substring(80, 96), texts.getReferenceText()),
          texts.getDescription(),
          response.getGroup(),
          position,
          before.advancedTo(List.of(Cursor.position(response.getGroup(), position + 1, journalTime))).toString(),
          texts.getMetadataMap(),
          texts.getReplacesMetadata(),
          texts.hasNewDescription() ? texts.getNewDescription() : null,
          changes.containsKey(index) ? ledger.decode(changes.get(index)) : null,
          controls.containsKey(index) ? ControlChanges.decode(controls.get(index), ledger) : ControlChanges.NONE));
    }
    return events;
  }

  private static ByteBuffer littleEndian(ByteString bytes) {
    return ByteBuffer.wrap(bytes.toByteArray()).order(ByteOrder.LITTLE_ENDIAN);
  }
}

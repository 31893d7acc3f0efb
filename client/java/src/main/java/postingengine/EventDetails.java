package postingengine;

import static java.util.stream.Collectors.toUnmodifiableSet;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.stream.IntStream;
import postingengine.v1.EventKind;
import postingengine.v1.EventOrigin;
import postingengine.v1.EventTexts;
import postingengine.v1.SubscribeResponse;
import postingengine.v1.TransferFlag;

/**
 * The parts of a streamed event that {@link Event} has no components for.
 *
 * @param idSuffix names the cluster that logged the event, as EventOrigin in event.proto defines
 * @param annotation null unless the event reports an annotation
 * @param owner null unless the event gives an account its owner
 * @param sides has a bit for each of the event's entries in a stream of entries
 * @param cursorBefore delivers the event again. Its time lets the engine detect a restore.
 */
record EventDetails(String idSuffix, Set<TransferFlag> flags, String caller, boolean redacted,
    AnnotationRevision annotation, String owner, int sides, String cursorBefore) {

  private static final int CLUSTER_ID_PREFIX_LENGTH = 12;
  private static final int FLAGS_OFFSET = 123;

  /** Adds the details to the decoded events of a response. */
  static List<Delivery<Event>> attach(List<Event> events, SubscribeResponse response, Cursor before) {
    Set<Integer> redacted = new HashSet<>();
    response.getTextsList().stream().filter(EventTexts::getRedacted).forEach(texts -> redacted.add(texts.getEvent()));
    Map<Integer, AnnotationRevision> annotations = new HashMap<>();
    response.getAnnotationsList().forEach(item -> annotations.put(item.getEvent(), AnnotationRevision.decode(item.getChange())));
    Map<Integer, String> owners = new HashMap<>();
    response.getOwnersList().forEach(item -> owners.put(item.getEvent(), item.getOwner()));
    List<Delivery<Event>> deliveries = new ArrayList<>();
    for (int index = 0; index < events.size(); index++) {
      Event event = events.get(index);
      EventDetails details = new EventDetails(
          findIdSuffix(response, event.position()),
          decodeFlags(event, response.getPacked().byteAt(index * Event.RECORD_BYTES + FLAGS_OFFSET)),
          findCaller(response, index),
          redacted.contains(index),
          annotations.get(index),
          owners.get(index),
          response.getSides().size() > index ? response.getSides().byteAt(index) : 0,
          index > 0 ? events.get(index - 1).cursor() : findStart(event, before));
      deliveries.add(new Delivery<>(event, event.group() + ":" + event.position(), details));
    }
    return deliveries;
  }

  private static String findStart(Event first, Cursor before) {
    return new Cursor(List.of(Cursor.position(first.group(), first.position(), 0))).advancedTo(before.positions()).toString();
  }

  private static String findIdSuffix(SubscribeResponse response, long position) {
    String suffix = "";
    for (EventOrigin origin : response.getOriginsList()) {
      if (origin.getPosition() > 0 && origin.getPosition() <= position) {
        suffix = "@" + origin.getClusterId().substring(0, Math.min(CLUSTER_ID_PREFIX_LENGTH, origin.getClusterId().length()));
      }
    }
    return suffix;
  }

  private static Set<TransferFlag> decodeFlags(Event event, byte bits) {
    boolean isAccountEvent = event.kind() == EventKind.EVENT_KIND_CREATE_ACCOUNT || event.kind() == EventKind.EVENT_KIND_UPDATE_ACCOUNT;
    return isAccountEvent || bits == 0 ? Set.of() : IntStream.range(0, Byte.SIZE).filter(bit -> (bits >> bit & 1) != 0)
        .mapToObj(bit -> decodeFlag(event.kind(), 1 << bit)).collect(toUnmodifiableSet());
  }

  /** Converts a bit of a packed record. Two bits have another meaning for particular kinds. */
  private static TransferFlag decodeFlag(EventKind kind, int bit) {
    if (kind == EventKind.EVENT_KIND_REVERSE && bit == TransferFlag.TRANSFER_FLAG_BALANCING_CREDIT_VALUE) {
      return TransferFlag.TRANSFER_FLAG_UP_TO_AVAILABLE;
    }
    if (kind == EventKind.EVENT_KIND_RELEASE && bit == TransferFlag.TRANSFER_FLAG_KEEP_REST_VALUE) {
      return TransferFlag.TRANSFER_FLAG_OR_PREVENT;
    }
    return TransferFlag.forNumber(bit);
  }

  private static String findCaller(SubscribeResponse response, int index) {
    ByteString numbers = response.getAskedBy();
    int number = numbers.size() < 2 * index + 2 ? 0 : numbers.byteAt(2 * index) & 0xFF | (numbers.byteAt(2 * index + 1) & 0xFF) << 8;
    return number == 0 || number > response.getCallersCount() ? "" : response.getCallers(number - 1);
  }
}

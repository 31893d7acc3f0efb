package postingengine;

import com.google.protobuf.Any;
import com.google.protobuf.ByteString;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.UnknownFieldSet;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.Status.Code;
import java.net.ConnectException;
import java.net.UnknownHostException;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletionException;
import java.util.regex.Pattern;

/** The parsed status of a failed attempt, or of one item that has no outcome. It never reaches the caller. */
final class Fault extends Exception {
  private static final long serialVersionUID = 1;
  private static final Metadata.Key<byte[]> DETAILS_KEY =
      Metadata.Key.of("grpc-status-details-bin", Metadata.BINARY_BYTE_MARSHALLER);
  /** Matches gRPC's error for an oversized message, which has the same status code as overload. */
  private static final Pattern SIZE_LIMIT = Pattern.compile("larger than max|exceeds maximum size");
  static final String GROUP_UNREACHABLE = "GROUP_UNREACHABLE";
  private static final String QUEUE_FULL = "QUEUE_FULL";
  /** Distinguishes a group that is known to be down from a group that has missed one deadline. */
  private static final long OUTAGE_RETRY_MS = 500;

  final Code code;
  String reason = "";
  String field = "";
  int item = -1;
  /** Set only if it is certain that the attempt was not logged. */
  boolean hadNoEffect;
  /** The pause that the server requested, or -1. */
  long retryAfterMs = -1;
  /** Whether the request ended while it was waiting for a shared call. */
  boolean wasQueued;
  /** Whether the request needs its own call, because the server has declined a shared call. */
  boolean isDeclined;

  Fault(Code code, String message, Throwable cause) {
    super(message, cause, false, false);
    this.code = code;
  }

  static Fault ofInvalidField(String field, String message) {
    Fault fault = new Fault(Code.INVALID_ARGUMENT, message, null);
    fault.field = field;
    return fault;
  }

  /** Describes a response that breaks the contract. The request may have taken effect. */
  static Fault ofMalformedResponse(String problem) {
    return new Fault(Code.UNKNOWN, "the server's response " + problem, null);
  }

  static Fault ofDeclinedCall(boolean hadNoEffect) {
    Fault fault = new Fault(Code.UNAVAILABLE, "the server declined a call that several requests shared", null);
    fault.hadNoEffect = hadNoEffect;
    fault.isDeclined = true;
    return fault;
  }

  static Fault ofFullQueue() {
    Fault fault = new Fault(Code.RESOURCE_EXHAUSTED, "the request was not sent, because the client's queue of "
        + SharedCalls.QUEUED_ITEMS_MAX + " items is full: retry later", null);
    fault.reason = QUEUE_FULL;
    fault.hadNoEffect = true;
    return fault;
  }

  /** Converts the exception of a future or of gRPC. */
  static Fault ofError(Throwable error) {
    Throwable cause = error instanceof CompletionException ? error.getCause() : error;
    return cause instanceof Fault fault ? fault : ofCall(Status.fromThrowable(cause), Status.trailersFromThrowable(cause));
  }

  /** Describes a request that the server cannot serve. The outcome is not unknown, because a retry cannot help. */
  static Fault ofUnsupportedRequest(String reason, String message) {
    Fault fault = new Fault(Code.UNIMPLEMENTED, message, null);
    fault.reason = reason;
    fault.hadNoEffect = true;
    return fault;
  }

  /** Parses a failed call. Without the engine's details it failed in gRPC or a proxy, and may have taken effect. */
  static Fault ofCall(Status status, Metadata trailers) {
    byte[] details = trailers == null ? null : trailers.get(DETAILS_KEY);
    if (details != null) {
      return ofEncodedStatus(details);
    }
    Throwable cause = status.getCause();
    String message = status.getCode() + ": " + status.getDescription() + (cause == null ? "" : ": " + cause);
    Fault fault = new Fault(status.getCode(), message, cause);
    // An oversized response, unlike an oversized request, can belong to a request that took effect.
    fault.hadNoEffect = cause instanceof ConnectException || cause instanceof UnknownHostException
        || fault.isOversized() && message.contains("SERVER: Received message");
    return fault;
  }

  static Fault ofEncodedStatus(byte[] status) {
    try {
      return ofStatus(com.google.rpc.Status.parseFrom(status));
    } catch (InvalidProtocolBufferException error) {
      return ofMalformedResponse("has unreadable error details");
    }
  }

  static Fault ofStatus(com.google.rpc.Status status) {
    Fault fault = new Fault(Status.fromCodeValue(status.getCode()).getCode(), status.getMessage(), null);
    try {
      for (Any detail : status.getDetailsList()) {
        if (detail.getTypeUrl().endsWith("/google.rpc.ErrorInfo")) {
          fault.readErrorInfo(UnknownFieldSet.parseFrom(detail.getValue()));
        } else if (detail.is(RetryInfo.class)) {
          com.google.protobuf.Duration delay = detail.unpack(RetryInfo.class).getRetryDelay();
          fault.retryAfterMs = Math.max(0, delay.getSeconds() * 1000 + delay.getNanos() / 1_000_000);
        }
      }
    } catch (InvalidProtocolBufferException error) {
      return ofMalformedResponse("has unreadable error details");
    }
    return fault;
  }

  /** Reads an ErrorInfo by field number, because Debian's proto-google-common-protos does not have the class. */
  private void readErrorInfo(UnknownFieldSet info) throws InvalidProtocolBufferException {
    if (!readString(info, 2).equals("postingengine")) {
      return;
    }
    Map<String, String> metadata = new HashMap<>();
    for (ByteString encoded : info.getField(3).getLengthDelimitedList()) {
      UnknownFieldSet entry = UnknownFieldSet.parseFrom(encoded);
      metadata.put(readString(entry, 1), readString(entry, 2));
    }
    reason = readString(info, 1);
    field = metadata.getOrDefault("field", "");
    hadNoEffect = "no".equals(metadata.get("logged"));
    if (metadata.getOrDefault("item", "").matches("[0-9]{1,9}")) {
      item = Integer.parseInt(metadata.get("item"));
    }
  }

  private static String readString(UnknownFieldSet message, int number) {
    List<ByteString> values = message.getField(number).getLengthDelimitedList();
    return values.isEmpty() ? "" : values.get(0).toStringUtf8();
  }

  private boolean isOversized() {
    return code == Code.RESOURCE_EXHAUSTED && reason.isEmpty() && SIZE_LIMIT.matcher(getMessage()).find();
  }

  boolean isOutage() {
    return reason.equals(GROUP_UNREACHABLE) && retryAfterMs == OUTAGE_RETRY_MS;
  }

  /** Returns whether a retry may succeed. */
  boolean isTransient() {
    return switch (code) {
      case UNAUTHENTICATED, PERMISSION_DENIED, UNIMPLEMENTED -> false;
      case RESOURCE_EXHAUSTED -> !isOversized() && !reason.equals(QUEUE_FULL);
      case UNAVAILABLE, DEADLINE_EXCEEDED, ABORTED, CANCELLED, UNKNOWN, INTERNAL -> true;
      default -> reason.isEmpty() || retryAfterMs >= 0;
    };
  }

  /** Builds the caller's exception. The ids are those of the requests that any attempt may have applied. */
  PostingException toException(List<UUID> unknownIds) {
    if (code == Code.INVALID_ARGUMENT && hadNoEffect) {
      return new InvalidRequestException(this); // Every earlier attempt was equally invalid.
    } else if (!unknownIds.isEmpty()) {
      return new OutcomeUnknownException(this, unknownIds);
    } else if (code == Code.UNAUTHENTICATED || code == Code.PERMISSION_DENIED) {
      return new NotAllowedException(this);
    } else if (isTransient() || reason.equals(QUEUE_FULL)) {
      return new UnavailableException(this);
    }
    return code == Code.NOT_FOUND ? new NotFoundException(this) : new InvalidRequestException(this);
  }
}

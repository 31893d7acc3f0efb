package postingengine;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import java.io.IOException;
import java.io.InputStream;
import java.io.UncheckedIOException;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/** One call that carries the reads of several callers in a frame. The Python client's read_frames.py gives the format. */
final class SharedReads extends ClientCall.Listener<ByteString> {
  static final int FRAME_READS_MAX = 120;
  private static final int REQUEST_BYTES_MAX = 1024;
  private static final long CONTINUED = 1L << 62;
  private static final long FAILED = 1L << 63;
  private static final Map<MethodDescriptor<?, ?>, Integer> METHOD_NUMBERS = Map.of(
      Methods.GET_ACCOUNTS, 0, Methods.GET_TRANSFERS, 1, Methods.GET_BALANCE_AT, 3, Methods.LIST_TRANSFERS, 4,
      Methods.LIST_ENTRIES, 5, Methods.LIST_ACCOUNTS, 6, Methods.GET_CHAIN, 8, Methods.LIST_ACCOUNT_CHANGES, 9);
  private static final MethodDescriptor<ByteString, ByteString> STREAM_READS =
      MethodDescriptor.newBuilder(new FrameMarshaller(), new FrameMarshaller())
          .setFullMethodName("postingengine.v1.PostingService/StreamReads")
          .setType(MethodDescriptor.MethodType.BIDI_STREAMING)
          .build();

  private final List<SharedCalls.Request> batch;
  private final CompletableFuture<Void> accepted = new CompletableFuture<>();
  /** The start of a large result that continues in the next frame. */
  private ByteString pieces = ByteString.EMPTY;

  SharedReads(List<SharedCalls.Request> batch) {
    this.batch = batch;
  }

  static boolean isShareable(MethodDescriptor<?, ?> method, Message request) {
    return METHOD_NUMBERS.containsKey(method) && request.getSerializedSize() <= REQUEST_BYTES_MAX;
  }

  /** Starts the call. The future completes as soon as the router accepts it, so that a slow read delays no later read. */
  CompletableFuture<?> send(Channel channel, CallOptions options, MethodDescriptor<?, ?> method) {
    int size = 13 + batch.stream().mapToInt(request -> 8 + request.message.getSerializedSize()).sum();
    ByteBuffer frame = ByteBuffer.allocate(size).order(ByteOrder.LITTLE_ENDIAN);
    frame.put(METHOD_NUMBERS.get(method).byteValue()).putLong(0).putInt(batch.size());
    batch.forEach(request -> frame.putInt((int) Math.max(0, request.deadline.timeRemaining(MILLISECONDS))));
    batch.forEach(request -> frame.putInt(request.message.getSerializedSize()));
    batch.forEach(request -> frame.put(request.message.toByteArray()));
    try {
      ClientCall<ByteString, ByteString> call = channel.newCall(STREAM_READS, options);
      call.start(this, new Metadata());
      call.request(Integer.MAX_VALUE);
      call.sendMessage(ByteString.copyFrom(frame.array()));
      call.halfClose();
    } catch (RuntimeException fromInterceptor) {
      onClose(Status.fromThrowable(fromInterceptor), null);
    }
    return accepted;
  }

  @Override
  public void onHeaders(Metadata headers) {
    accepted.complete(null);
  }

  /** Passes on the results of a frame. A damaged frame throws an exception, for which gRPC cancels the call. */
  @Override
  public void onMessage(ByteString frame) {
    ByteBuffer numbers = ByteBuffer.wrap(frame.toByteArray()).order(ByteOrder.LITTLE_ENDIAN);
    int count = numbers.getInt(0);
    for (int index = 0, start = 4 + 12 * count; index < count; index++) {
      long tag = numbers.getLong(4 + 8 * index);
      int end = start + numbers.getInt(4 + 8 * count + 4 * index);
      pieces = pieces.concat(frame.substring(start, end));
      start = end;
      if ((tag & CONTINUED) == 0) {
        deliver(batch.get(Math.toIntExact(tag & ~FAILED)).response, (tag & FAILED) != 0);
        pieces = ByteString.EMPTY;
      } else if (pieces.size() > Routers.MESSAGE_BYTES_MAX) {
        throw new IllegalStateException("the result of a read is too large");
      }
    }
  }

  private void deliver(CompletableFuture<ByteString> response, boolean hasFailed) {
    if (hasFailed) {
      response.completeExceptionally(pieces.isEmpty() ? Fault.ofDeclinedCall(true) : Fault.ofEncodedStatus(pieces.toByteArray()));
    } else {
      response.complete(pieces);
    }
  }

  @Override
  public void onClose(Status status, Metadata trailers) {
    Fault fault = status.isOk() ? Fault.ofDeclinedCall(true) : Fault.ofCall(status, trailers);
    batch.forEach(request -> request.fail(fault)); // A request that has its response keeps it.
    accepted.complete(null);
  }

  private static final class FrameMarshaller implements MethodDescriptor.Marshaller<ByteString> {
    @Override
    public InputStream stream(ByteString frame) {
      return frame.newInput();
    }

    @Override
    public ByteString parse(InputStream stream) {
      try {
        return ByteString.readFrom(stream);
      } catch (IOException error) {
        throw new UncheckedIOException(error);
      }
    }
  }
}

package postingengine;

import io.grpc.CallOptions;
import io.grpc.Channel;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.stream.IntStream;
import postingengine.v1.PostTransfersRequest;
import postingengine.v1.PostTransfersResponse;
import postingengine.v1.TransferFlag;
import postingengine.v1.TransferResult;

/** Posts the transfers of several callers in one call. */
final class SharedPosts {
  static final int TRANSFERS_MAX = 512;
  private static final int CHAIN_LEGS_MAX = 64;

  private SharedPosts() {}

  /**
   * Returns whether a request has one transfer or one short, complete chain. A batch keeps its own call, because the
   * engine does not order the transfers of a shared call.
   */
  static boolean isShareable(PostTransfersRequest request) {
    int count = request.getTransfersCount();
    return !request.getStrictOrder() && count <= CHAIN_LEGS_MAX && IntStream.range(0, count).allMatch(index ->
        request.getTransfers(index).getFlagsList().contains(TransferFlag.TRANSFER_FLAG_LINKED) == index < count - 1);
  }

  /** Starts the call. The future completes after every request has its response or its fault. */
  static CompletableFuture<?> send(Channel channel, CallOptions options, List<SharedCalls.Request> batch) {
    PostTransfersRequest.Builder merged = PostTransfersRequest.newBuilder();
    batch.forEach(request -> merged.mergeFrom(request.message));
    PostTransfersRequest message = merged.setAttempt(1).setShared(true).build();
    return Attempt.startUnary(channel, Methods.POST_TRANSFERS, options, message).whenComplete((response, error) -> {
      if (error != null || response.getResultsCount() != message.getTransfersCount()) {
        Fault fault = error != null ? Fault.ofError(error) : Fault.ofMalformedResponse("does not have one result per transfer");
        batch.forEach(request -> request.fail(fault));
        return;
      }
      int start = 0;
      for (SharedCalls.Request request : batch) {
        List<TransferResult> results = response.getResultsList().subList(start, start + request.items);
        request.response.complete(PostTransfersResponse.newBuilder().addAllResults(results).build().toByteString());
        start += request.items;
      }
    });
  }
}

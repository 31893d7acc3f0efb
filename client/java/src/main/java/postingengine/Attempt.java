package postingengine;

import com.google.protobuf.ByteString;
import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.Channel;
import io.grpc.Deadline;
import io.grpc.MethodDescriptor;
import io.grpc.StatusRuntimeException;
import io.grpc.stub.ClientCalls;
import io.grpc.stub.StreamObserver;
import java.util.concurrent.CompletableFuture;

/**
 * One attempt of a call at one router.
 *
 * @param token the bearer token, or null
 * @param number starts at 1
 * @param sharedCalls the queues that the attempt may join, or null if it needs its own call
 */
record Attempt(Routers routers, int router, String token, Deadline deadline, int number, SharedCalls sharedCalls) {
  /** Sends a request, and waits for its response. */
  <Q extends Message, R> R call(MethodDescriptor<Q, R> method, Q request) throws Fault {
    try (SharedCalls.Request shared = join(method, request)) {
      R response = shared != null && shared.isQueued
          ? decode(method, shared.await())
          : ClientCalls.blockingUnaryCall(channel(), method, options(), request);
      return response;
    } catch (StatusRuntimeException error) {
      throw Fault.ofCall(error.getStatus(), error.getTrailers());
    }
  }

  /** Sends a request. The future fails with a Fault. The request is withdrawn if the caller's future completes first. */
  <Q extends Message, R> CompletableFuture<R> start(
      MethodDescriptor<Q, R> method, Q request, CompletableFuture<?> caller) throws Fault {
    SharedCalls.Request shared = join(method, request);
    CompletableFuture<R> response = shared != null && shared.isQueued
        ? shared.watch(caller).thenApply(result -> decode(method, result))
        : startUnary(channel(), method, options(), request);
    return shared == null ? response : response.whenComplete((result, error) -> shared.close());
  }

  Channel channel() {
    return routers.channel(router, token);
  }

  static <Q, R> CompletableFuture<R> startUnary(
      Channel channel, MethodDescriptor<Q, R> method, CallOptions options, Q request) {
    CompletableFuture<R> future = new CompletableFuture<>();
    StreamObserver<R> observer = new StreamObserver<>() {
      @Override
      public void onNext(R response) {
        future.complete(response);
      }

      @Override
      public void onError(Throwable error) {
        future.completeExceptionally(Fault.ofError(error));
      }

      @Override
      public void onCompleted() {
        future.completeExceptionally(Fault.ofMalformedResponse("is missing"));
      }
    };
    try {
      ClientCalls.asyncUnaryCall(channel.newCall(method, options), request, observer);
    } catch (RuntimeException fromInterceptor) {
      observer.onError(fromInterceptor);
    }
    return future;
  }

  private CallOptions options() {
    return CallOptions.DEFAULT.withDeadline(deadline);
  }

  private SharedCalls.Request join(MethodDescriptor<?, ?> method, Message request) throws Fault {
    return sharedCalls == null ? null : sharedCalls.enter(this, method, request);
  }

  private static <R> R decode(MethodDescriptor<?, R> method, ByteString response) {
    return method.parseResponse(response.newInput());
  }
}

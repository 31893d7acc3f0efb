package postingengine;

import com.google.protobuf.Message;
import io.grpc.MethodDescriptor;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.UUID;
import java.util.function.BiFunction;
import java.util.function.Function;
import postingengine.v1.Outcome;
import postingengine.v1.TransferResult;

/**
 * One call that posts transfers or payments, or creates accounts. It sends its items until each has an outcome or a
 * permanent fault, or until the deadline. A retry carries only the chains that still need one.
 */
final class WriteCall<I, Q extends Message, R> implements Calls.Exchange<Q, R, List<Result>> {
  private static final int ATTEMPT_NUMBER_MAX = 65535;

  private final List<Item> items = new ArrayList<>();
  private final MethodDescriptor<Q, R> method;
  private final BiFunction<List<I>, Integer, Q> encode;
  private final Function<R, List<Response>> decode;
  private List<Item> pending = items;
  private boolean hasResponse;
  private boolean isDryRun;

  /** The result of a transfer, a payment or an account, with its whole message. The outcome is 0 if there is none. */
  record Response(int outcome, boolean replayed, long timestamp, com.google.rpc.Status fault, Message message) {}

  private final class Item {
    final int index = items.size();
    final UUID id;
    final I request;
    final Ledger ledger;
    final int chain;
    /** Holds the outcome. While it is null, the fault says why there is none. */
    Response response;
    Fault fault;
    boolean mayHaveTakenEffect;

    Item(UUID id, I request, Ledger ledger, int chain) {
      this.id = id;
      this.request = request;
      this.ledger = ledger;
      this.chain = chain;
    }

    void recordFault(Fault latest) {
      fault = latest;
      mayHaveTakenEffect |= !isDryRun && !latest.hadNoEffect;
      response = isDryRun ? null : response;
    }

    void recordResponse(Response latest) {
      if (latest.outcome() != 0) {
        response = latest;
        fault = null;
      } else if (latest.fault().getCode() != 0) {
        recordFault(Fault.ofStatus(latest.fault()));
      } else {
        recordFault(Fault.ofMalformedResponse("has neither an outcome nor a fault"));
      }
    }

    Result toResult() {
      if (response == null) {
        PostingException error = fault.toException(mayHaveTakenEffect ? List.of(id) : List.of()).atItem(index);
        return new Result(id, Outcome.OUTCOME_UNSPECIFIED, false, null, error);
      }
      Outcome outcome = Outcomes.decode(response.outcome());
      PostingException error = null;
      if (Outcomes.isConflict(response.outcome())) {
        error = new ConflictException(id, outcome).atItem(index);
      } else if (!Outcomes.tookEffect(response.outcome())) {
        error = new RefusedException(id, outcome).atItem(index);
      }
      Result result = new Result(id, outcome, response.replayed(), Fields.decodeTime(response.timestamp()), error);
      return response.message() instanceof TransferResult amounts ? result.withAmounts(amounts, ledger) : result;
    }
  }

  /** The functions build a request from items and an attempt number, and read the response to those items. */
  WriteCall(
      MethodDescriptor<Q, R> method, BiFunction<List<I>, Integer, Q> encode, Function<R, List<Response>> decode) {
    this.method = method;
    this.encode = encode;
    this.decode = decode;
  }

  /** Adds an item. Items with the same chain number are only sent together. */
  void add(UUID id, I request, Ledger ledger, int chain) {
    items.add(new Item(id, request, ledger, chain));
  }

  /** Sets whether the call is a dry run, which never takes effect. */
  void setDryRun(boolean dryRun) {
    isDryRun = dryRun;
  }

  /** Returns the message with an item's outcome, or null if the item has none. */
  Message getMessage(int index) {
    Response response = items.get(index).response;
    return response == null ? null : response.message();
  }

  @Override
  public MethodDescriptor<Q, R> method() {
    return method;
  }

  @Override
  public Q buildRequest(int attemptNumber) {
    return encode.apply(listPending(), Math.min(attemptNumber, ATTEMPT_NUMBER_MAX));
  }

  @Override
  public void recordFailure(Fault fault) {
    pending.forEach(item -> item.recordFault(fault));
  }

  /** Returns one result per item, or throws a PostingException if no attempt got a response. */
  @Override
  public List<Result> finishWith(Fault fault) {
    if (!hasResponse) {
      throw fault.toException(items.stream().filter(item -> item.mayHaveTakenEffect).map(item -> item.id).toList());
    }
    return items.stream().map(Item::toResult).toList();
  }

  @Override
  public List<Result> readResponse(R message) throws Fault {
    List<Response> responses = decode.apply(message);
    if (responses.size() != pending.size()) {
      Fault fault = Fault.ofMalformedResponse("has " + responses.size() + " results for " + pending.size() + " items");
      recordFailure(fault);
      throw fault;
    }
    hasResponse = true;
    Map<Integer, Boolean> isRetryableByChain = new HashMap<>();
    for (int index = 0; index < responses.size(); index++) {
      Item item = pending.get(index);
      item.recordResponse(responses.get(index));
      if (item.fault != null) {
        isRetryableByChain.merge(item.chain, item.fault.isTransient(), Boolean::logicalAnd);
      }
    }
    pending = pending.stream().filter(item -> isRetryableByChain.getOrDefault(item.chain, false)).toList();
    // An outage comes last, because failing fast must not end the other retries.
    Optional<Fault> fault =
        pending.stream().map(item -> item.fault).filter(Objects::nonNull).min(Comparator.comparing(Fault::isOutage));
    if (fault.isPresent()) {
      pending = isDryRun ? items : pending; // Each payment of a dry run sees the effects of the earlier ones.
      throw fault.get();
    }
    return items.stream().map(Item::toResult).toList();
  }

  private List<I> listPending() {
    return pending.stream().map(item -> item.request).toList();
  }
}

package postingengine;

import io.grpc.Deadline;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import postingengine.v1.Outcome;
import postingengine.v1.TransferResult;

/**
 * One call that posts transfers or creates accounts. It sends its items until each has an outcome or a permanent
 * fault, or until the deadline. A retry carries only the chains that still need one.
 */
final class WriteCall<Q> {
  private static final int ATTEMPT_NUMBER_MAX = 65535;

  private final List<Item> items = new ArrayList<>();
  private final Sender<Q> sender;
  private List<Item> pending = items;
  private boolean hasResponse;

  /**
   * The result of a transfer or an account. The outcome is 0 if there is none, and an account has no amounts.
   *
   * @param ignoresControls whether the request has controls that the engine does not know
   */
  record Response(int outcome, boolean replayed, long timestamp, com.google.rpc.Status fault, TransferResult amounts,
      boolean ignoresControls) {}

  /** Sends requests once, and returns one response per request. */
  interface Sender<Q> {
    List<Response> send(Routers.Attempt attempt, List<Q> requests, int attemptNumber) throws Fault;
  }

  private final class Item {
    final int index = items.size();
    final UUID id;
    final Q request;
    final Ledger ledger;
    final int chain;
    /** Holds the outcome. While it is null, the fault says why there is none. */
    Response response;
    Fault fault;
    boolean mayHaveTakenEffect;

    Item(UUID id, Q request, Ledger ledger, int chain) {
      this.id = id;
      this.request = request;
      this.ledger = ledger;
      this.chain = chain;
    }

    void recordFault(Fault latest) {
      fault = latest;
      mayHaveTakenEffect |= !latest.hadNoEffect;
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
      if (response.ignoresControls() && Outcomes.tookEffect(response.outcome())) {
        PostingException error = Fault.ofIgnoredControls().toException(List.of()).atItem(index);
        return new Result(id, Outcome.OUTCOME_UNSPECIFIED, false, null, error);
      }
      Outcome outcome = Outcomes.decode(response.outcome());
      PostingException error = null;
      if (Outcomes.isConflict(response.outcome())) {
        error = new ConflictException(id, outcome).atItem(index);
      } else if (!Outcomes.tookEffect(response.outcome())) {
        error = new RefusedException(id, outcome).atItem(index);
      }
      return new Result(id, outcome, response.replayed(), Fields.decodeTime(response.timestamp()), error)
          .withAmounts(response.amounts(), ledger);
    }
  }

  WriteCall(Sender<Q> sender) {
    this.sender = sender;
  }

  /** Adds an item. Items with the same chain number are only sent together. */
  void add(UUID id, Q request, Ledger ledger, int chain) {
    items.add(new Item(id, request, ledger, chain));
  }

  /** Returns one result per item, or throws a PostingException if no attempt got a response. */
  List<Result> run(Routers routers, Deadline deadline) {
    try {
      routers.retry(deadline, this::sendPending);
    } catch (Fault fault) {
      if (!hasResponse) {
        throw fault.toException(items.stream().filter(item -> item.mayHaveTakenEffect).map(item -> item.id).toList());
      }
    }
    return items.stream().map(Item::toResult).toList();
  }

  private Void sendPending(Routers.Attempt attempt) throws Fault {
    List<Response> responses;
    try {
      List<Q> requests = pending.stream().map(item -> item.request).toList();
      responses = sender.send(attempt, requests, Math.min(attempt.number(), ATTEMPT_NUMBER_MAX));
      if (responses.size() != requests.size()) {
        throw Fault.ofMalformedResponse("has " + responses.size() + " results for " + requests.size() + " items");
      }
    } catch (Fault fault) {
      pending.forEach(item -> item.recordFault(fault));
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
    for (Item item : pending) {
      if (item.fault != null) {
        throw item.fault;
      }
    }
    return null;
  }
}

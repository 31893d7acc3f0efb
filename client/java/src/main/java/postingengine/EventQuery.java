package postingengine;

import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.UUID;
import postingengine.v1.EventKind;
import postingengine.v1.SubscribeRequest;

/**
 * Selects events. An event must pass every filter. Without a cursor or a start time, only new events are delivered.
 * Each method changes the query and returns it.
 */
public final class EventQuery {
  final SubscribeRequest.Builder request = SubscribeRequest.newBuilder();
  final List<String> ledgers = new ArrayList<>();
  Cursor start;
  String subscription;

  /**
   * Lets the engine store the cursor under a name. A cursor or start time then applies only to the name's first use. One
   * instance at a time receives events, and the others wait. An event is processed after you request the next event.
   */
  public EventQuery subscription(String name) {
    subscription = Fields.text("subscription", name);
    return this;
  }

  /** Resumes after the event that returned this cursor. A cursor takes precedence over a start time. */
  public EventQuery after(String cursor) {
    start = Cursor.parse(cursor);
    return this;
  }

  /** Starts at the first event booked at or after this time. Use Instant.EPOCH for all events. */
  public EventQuery from(Instant time) {
    request.setFromTime(Fields.time("from_time", time));
    return this;
  }

  /** Adds a ledger that the events may be in. */
  public EventQuery ledger(String code) {
    ledgers.add(Fields.required("ledger", code));
    return this;
  }

  /** Adds an account that the events may have on either side. */
  public EventQuery account(UUID account) {
    request.addAccounts(Fields.id("accounts", account));
    return this;
  }

  /**
   * Adds an owner whose accounts the events may have on either side, including accounts that are created later. A caller
   * whose role covers only some owners gets those by default, unless it adds accounts.
   */
  public EventQuery owner(String owner) {
    request.addOwners(Fields.name("owners", owner));
    return this;
  }

  /** Adds a kind that the events may have. Annotations and redactions are delivered only if you add their kinds. */
  public EventQuery kind(EventKind kind) {
    request.addKinds(kind);
    return this;
  }

  /** Adds a code that the events may have. */
  public EventQuery code(int code) {
    request.addCodes(Fields.code(code));
    return this;
  }

  /** Includes refused requests. */
  public EventQuery withRefusals() {
    request.setWithRefusals(true);
    return this;
  }
}

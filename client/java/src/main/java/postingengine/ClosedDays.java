package postingengine;

import io.grpc.Status.Code;
import java.time.Instant;
import java.time.LocalDate;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import postingengine.v1.BusinessDay;
import postingengine.v1.BusinessDays;
import postingengine.v1.CloseDayRequest;
import postingengine.v1.ReadDaysRequest;
import postingengine.v1.UnreachableGroup;

/**
 * The closed business days, oldest first, and the next day to close.
 *
 * @param missingGroups the groups that may not have closed all of these days yet
 */
public record ClosedDays(List<Day> closed, Day next, String timeZone, List<Integer> missingGroups) {
  /** A business day with its end, exclusive. The end is null if the server cannot compute it. */
  public record Day(LocalDate date, Instant until) {}

  static ClosedDays read(Calls calls) {
    return decode(calls.read(calls.newDeadline(),
        attempt -> attempt.call(Methods.READ_DAYS, ReadDaysRequest.getDefaultInstance())).getDays());
  }

  static ClosedDays close(Calls calls, LocalDate date) {
    CloseDayRequest request = CloseDayRequest.newBuilder().setDate(Fields.required("date", date).toString()).build();
    AtomicBoolean mayHaveTakenEffect = new AtomicBoolean();
    try {
      return calls.retry(calls.newDeadline(), attempt -> {
        try {
          return decode(attempt.call(Methods.CLOSE_DAY, request).getDays()).requireAllGroups(date);
        } catch (Fault fault) {
          mayHaveTakenEffect.compareAndSet(false, !fault.hadNoEffect);
          throw fault;
        }
      });
    } catch (Fault fault) {
      throw mayHaveTakenEffect.get() ? new OutcomeUnknownException(fault, List.of()) : fault.toException(List.of());
    }
  }

  private ClosedDays requireAllGroups(LocalDate date) throws Fault {
    if (missingGroups.isEmpty()) {
      return this;
    }
    Fault fault = new Fault(Code.UNAVAILABLE, date + " is closed, except in the groups " + missingGroups, null);
    fault.reason = Fault.GROUP_UNREACHABLE;
    throw fault;
  }

  private static ClosedDays decode(BusinessDays days) {
    return new ClosedDays(days.getClosedList().stream().map(ClosedDays::decodeDay).toList(), decodeDay(days.getNext()),
        days.getCalendar().getTimeZone(), days.getUnreachableList().stream().map(UnreachableGroup::getGroup).toList());
  }

  private static Day decodeDay(BusinessDay day) {
    LocalDate date = day.getDate().isEmpty() ? null : LocalDate.parse(day.getDate());
    return new Day(date, day.getCut() == 0 ? null : Fields.decodeTime(day.getCut() + 1));
  }
}

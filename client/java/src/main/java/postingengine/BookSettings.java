package postingengine;

import io.grpc.Status.Code;
import java.time.LocalDate;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import postingengine.v1.LockPeriodRequest;
import postingengine.v1.ReadBookSettingsRequest;
import postingengine.v1.SetChartRequest;
import postingengine.v1.UnlockPeriodRequest;
import postingengine.v1.UnreachableGroup;

/**
 * The chart of accounts and the locked period of a cluster.
 *
 * @param chartVersion the number of times that the chart has changed
 * @param lockedThrough the last locked day, or null
 * @param missingGroups the groups that may not have these settings yet
 */
public record BookSettings(List<ChartCode> chart, long chartVersion, LocalDate lockedThrough, List<Integer> missingGroups) {
  /** Sends a change once, and returns the resulting settings. */
  private interface Change {
    postingengine.v1.BookSettings send(Attempt attempt) throws Fault;
  }

  static BookSettings read(Calls calls) {
    return decode(calls.read(calls.newDeadline(),
        attempt -> attempt.call(Methods.READ_BOOK_SETTINGS, ReadBookSettingsRequest.getDefaultInstance())).getSettings());
  }

  static BookSettings setChart(Calls calls, List<ChartCode> chart) {
    SetChartRequest request = SetChartRequest.newBuilder()
        .addAllChart(Fields.required("chart", chart).stream().map(ChartCode::encode).toList()).build();
    return change(calls, attempt -> attempt.call(Methods.SET_CHART, request).getSettings());
  }

  static BookSettings lock(Calls calls, LocalDate lastDay) {
    LockPeriodRequest request = LockPeriodRequest.newBuilder().setDate(Fields.required("date", lastDay).toString()).build();
    return change(calls, attempt -> attempt.call(Methods.LOCK_PERIOD, request).getSettings());
  }

  static BookSettings unlock(Calls calls, LocalDate firstDay) {
    UnlockPeriodRequest request =
        UnlockPeriodRequest.newBuilder().setDate(Fields.required("date", firstDay).toString()).build();
    return change(calls, attempt -> attempt.call(Methods.UNLOCK_PERIOD, request).getSettings());
  }

  private static BookSettings change(Calls calls, Change change) {
    AtomicBoolean mayHaveTakenEffect = new AtomicBoolean();
    try {
      return calls.retry(calls.newDeadline(), attempt -> {
        try {
          return decode(change.send(attempt)).requireAllGroups();
        } catch (Fault fault) {
          mayHaveTakenEffect.compareAndSet(false, !fault.hadNoEffect);
          throw fault;
        }
      });
    } catch (Fault fault) {
      throw mayHaveTakenEffect.get() ? new OutcomeUnknownException(fault, List.of()) : fault.toException(List.of());
    }
  }

  private BookSettings requireAllGroups() throws Fault {
    if (missingGroups.isEmpty()) {
      return this;
    }
    Fault fault = new Fault(Code.UNAVAILABLE, "the groups " + missingGroups + " do not have the change yet", null);
    fault.reason = Fault.GROUP_UNREACHABLE;
    throw fault;
  }

  private static BookSettings decode(postingengine.v1.BookSettings settings) {
    return new BookSettings(settings.getChartList().stream().map(ChartCode::decode).toList(), settings.getChartVersion(),
        settings.getLockedThrough().isEmpty() ? null : LocalDate.parse(settings.getLockedThrough()),
        settings.getUnreachableList().stream().map(UnreachableGroup::getGroup).toList());
  }
}

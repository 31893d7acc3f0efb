package postingengine;

import java.math.BigDecimal;
import java.util.List;
import java.util.UUID;
import java.util.stream.IntStream;
import postingengine.v1.EntrySide;
import postingengine.v1.EventKind;

/**
 * The effect of one event on one account.
 *
 * @param change the change of posted credits minus debits, which is zero if the event only concerns a reservation
 * @param sequence increases for each account and group. Drop an entry unless it exceeds the last one that you processed.
 * @param cursor resumes after this entry. It may repeat the entry if the event has a second entry.
 */
public record AccountEntry(
    UUID account, UUID counterparty, EntrySide side, BigDecimal change, long sequence, String cursor, Event event) {

  /** Returns an event's entries. Bit 0 of the sides selects its debit account, and bit 1 its credit account. */
  static List<AccountEntry> listFor(Event event, int sides) {
    boolean isReversal = event.kind() == EventKind.EVENT_KIND_REVERSE;
    boolean movesMoney = isReversal || event.kind() == EventKind.EVENT_KIND_POST || event.kind() == EventKind.EVENT_KIND_COMMIT;
    BigDecimal amount = movesMoney ? event.amount() : BigDecimal.valueOf(0, event.amount().scale());
    UUID[] accounts = {event.debit(), event.credit()};
    return IntStream.of(0, 1).filter(bit -> (sides >> bit & 1) != 0).mapToObj(bit -> {
      boolean isDebit = (bit == 0) != isReversal;
      boolean hasSecondEntry = sides >> bit > 1;
      String cursor = hasSecondEntry
          ? Cursor.parse(event.cursor()).advancedTo(List.of(Cursor.position(event.group(), event.position(), 0))).toString()
          : event.cursor();
      return new AccountEntry(accounts[bit], accounts[1 - bit], isDebit ? EntrySide.ENTRY_SIDE_DEBIT : EntrySide.ENTRY_SIDE_CREDIT,
          isDebit ? amount.negate() : amount, 2 * event.position() + bit, cursor, event);
    }).toList();
  }
}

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
 * @param sequence increases for each account and group. To detect a redelivery, use {@link Delivery#eventId}.
 * @param cursor resumes after this entry. It may repeat the entry if the event has a second entry.
 */
public record AccountEntry(
    UUID account, UUID counterparty, EntrySide side, BigDecimal change, long sequence, String cursor, Event event) {

  /** Returns an event's entries. Bit 0 of the sides selects its debit account, and bit 1 its credit account. */
  static List<Delivery<AccountEntry>> listFor(Delivery<Event> delivery) {
    Event event = delivery.value();
    int sides = delivery.details.sides();
    boolean isReversal = event.kind() == EventKind.EVENT_KIND_REVERSE;
    boolean movesMoney = isReversal || event.kind() == EventKind.EVENT_KIND_POST || event.kind() == EventKind.EVENT_KIND_COMMIT;
    BigDecimal amount = movesMoney ? event.amount() : BigDecimal.valueOf(0, event.amount().scale());
    UUID[] accounts = {event.debit(), event.credit()};
    return IntStream.of(0, 1).filter(bit -> (sides >> bit & 1) != 0).mapToObj(bit -> {
      boolean isDebit = (bit == 0) != isReversal;
      boolean hasSecondEntry = sides >> bit > 1;
      String cursor = hasSecondEntry ? delivery.details.cursorBefore() : event.cursor();
      EntrySide side = isDebit ? EntrySide.ENTRY_SIDE_DEBIT : EntrySide.ENTRY_SIDE_CREDIT;
      AccountEntry entry = new AccountEntry(
          accounts[bit], accounts[1 - bit], side, isDebit ? amount.negate() : amount, 2 * event.position() + bit, cursor, event);
      return new Delivery<>(entry, event.group() + ":entry:" + entry.sequence(), delivery.details);
    }).toList();
  }
}

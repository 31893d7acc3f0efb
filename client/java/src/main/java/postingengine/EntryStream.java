package postingengine;

import java.util.Collections;
import java.util.Iterator;

/** An endless stream with each account's entries in order. It resumes and fails like an {@link EventStream}. */
public final class EntryStream implements Iterable<AccountEntry>, AutoCloseable {
  private final EventStream stream;
  private Iterator<Delivery<AccountEntry>> entries = Collections.emptyIterator();

  EntryStream(EventStream stream) {
    this.stream = stream;
  }

  /** Returns an iterator that waits for the next entry, and ends after the stream is closed. */
  @Override
  public Iterator<AccountEntry> iterator() {
    return Delivery.values(iterateDeliveries());
  }

  /** Returns the same stream, but with each entry's permanent id, and the flags and caller of its event. */
  public Iterable<Delivery<AccountEntry>> deliveries() {
    return this::iterateDeliveries;
  }

  private Iterator<Delivery<AccountEntry>> iterateDeliveries() {
    Iterator<Delivery<Event>> events = stream.deliveries().iterator();
    return new Iterator<>() {
      @Override
      public boolean hasNext() {
        while (!entries.hasNext() && events.hasNext()) {
          entries = AccountEntry.listFor(events.next()).iterator();
        }
        return entries.hasNext();
      }

      @Override
      public Delivery<AccountEntry> next() {
        hasNext();
        return entries.next();
      }
    };
  }

  @Override
  public void close() {
    stream.close();
  }
}

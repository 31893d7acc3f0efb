package postingengine;

import java.util.Collections;
import java.util.Iterator;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/** Turns a paged RPC into a stream that fetches each page when its first row is needed. */
final class Pages<T> extends Spliterators.AbstractSpliterator<T> {
  private final Function<String, ResultPage<T>> fetchPage;
  private Iterator<T> rows = Collections.emptyIterator();
  private String token = "";
  private boolean isLastPage;

  private Pages(Function<String, ResultPage<T>> fetchPage) {
    super(Long.MAX_VALUE, Spliterator.ORDERED | Spliterator.NONNULL);
    this.fetchPage = fetchPage;
  }

  static <T> Stream<T> stream(Function<String, ResultPage<T>> fetchPage) {
    return StreamSupport.stream(new Pages<>(fetchPage), false);
  }

  /** Returns the first page after a cursor that has rows, or else the last page. A null or empty cursor is the start. */
  static <T> ResultPage<T> read(Function<String, ResultPage<T>> fetchPage, String cursor) {
    ResultPage<T> page = fetchPage.apply(cursor == null ? "" : cursor);
    while (page.rows().isEmpty() && !page.nextCursor().isEmpty()) {
      page = fetchPage.apply(page.nextCursor());
    }
    return page;
  }

  @Override
  public boolean tryAdvance(Consumer<? super T> action) {
    while (!rows.hasNext()) { // A page can be empty without being the last.
      if (isLastPage) {
        return false;
      }
      ResultPage<T> page = fetchPage.apply(token);
      rows = page.rows().iterator();
      token = page.nextCursor();
      isLastPage = token.isEmpty();
    }
    action.accept(rows.next());
    return true;
  }
}

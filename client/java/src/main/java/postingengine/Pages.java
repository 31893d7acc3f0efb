package postingengine;

import java.util.Collections;
import java.util.Iterator;
import java.util.List;
import java.util.Spliterator;
import java.util.Spliterators;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.stream.Stream;
import java.util.stream.StreamSupport;

/** Turns a paged RPC into a stream that fetches each page when its first row is needed. */
final class Pages<T> extends Spliterators.AbstractSpliterator<T> {
  private final Function<String, Page<T>> fetchPage;
  private Iterator<T> rows = Collections.emptyIterator();
  private String token = "";
  private boolean isLastPage;

  /** The rows of one response. The token is empty on the last page. */
  record Page<T>(List<T> rows, String nextToken) {}

  private Pages(Function<String, Page<T>> fetchPage) {
    super(Long.MAX_VALUE, Spliterator.ORDERED | Spliterator.NONNULL);
    this.fetchPage = fetchPage;
  }

  static <T> Stream<T> stream(Function<String, Page<T>> fetchPage) {
    return StreamSupport.stream(new Pages<>(fetchPage), false);
  }

  @Override
  public boolean tryAdvance(Consumer<? super T> action) {
    while (!rows.hasNext()) { // A page can be empty without being the last.
      if (isLastPage) {
        return false;
      }
      Page<T> page = fetchPage.apply(token);
      rows = page.rows().iterator();
      token = page.nextToken();
      isLastPage = token.isEmpty();
    }
    action.accept(rows.next());
    return true;
  }
}

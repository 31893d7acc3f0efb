package postingengine;

import java.util.List;

/**
 * One page of a statement or a search. Only the last page can be empty.
 *
 * @param nextCursor resumes the same query after this page, in any process. It is "" on the last page.
 */
public record ResultPage<T>(List<T> rows, String nextCursor) {}

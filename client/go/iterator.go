package postingengine

import "context"

// Iterator reads the rows of a statement or a search, and fetches pages as they are needed.
//
//	entries := client.Statement(ctx, StatementQuery{Account: alice})
//	for entries.Next() {
//		fmt.Println(entries.Value().Amount)
//	}
//	return entries.Err()
//
// Config.Timeout applies to each page. An Iterator is not safe for concurrent use.
type Iterator[Row any] struct {
	fetchPage  func(token string) (rows []Row, nextToken string, err error)
	rows       []Row
	value      Row
	token      string
	isLastPage bool
	err        error
}

// newIterator gives each page a deadline. err is an error in the query, which the iterator reports instead of rows.
func newIterator[Row any](
	ctx context.Context, client *Client, cursor string, err error,
	fetchPage func(context.Context, string) ([]Row, string, error),
) *Iterator[Row] {
	return &Iterator[Row]{token: cursor, err: err, fetchPage: func(token string) ([]Row, string, error) {
		ctx, cancel := client.withDeadline(ctx)
		defer cancel()
		return fetchPage(ctx, token)
	}}
}

// Next advances to the next row. It returns false after the last row or an error, so check Err after the loop.
func (it *Iterator[Row]) Next() bool {
	for len(it.rows) == 0 { // A page can be empty without being the last.
		if it.isLastPage || it.err != nil {
			return false
		}
		it.rows, it.token, it.err = it.fetchPage(it.token)
		it.isLastPage = it.token == ""
	}
	it.value, it.rows = it.rows[0], it.rows[1:]
	return true
}

// Page is one page of a statement or a search.
type Page[Row any] struct {
	Rows []Row
	// NextCursor resumes after this page as the query's Cursor, in any process. It is empty on the last page.
	NextCursor string
}

// NextPage returns the unread rows of the current page, or else the next page. Only the last page can be empty.
func (it *Iterator[Row]) NextPage() (Page[Row], error) {
	if !it.Next() {
		return Page[Row]{}, it.err
	}
	page := Page[Row]{append([]Row{it.value}, it.rows...), it.token}
	it.rows = nil
	return page, nil
}

// Value returns the row that Next advanced to.
func (it *Iterator[Row]) Value() Row { return it.value }

// Err returns the error that ended the iteration, or nil.
func (it *Iterator[Row]) Err() error { return it.err }

// Collect reads all remaining rows into memory.
func (it *Iterator[Row]) Collect() (rows []Row, err error) {
	for it.Next() {
		rows = append(rows, it.value)
	}
	return rows, it.err
}

package postingengine

import (
	"context"
	"time"

	pb "postingengine/v1"
)

// Side says whether an entry debits or credits its account.
type Side string

// The sides of an account.
const (
	Debit  Side = "DEBIT"
	Credit Side = "CREDIT"
)

// StatementQuery selects the entries of a statement. Only Account is required.
type StatementQuery struct {
	Account ID
	// From is inclusive and To is exclusive. A zero time means no bound.
	From, To time.Time
	// ByValueDate orders and selects the entries by value date instead of booking time.
	ByValueDate bool
	// PageSize is the number of entries per request. The default is 1000.
	PageSize int32
	// NewestFirst reverses the order. Each entry keeps its running balance.
	NewestFirst bool
	// Cursor resumes after the page whose NextCursor it is. Repeat the other fields.
	Cursor string
	// OmitZero leaves out the legs that moved nothing.
	OmitZero bool
}

// Entry is the effect of one posted transfer on an account. A commit or reversal without a reference shows that of its
// original transfer.
type Entry struct {
	TransferID ID
	Kind       Kind
	Side       Side
	Amount     Money
	// RunningBalance is the account's balance after this entry.
	RunningBalance Money
	// CounterAccount is the transfer's other account.
	CounterAccount ID
	Ledger         string
	// Original is the reservation that was committed, or the transfer that was reversed.
	Original ID
	BookedAt time.Time
	// EffectiveAt is the value date. It equals BookedAt if the transfer has none.
	EffectiveAt time.Time
	Code        uint16
	Reference   string
	ReferenceID ID
	Description string
	Metadata    Metadata
}

// Statement reads an account's entries, oldest first by default.
func (c *Client) Statement(ctx context.Context, query StatementQuery) *Iterator[Entry] {
	var e encoder
	request := &pb.ListEntriesRequest{
		Account:     e.requiredID("account", query.Account),
		FromTime:    e.time("from_time", query.From),
		ToTime:      e.time("to_time", query.To),
		PageSize:    query.PageSize,
		Consistency: c.consistency.encode(),
		NewestFirst: query.NewestFirst,
	}
	if query.ByValueDate {
		request.Basis = pb.Basis_BASIS_VALUE
	}
	return newIterator(ctx, c, query.Cursor, e.err, func(ctx context.Context, token string) ([]Entry, string, error) {
		request.PageToken = token
		var page *pb.ListEntriesResponse
		err := c.read(ctx, func(ctx context.Context, service services) (err error) {
			page, err = service.ListEntries(ctx, request)
			return err
		})
		if err != nil {
			return nil, "", err
		}
		reportUnordered(ctx, page.ReadAt)
		selected := page.Entries[:0]
		for _, entry := range page.Entries {
			if !query.OmitZero || entry.Amount.GetLow()|entry.Amount.GetHigh() != 0 {
				selected = append(selected, entry)
			}
		}
		entries, err := decodeAll(ctx, selected, c.decodeEntry)
		return entries, page.NextPageToken, err
	})
}

func (c *Client) decodeEntry(ctx context.Context, entry *pb.Entry) (Entry, error) {
	ledger, err := c.ledgerByNumber(ctx, entry.Ledger, false)
	return Entry{
		TransferID:     decodeID(entry.TransferId),
		Kind:           Kind(entry.Kind),
		Side:           Side(trimEnum(entry.Side, "ENTRY_SIDE_")),
		Amount:         ledger.decodeAmount(entry.Amount),
		RunningBalance: ledger.decodeBalance(entry.RunningBalance),
		CounterAccount: decodeID(entry.CounterAccount),
		Ledger:         ledger.Code,
		Original:       decodeID(entry.Followed),
		BookedAt:       decodeTime(entry.Timestamp),
		EffectiveAt:    decodeTime(entry.EffectiveAt),
		Code:           uint16(entry.Code),
		Reference:      entry.ReferenceText,
		ReferenceID:    decodeReferenceID(entry.Reference, entry.ReferenceText),
		Description:    entry.Description,
		Metadata:       NewMetadata(entry.Metadata),
	}, err
}

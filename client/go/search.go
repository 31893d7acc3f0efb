package postingengine

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

// TransferQuery selects transfers. It needs an account, a reference, metadata, annotations, codes, flags, a caller or a
// time range, and a transfer must pass every filter. A commit, release or reversal without a reference matches that of
// its original.
type TransferQuery struct {
	// Account selects the transfers with this account on either side.
	Account     ID
	Reference   string
	ReferenceID ID
	// Metadata selects the results whose metadata contains all of these pairs.
	Metadata Metadata
	Ledger   string
	Kinds    []Kind
	Codes    []uint16
	// From is the earliest booking time, inclusive, and To the latest, exclusive. A zero time means no bound.
	From, To time.Time
	// AmountMin and AmountMax are inclusive bounds of the amount moved. They require Ledger.
	AmountMin, AmountMax Amount
	// WithRefusals includes refused transfers.
	WithRefusals bool
	// OnlyRefusals selects only refused transfers, such as the declined payments of Account.
	OnlyRefusals bool
	// OpenReservations selects only the open reservations of Account.
	OpenReservations bool
	NewestFirst      bool
	// PageSize is the number of transfers per request. The default is 1000.
	PageSize int32
	// Cursor resumes after the page whose NextCursor it is. Repeat the other fields.
	Cursor string
	// Annotations selects the transfers whose current annotations contain all of these pairs.
	Annotations Metadata
	// Flags selects the transfers that have at least one of these flags, such as Force | LimitExempt.
	Flags TransferFlags
	// Caller selects the transfers that this caller sent, such as "client/shop", or may have sent if their Caller is empty.
	Caller string
	// Owners selects the transfers with an account of one of these owners. A caller whose role covers only some owners gets
	// those by default, unless it sets Account.
	Owners []string
}

// AccountStatus is a status by which FindAccounts selects. An account can have several statuses at once.
type AccountStatus int32

// The statuses of an account. An active account is not frozen, closed or blocked.
const (
	StatusActive         = AccountStatus(pb.AccountStatus_ACCOUNT_STATUS_ACTIVE)
	StatusFrozen         = AccountStatus(pb.AccountStatus_ACCOUNT_STATUS_FROZEN)
	StatusClosed         = AccountStatus(pb.AccountStatus_ACCOUNT_STATUS_CLOSED)
	StatusDebitsBlocked  = AccountStatus(pb.AccountStatus_ACCOUNT_STATUS_DEBITS_BLOCKED)
	StatusCreditsBlocked = AccountStatus(pb.AccountStatus_ACCOUNT_STATUS_CREDITS_BLOCKED)
)

// AccountQuery selects accounts. An account must pass every filter that is set.
type AccountQuery struct {
	Ledger string
	// Name selects by name, ignoring case and accents. "zo*" matches a prefix, and "*lee" any word of a name.
	Name        string
	Reference   string
	ReferenceID ID
	// Metadata selects the results whose metadata contains all of these pairs.
	Metadata Metadata
	Codes    []uint16
	// PageSize is the number of accounts per request. The default is 1000.
	PageSize int32
	// Statuses selects the accounts that have at least one of these statuses.
	Statuses []AccountStatus
	// Overdrawn selects the accounts whose balance is past zero on the side that their balance rule limits.
	Overdrawn bool
	// BalanceMin and BalanceMax are inclusive bounds of the balance, and may be negative. They require Ledger.
	BalanceMin, BalanceMax Amount
	// Cursor resumes after the page whose NextCursor it is. Repeat the other fields.
	Cursor string
	// Owners selects the accounts that have one of these owners.
	Owners []string
}

// FindTransfers searches for transfers, and returns them in booking order.
func (c *Client) FindTransfers(ctx context.Context, query TransferQuery) *Iterator[*StoredTransfer] {
	ledger, err := c.ledgerFilter(ctx, query.Ledger)
	e := encoder{err}
	if query.Ledger == "" && (query.AmountMin != nil || query.AmountMax != nil) {
		e.fail(invalid("ledger", "a search by amount requires the ledger, which gives the decimal places"))
	}
	request := &pb.ListTransfersRequest{
		Account:       query.Account.encodeOptional(),
		ReferenceText: e.text("reference_text", query.Reference),
		Reference:     query.ReferenceID.encodeOptional(),
		Metadata:      e.metadata(query.Metadata),
		Ledger:        ledger.Number,
		Codes:         encodeCodes(query.Codes),
		FromTime:      e.time("from_time", query.From),
		ToTime:        e.time("to_time", query.To),
		AmountMin:     e.amount("amount_min", query.AmountMin, ledger),
		AmountMax:     e.amount("amount_max", query.AmountMax, ledger),
		WithRefusals:  query.WithRefusals,
		OnlyRefusals:  query.OnlyRefusals,
		OpenHolds:     query.OpenReservations,
		NewestFirst:   query.NewestFirst,
		PageSize:      query.PageSize,
		Consistency:   c.consistency.encode(),
		Annotations:   e.metadata(query.Annotations),
		Flags:         encodeFlags[pb.TransferFlag](uint16(query.Flags)),
		Caller:        e.text("caller", query.Caller),
		Owners:        e.owners(query.Owners),
	}
	for _, kind := range query.Kinds {
		request.Kinds = append(request.Kinds, pb.TransferKind(kind))
	}
	return newIterator(ctx, c, query.Cursor, e.err, func(ctx context.Context, token string) ([]*StoredTransfer, string, error) {
		request.PageToken = token
		var page *pb.ListTransfersResponse
		err := c.read(ctx, func(ctx context.Context, service services) (err error) {
			page, err = service.ListTransfers(ctx, request)
			return err
		})
		if err != nil {
			return nil, "", err
		}
		reportUnordered(ctx, page.ReadAt...)
		transfers, err := decodeAll(ctx, page.Transfers, c.decodeStoredTransfer)
		return transfers, page.NextPageToken, err
	})
}

// FindAccounts searches for accounts, and returns them with their balances.
func (c *Client) FindAccounts(ctx context.Context, query AccountQuery) *Iterator[*AccountState] {
	ledger, err := c.ledgerFilter(ctx, query.Ledger)
	e := encoder{err}
	hasBounds := query.BalanceMin != nil || query.BalanceMax != nil
	if query.Ledger == "" && hasBounds {
		e.fail(invalid("ledger", "a search by balance requires the ledger, which gives the decimal places"))
	}
	request := &pb.ListAccountsRequest{
		Ledger:        ledger.Number,
		Name:          e.text("name", query.Name),
		ReferenceText: e.text("reference_text", query.Reference),
		Reference:     query.ReferenceID.encodeOptional(),
		Metadata:      e.metadata(query.Metadata),
		Codes:         encodeCodes(query.Codes),
		PageSize:      query.PageSize,
		Consistency:   c.consistency.encode(),
		Overdrawn:     query.Overdrawn,
		BalanceMin:    e.balance("balance_min", query.BalanceMin, ledger),
		BalanceMax:    e.balance("balance_max", query.BalanceMax, ledger),
		Owners:        e.owners(query.Owners),
	}
	for _, status := range query.Statuses {
		request.Statuses = append(request.Statuses, pb.AccountStatus(status))
	}
	filtersByState := hasBounds || query.Overdrawn || len(query.Statuses) > 0
	return newIterator(ctx, c, query.Cursor, e.err, func(ctx context.Context, token string) ([]*AccountState, string, error) {
		request.PageToken = token
		var page *pb.ListAccountsResponse
		err := c.read(ctx, func(ctx context.Context, service services) (err error) {
			if page, err = service.ListAccounts(ctx, request); err != nil {
				return err
			}
			if filtersByState && !page.IsFilteredByState {
				message := "a node cannot filter a split account by status or balance: connect to a router"
				return &fault{code: codes.Unimplemented, message: message, reason: "OPTION_IGNORED", item: -1}
			}
			for _, lookup := range page.Accounts {
				if lookup.GetState() == nil {
					return faultFromStatus(lookup.GetFault())
				}
			}
			return nil
		})
		if err != nil {
			return nil, "", err
		}
		accounts, err := decodeAll(ctx, page.Accounts, c.decodeAccount)
		return accounts, page.NextPageToken, err
	})
}

// ledgerFilter resolves an optional ledger. The number 0 selects all ledgers.
func (c *Client) ledgerFilter(ctx context.Context, code string) (Ledger, error) {
	if code == "" {
		return Ledger{}, nil
	}
	return c.ledgerByCode(ctx, code)
}

package postingengine

import (
	"context"
	"time"

	pb "postingengine/v1"
)

// AccountHistoryQuery selects the history of an account. Only Account is required.
type AccountHistoryQuery struct {
	Account     ID
	NewestFirst bool
	// PageSize is the number of revisions per request. The default and the maximum are 1000.
	PageSize int32
	// Cursor resumes after the page whose NextCursor it is. Repeat the other fields.
	Cursor string
}

// AccountRevision is one entry of an account's history: its creation, or an update that took effect.
type AccountRevision struct {
	// Version is the account's version after the request. The creation has version 1.
	Version   uint32
	ChangedAt time.Time
	// Caller is the caller's name, or a network address if the cluster is not secure. It is empty if unknown.
	Caller string
	// Created is the account as it was created, or nil for an update.
	Created *Account
	// Update is the update as it was sent, or nil for the creation. It is the gRPC message, in minor units, because other
	// clients can change settings that AccountChange does not have.
	Update *pb.AccountUpdate
	// Controls holds the blocks and other controls that an update set.
	Controls ControlChanges
	// ChangedFields names the fields that an update changed as the gRPC API does, such as "debit_block".
	ChangedFields []string
}

// AccountHistory reads who changed an account and when, oldest first by default. For the account's declined payments,
// call FindTransfers with OnlyRefusals.
func (c *Client) AccountHistory(ctx context.Context, query AccountHistoryQuery) *Iterator[AccountRevision] {
	var e encoder
	request := &pb.ListAccountChangesRequest{
		Account: e.requiredID("account", query.Account), NewestFirst: query.NewestFirst, PageSize: query.PageSize,
		Consistency: c.consistency.encode(),
	}
	return newIterator(ctx, c, query.Cursor, e.err, func(ctx context.Context, token string) ([]AccountRevision, string, error) {
		request.PageToken = token
		var page *pb.ListAccountChangesResponse
		err := c.read(ctx, func(ctx context.Context, service services) (err error) {
			page, err = service.ListAccountChanges(ctx, request)
			return err
		})
		if err != nil {
			return nil, "", err
		}
		reportUnordered(ctx, page.ReadAt)
		revisions, err := decodeAll(ctx, page.Changes, c.decodeRevision)
		return revisions, page.NextPageToken, err
	})
}

func (c *Client) decodeRevision(ctx context.Context, change *pb.AccountChange) (AccountRevision, error) {
	revision := AccountRevision{
		Version:       change.Version,
		ChangedAt:     decodeTime(change.Timestamp),
		Caller:        change.AskedBy,
		Update:        change.GetUpdate(),
		ChangedFields: change.ChangedFields,
	}
	if update := revision.Update; update != nil {
		ledger, err := c.ledgerByNumber(ctx, update.Ledger, false)
		revision.Controls = ledger.decodeControls(&pb.ControlChanges{
			DebitBlock:        update.DebitBlock,
			CreditBlock:       update.CreditBlock,
			BalanceMax:        update.BalanceMax,
			AddedBalanceLimit: update.AddBalanceLimit,
			Redacted:          update.Redact,
		})
		return revision, err
	}
	ledger, err := c.ledgerByNumber(ctx, change.GetCreated().GetLedger(), false)
	created := ledger.decodeSettings(change.GetCreated())
	revision.Created = &created
	return revision, err
}

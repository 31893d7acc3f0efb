package postingengine

import (
	"context"
	"math"
	"time"

	pb "postingengine/v1"
)

// ReservationState says whether a reservation is open, or how it ended.
type ReservationState string

// The states of a reservation.
const (
	Open      ReservationState = "OPEN"
	Committed ReservationState = "COMMITTED"
	Released  ReservationState = "RELEASED"
	Expired   ReservationState = "EXPIRED"
)

// StoredTransfer is a transfer as it was requested, with its outcome and its current state.
type StoredTransfer struct {
	Transfer
	Outcome Outcome
	// TookEffect is false if the transfer was refused.
	TookEffect bool
	BookedAt   time.Time
	// Moved is the amount that was moved or reserved. It differs from Amount for All and for a balancing transfer.
	Moved Money
	// Reversed is the amount reversed so far, or nil if the engine did not report it.
	Reversed *Money
	// State is empty unless the transfer is a successful reservation.
	State ReservationState
	// Remaining is the amount that a reservation still holds.
	Remaining Money
	// Committed is the amount of a reservation that was committed so far, or nil if the engine did not report it.
	Committed *Money
	// AdjustedAmount is a reservation's total after its latest adjustment, or nil if it was never adjusted.
	AdjustedAmount *Money
	// AdjustedDeadline is the expiry time that an adjustment has set in place of ExpiresAfter, or the zero time.
	AdjustedDeadline time.Time
	// Duplicates lists other transfers that took effect under the same id, which is a bug in the caller.
	Duplicates []*StoredTransfer
	// Annotations holds the current pairs that Annotate has set.
	Annotations Metadata
	// AnnotationsVersion counts the changes that Annotate has applied, including a redaction.
	AnnotationsVersion uint32
	// Redacted reports that the description, metadata and annotations were removed.
	Redacted bool
	// Caller is the name of the sender, if it is known. Only a search by Flags or Caller sets it.
	Caller string
}

// GetTransfer reads a transfer, whether it took effect or was refused. It returns ErrNotFound for an unused id.
//
// ErrNotFound does not settle an unknown outcome, because the request may still be on its way. Post it again instead.
func (c *Client) GetTransfer(ctx context.Context, id ID) (*StoredTransfer, error) {
	transfers, err := c.GetTransfers(ctx, []ID{id})
	if err != nil {
		return nil, err
	}
	if transfers[0] == nil {
		return nil, notFound("transfer", id)
	}
	return transfers[0], nil
}

// GetTransfers reads transfers in the order of ids. The entry of an unused id is nil.
func (c *Client) GetTransfers(ctx context.Context, ids []ID) ([]*StoredTransfer, error) {
	return c.GetTransfersNear(ctx, ID{}, ids)
}

// GetTransfersNear is like GetTransfers, but usually needs only one group if the transfers involve the account. It then
// reports no duplicates. Transfers of other accounts are still found.
func (c *Client) GetTransfersNear(ctx context.Context, account ID, ids []ID) ([]*StoredTransfer, error) {
	request := &pb.GetTransfersRequest{Ids: encodeIDs(ids), Account: account.encodeOptional(), Consistency: c.consistency.encode()}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	var response *pb.GetTransfersResponse
	err := c.read(ctx, func(ctx context.Context, service services) (err error) {
		if response, err = service.GetTransfers(ctx, request); err != nil {
			return err
		}
		return checkLookups(response.Transfers, len(ids))
	})
	if err != nil {
		return nil, err
	}
	return decodeAll(ctx, response.Transfers, c.decodeTransferLookup)
}

// GetChain reads all legs of a chain in order, given the id of any leg. An unlinked transfer is returned alone. It
// returns ErrNotFound for an unused id.
func (c *Client) GetChain(ctx context.Context, id ID) ([]*StoredTransfer, error) {
	return c.getChain(ctx, id, false)
}

func (c *Client) getChain(ctx context.Context, id ID, hiddenAsMissing bool) ([]*StoredTransfer, error) {
	var e encoder
	request := &pb.GetChainRequest{Id: e.requiredID("id", id), Consistency: c.consistency.encode(), HiddenAsMissing: hiddenAsMissing}
	if e.err != nil {
		return nil, e.err
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	var response *pb.GetChainResponse
	err := c.read(ctx, func(ctx context.Context, service services) (err error) {
		response, err = service.GetChain(ctx, request)
		return err
	})
	if err != nil {
		return nil, err
	}
	return decodeAll(ctx, response.Legs, c.decodeStoredTransfer)
}

func (c *Client) decodeTransferLookup(ctx context.Context, lookup *pb.TransferAnswer) (*StoredTransfer, error) {
	if lookup.GetStored() == nil {
		return nil, nil
	}
	stored, err := c.decodeStoredTransfer(ctx, lookup.GetStored())
	if err == nil && len(lookup.Duplicates) > 0 {
		stored.Duplicates, err = decodeAll(ctx, lookup.Duplicates, c.decodeStoredTransfer)
	}
	return stored, err
}

func (c *Client) decodeStoredTransfer(ctx context.Context, stored *pb.StoredTransfer) (*StoredTransfer, error) {
	ledger, err := c.ledgerByNumber(ctx, stored.GetTransfer().GetLedger(), !tookEffect(stored.Outcome))
	decodeOptional := func(amount *pb.Uint128) *Money {
		if amount == nil {
			return nil
		}
		money := ledger.decodeAmount(amount)
		return &money
	}
	return &StoredTransfer{
		Transfer:           decodeTransfer(stored.GetTransfer(), ledger),
		Outcome:            decodeOutcome(stored.Outcome),
		TookEffect:         tookEffect(stored.Outcome),
		BookedAt:           decodeTime(stored.Timestamp),
		Moved:              ledger.decodeAmount(stored.Moved),
		Reversed:           decodeOptional(stored.Reversed),
		State:              ReservationState(trimEnum(stored.ReservationState, "RESERVATION_STATE_")),
		Remaining:          ledger.decodeAmount(stored.Remaining),
		Committed:          decodeOptional(stored.Committed),
		AdjustedAmount:     decodeOptional(stored.AdjustedAmount),
		AdjustedDeadline:   decodeTime(stored.AdjustedDeadline),
		Annotations:        NewMetadata(stored.Annotations),
		AnnotationsVersion: stored.AnnotationsVersion,
		Redacted:           stored.Redacted,
		Caller:             stored.AskedBy,
	}, err
}

func decodeTransfer(encoded *pb.Transfer, ledger Ledger) Transfer {
	transfer := Transfer{
		ID:           decodeID(encoded.GetId()),
		Debit:        decodeID(encoded.GetDebitAccount()),
		Credit:       decodeID(encoded.GetCreditAccount()),
		Amount:       ledger.decodeAmount(encoded.GetAmount()),
		Ledger:       ledger.Code,
		Kind:         Kind(encoded.GetKind()),
		Original:     decodeID(encoded.GetFollowed()),
		Flags:        TransferFlags(decodeFlags(encoded.GetFlags())),
		ExpiresAfter: time.Duration(encoded.GetTimeoutS()) * time.Second,
		EffectiveAt:  decodeTime(encoded.GetEffectiveAt()),
		Code:         uint16(encoded.GetCode()),
		Reference:    encoded.GetReferenceText(),
		ReferenceID:  decodeReferenceID(encoded.GetReference(), encoded.GetReferenceText()),
		Description:  encoded.GetDescription(),
		Metadata:     NewMetadata(encoded.GetMetadata()),
	}
	if total := encoded.GetExpectedTotal(); total != nil {
		transfer.ExpectedTotal = ledger.decodeAmount(total)
	}
	isMaximum := encoded.GetAmount().GetHigh()&encoded.GetAmount().GetLow() == math.MaxUint64
	if transfer.Kind == KindRelease {
		transfer.Amount = nil
	} else if isMaximum && (transfer.Kind == KindCommit || transfer.Kind == KindReverse) {
		transfer.Amount = All
	}
	return transfer
}

package postingengine

import (
	"context"
	"errors"
	"strconv"
	"time"

	"google.golang.org/grpc"

	pb "postingengine/v1"
)

// Kind is the operation that a transfer performs, or the type of an event.
type Kind uint8

// The kinds of transfers.
const (
	KindPost    = Kind(pb.TransferKind_TRANSFER_KIND_POST)
	KindReserve = Kind(pb.TransferKind_TRANSFER_KIND_RESERVE)
	KindCommit  = Kind(pb.TransferKind_TRANSFER_KIND_COMMIT)
	KindRelease = Kind(pb.TransferKind_TRANSFER_KIND_RELEASE)
	KindReverse = Kind(pb.TransferKind_TRANSFER_KIND_REVERSE)
	KindAdjust  = Kind(pb.TransferKind_TRANSFER_KIND_ADJUST)
)

// String returns the name that the manual uses, such as "POST".
func (kind Kind) String() string { return trimEnum(pb.EventKind(kind), "EVENT_KIND_") }

// TransferFlags is a set of options of a transfer.
type TransferFlags uint16

const (
	// Linked chains a transfer to the next transfer of its batch. PostChain sets it.
	Linked = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_LINKED)
	// BalancingDebit moves as much as is available on the debit account, up to the amount.
	BalancingDebit = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_BALANCING_DEBIT)
	// BalancingCredit is like BalancingDebit, but for the credit account. It fills an account up to its maximum balance,
	// if it has one.
	BalancingCredit = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_BALANCING_CREDIT)
	// Force skips balance limits, maximum balances, velocity limits and blocks. If roles are enforced, it requires the
	// role "force". A forced commit must state its amount, which may exceed the reservation, and passes after an expiry
	// or a freeze.
	Force = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_FORCE)
	// KeepRest makes a commit keep the remaining amount reserved.
	KeepRest = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_KEEP_REST)
	// Late books the transfer in the open business day even if its value date lies in a closed day.
	Late = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_LATE)
	// LimitExempt keeps velocity limits from checking or counting a fee. It requires the same role as Force.
	LimitExempt = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_LIMIT_EXEMPT)
	// Remainder pays the part of the amount that the preceding balancing legs left unpaid. PostFrom sets it.
	Remainder = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_REMAINDER)
	// UpToAvailable makes a reversal outside a chain move as much as both accounts allow, up to the amount.
	UpToAvailable = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_UP_TO_AVAILABLE)
	// OrPrevent makes a release outside a chain refuse a reservation that has not arrived yet. The release then has the
	// outcome ReservationPrevented.
	OrPrevent = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_OR_PREVENT)
	// ExpectsTotal marks a stored transfer that has an ExpectedTotal. You need not set it.
	ExpectsTotal = TransferFlags(pb.TransferFlag_TRANSFER_FLAG_EXPECTS_TOTAL)
)

// decodePackedFlags converts the flags byte of a packed record, in which two bits depend on the kind.
func decodePackedFlags(kind Kind, bits byte) TransferFlags {
	flags := TransferFlags(bits)
	if kind == KindReverse && flags&BalancingCredit != 0 {
		return flags&^BalancingCredit | UpToAvailable
	}
	if kind == KindRelease && flags&KeepRest != 0 {
		return flags&^KeepRest | OrPrevent
	}
	return flags
}

// Transfer is an instruction to move an amount from a debit account to a credit account.
//
// ID, Debit, Credit, Amount and Ledger are required. A retry must repeat every field.
type Transfer struct {
	// ID is the idempotency key. The client never generates it, because a caller's retry would then pay twice.
	ID ID
	// Debit is the account that pays, and Credit the account that receives.
	Debit, Credit ID
	// Amount is nil for a release. In a response it is a Money, All or nil.
	Amount Amount
	// Ledger is the code of both accounts' ledger, such as "EUR".
	Ledger string
	// Kind is the operation. The default is KindPost.
	Kind Kind
	// Original is the reservation to commit, release or adjust, or the transfer to reverse.
	Original ID
	Flags    TransferFlags
	// ExpectedTotal is the reservation's current total for an adjustment, or the total reversed so far for a reversal. If
	// the ledger has another total, the outcome is TotalDiffers. The default is no check.
	ExpectedTotal Amount
	// ExpiresAfter is the time, in whole seconds, after which a reservation is released. The default is never.
	ExpiresAfter time.Duration
	// EffectiveAt is the value date. The default is the booking time.
	EffectiveAt time.Time
	// Code is your category or reason for the transfer.
	Code uint16
	// Reference is a searchable business key of up to 64 bytes, such as an invoice number.
	Reference string
	// ReferenceID is a business key in the form of an id. Set at most one of Reference and ReferenceID.
	ReferenceID ID
	// Description is one line of up to 256 bytes for people to read.
	Description string
	// Metadata holds your own searchable pairs of strings.
	Metadata Metadata
	// WithBalances requests both accounts' balances in the Result, which needs the role "read". It applies to all
	// transfers of the call, which may then have at most 1000. It may differ in a retry.
	WithBalances bool

	// backwardRefund is set in the first reversal of RefundBackwards, unless the caller has ruled out a conflict.
	backwardRefund *backwardRefund
}

// NewCommit builds a commit of this reservation, for Post, PostBatch or PostChain. id is the commit's own id.
func (t Transfer) NewCommit(id ID, amount Amount) Transfer {
	return t.dependent(KindCommit, id, amount)
}

// NewRelease builds a release of this reservation, for Post, PostBatch or PostChain. id is the release's own id.
func (t Transfer) NewRelease(id ID) Transfer { return t.dependent(KindRelease, id, nil) }

// NewReversal builds a reversal of this transfer, for Post, PostBatch or PostChain. id is the reversal's own id.
func (t Transfer) NewReversal(id ID, amount Amount) Transfer {
	return t.dependent(KindReverse, id, amount)
}

// NewAdjustment builds an adjustment of this reservation, for Post or PostBatch. The arguments are those of Adjust.
func (t Transfer) NewAdjustment(id ID, newAmount Amount, expiresAfter time.Duration) Transfer {
	adjustment := t.dependent(KindAdjust, id, newAmount)
	adjustment.ExpiresAfter = expiresAfter
	return adjustment
}

func (t Transfer) dependent(kind Kind, id ID, amount Amount) Transfer {
	return Transfer{ID: id, Debit: t.Debit, Credit: t.Credit, Amount: amount, Ledger: t.Ledger, Kind: kind, Original: t.ID}
}

// Post posts one transfer of any kind. The error is nil only if the transfer took effect, now or earlier.
func (c *Client) Post(ctx context.Context, transfer Transfer) (Result, error) {
	results, err := c.PostBatch(ctx, []Transfer{transfer})
	return singleResult(transfer.ID, results, err)
}

// Reserve reserves the transfer's amount until it is committed or released, or until ExpiresAfter has passed.
func (c *Client) Reserve(ctx context.Context, reservation Transfer) (Result, error) {
	reservation.Kind = KindReserve
	return c.Post(ctx, reservation)
}

// Commit posts All or a part of a reservation, and releases the remaining amount. id is the commit's own id.
//
// Only the ID, Debit, Credit and Ledger of the reservation are used.
func (c *Client) Commit(ctx context.Context, id ID, reservation Transfer, amount Amount) (Result, error) {
	return c.Post(ctx, reservation.NewCommit(id, amount))
}

// Release makes the remaining amount of a reservation available again. id is the release's own id.
func (c *Client) Release(ctx context.Context, id ID, reservation Transfer) (Result, error) {
	return c.Post(ctx, reservation.NewRelease(id))
}

// Adjust sets the total of an open reservation, including any committed part. id is the adjustment's own id.
//
// An increase is checked like a new reservation, and a refusal leaves the reservation as it was. expiresAfter sets a
// new expiry, counted from now, and 0 keeps the current one.
func (c *Client) Adjust(
	ctx context.Context, id ID, reservation Transfer, newAmount Amount, expiresAfter time.Duration,
) (Result, error) {
	return c.Post(ctx, reservation.NewAdjustment(id, newAmount, expiresAfter))
}

// Reverse moves All or a part of a posted transfer or commit back. id is the reversal's own id.
//
// It looks up the original's accounts, and returns ErrNotFound if the original does not exist. It rejects the id of a
// payment with several sources or parts, which is also the id of its first leg. Use RefundInProportion for all legs, or
// post the first leg's NewReversal.
func (c *Client) Reverse(ctx context.Context, id, original ID, amount Amount) (Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	c = c.WithConsistency(Linearizable)
	stored, err := c.GetTransfer(ctx, original)
	if err == nil && len(stored.Duplicates) > 0 {
		err = invalid("followed", "several transfers have the id %v: select one, and post its NewReversal", original)
	}
	if err == nil && stored.Flags&Linked != 0 {
		err = c.requireSingleLeg(ctx, original)
	}
	if err != nil {
		return singleResult(id, nil, err)
	}
	return c.Post(ctx, stored.NewReversal(id, amount))
}

// shareLabelsMax bounds the search for a label of `posting-engine pay`, which also counts recipients that get nothing.
const shareLabelsMax = 256

// requireSingleLeg rejects the id of a payment whose next leg has an id that marks a further source or part.
func (c *Client) requireSingleLeg(ctx context.Context, payment ID) error {
	legs, err := c.GetChain(ctx, payment)
	for index := 1; index < len(legs); index++ {
		if legs[index-1].ID != payment {
			continue
		}
		labels := []string{"source:1", "1", legs[index].Credit.String()}
		for recipient := 0; recipient < shareLabelsMax; recipient++ {
			labels = append(labels, "share:"+strconv.Itoa(recipient))
		}
		keyedID, _ := IDFor(payment, "1")
		for _, label := range labels {
			if id, _ := LegID(payment, label); id == legs[index].ID || keyedID == legs[index].ID {
				return invalid("followed", "%v has several sources or parts: refund them all with RefundInProportion, "+
					"or post the NewReversal of one leg", payment)
			}
		}
	}
	return err
}

// PostBatch posts transfers independently of each other, and returns one result per transfer, in order.
//
// A nil error does not mean that every transfer took effect, so check the Err of each result. The error is set instead
// of the results if a transfer cannot be encoded or no router responds.
func (c *Client) PostBatch(ctx context.Context, transfers []Transfer) ([]Result, error) {
	return c.postBatch(ctx, transfers, false)
}

// PostBatchInOrder is like PostBatch, but every account sees its transfers in the order of the batch, at any size. It is
// slower on several groups, because transfers with a common account take turns.
func (c *Client) PostBatchInOrder(ctx context.Context, transfers []Transfer) ([]Result, error) {
	return c.postBatch(ctx, transfers, true)
}

func (c *Client) postBatch(ctx context.Context, transfers []Transfer, strictOrder bool) ([]Result, error) {
	if err := checkBatchSize(len(transfers), "transfers"); err != nil {
		return nil, err
	}
	if last := len(transfers) - 1; transfers[last].Flags&Linked != 0 {
		return nil, withItem(invalid("flags", "the last transfer must not be Linked: pass all legs to PostChain"), last)
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	items := make([]*writeItem[*pb.Transfer], len(transfers))
	chain, withBalances := 0, false
	for index, transfer := range transfers {
		request, ledger, err := c.encodeTransfer(ctx, transfer)
		if err != nil {
			return nil, withItem(err, index)
		}
		items[index] = &writeItem[*pb.Transfer]{id: transfer.ID, request: request, chain: chain, ledger: ledger}
		withBalances = withBalances || transfer.WithBalances
		if transfer.Flags&Linked == 0 {
			chain = index + 1
		}
	}
	return write(ctx, c, items, newTransferSender(withBalances, strictOrder))
}

// PostChain posts transfers atomically: either all legs take effect or none does.
//
// If the chain is refused, the error describes the leg that caused the refusal, and the results are returned too.
func (c *Client) PostChain(ctx context.Context, legs ...Transfer) ([]Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	results, err := c.postChain(ctx, legs)
	if !hasConflict(results) || !isUnchangedBackwardRefund(legs) {
		return results, err
	}
	earlierAttempt, readErr := c.WithConsistency(Linearizable).getChain(ctx, legs[0].ID, true)
	if readErr != nil && !errors.Is(readErr, ErrNotFound) {
		return nil, readErr
	}
	if reversals := legs[0].backwardRefund.repeat(earlierAttempt); reversals != nil {
		return c.postChain(ctx, reversals)
	}
	return results, err
}

func hasConflict(results []Result) bool {
	for _, result := range results {
		if errors.Is(result.Err, ErrConflict) {
			return true
		}
	}
	return false
}

func (c *Client) postChain(ctx context.Context, legs []Transfer) ([]Result, error) {
	linked := append([]Transfer(nil), legs...)
	for index := 0; index < len(linked)-1; index++ {
		linked[index].Flags |= Linked
	}
	results, err := c.PostBatch(ctx, linked)
	for _, result := range results {
		if severity(result.Err) > severity(err) {
			err = result.Err
		}
	}
	var details *Error
	if errors.As(err, &details) && details.Kind == ErrOutcomeUnknown {
		whole := *details
		whole.IDs = nil
		for _, leg := range legs {
			whole.IDs = append(whole.IDs, leg.ID)
		}
		err = &whole
	}
	return results, err
}

// severity ranks the errors of a chain's legs, so that the chain reports the cause and not a consequence.
func severity(err error) int {
	var details *Error
	switch {
	case !errors.As(err, &details):
		return 0
	case details.Outcome == ChainFailed:
		return 1
	case details.Kind == ErrOutcomeUnknown:
		return 4
	case details.Field != "":
		return 3
	}
	return 2
}

func newTransferSender(withBalances, strictOrder bool) sendFunc[*pb.Transfer, *pb.TransferResult] {
	return func(
		ctx context.Context, service services, transfers []*pb.Transfer, attempt uint32, option grpc.CallOption,
	) ([]*pb.TransferResult, error) {
		request := &pb.PostTransfersRequest{Transfers: transfers, Attempt: attempt, WithBalances: withBalances, StrictOrder: strictOrder}
		response, err := service.PostTransfers(ctx, request, option)
		return response.GetResults(), err
	}
}

func (c *Client) encodeTransfer(ctx context.Context, transfer Transfer) (*pb.Transfer, Ledger, error) {
	if transfer.Kind == 0 {
		transfer.Kind = KindPost
	}
	if transfer.ExpectedTotal != nil {
		transfer.Flags |= ExpectsTotal
	}
	var e encoder
	request := &pb.Transfer{
		Id:            e.requiredID("id", transfer.ID),
		DebitAccount:  e.requiredID("debit_account", transfer.Debit),
		CreditAccount: e.requiredID("credit_account", transfer.Credit),
		Kind:          pb.TransferKind(transfer.Kind),
		Followed:      transfer.Original.encodeOptional(),
		Flags:         encodeFlags[pb.TransferFlag](uint16(transfer.Flags)),
		TimeoutS:      e.seconds("timeout_s", transfer.ExpiresAfter),
		EffectiveAt:   e.time("effective_at", transfer.EffectiveAt),
		Code:          uint32(transfer.Code),
		ReferenceText: e.text("reference_text", transfer.Reference),
		Reference:     transfer.ReferenceID.encodeOptional(),
		Description:   e.text("description", transfer.Description),
		Metadata:      e.metadata(transfer.Metadata),
	}
	if transfer.Amount == nil && transfer.Kind != KindRelease {
		e.fail(invalid("amount", "amount is required; to commit or reverse the entire remaining amount, pass All"))
	}
	if transfer.Amount == All && transfer.Kind != KindCommit && transfer.Kind != KindReverse {
		e.fail(invalid("amount", "only a commit or a reversal takes the amount All; got a %v", transfer.Kind))
	}
	if e.err != nil {
		return nil, Ledger{}, e.err
	}
	ledger, err := c.ledgerByCode(ctx, transfer.Ledger)
	if err != nil {
		return nil, ledger, err
	}
	request.Ledger = ledger.Number
	if request.ExpectedTotal, err = ledger.encodeAmount("expected_total", transfer.ExpectedTotal); err != nil {
		return nil, ledger, err
	}
	request.Amount, err = ledger.encodeAmount("amount", transfer.Amount)
	return request, ledger, err
}

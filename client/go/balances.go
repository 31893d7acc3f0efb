package postingengine

import (
	"context"
	"time"

	pb "postingengine/v1"
)

// Balance holds an account's amounts at the time of a read.
type Balance struct {
	// Posted is credits minus debits. Available can be spent, after reservations and including the overdraft limit.
	Posted, Available               Money
	DebitsReserved, CreditsReserved Money
	// DebitAllowance and CreditAllowance are nil if that side has no velocity limits.
	DebitAllowance, CreditAllowance *Allowance
	// MissingGroups lists the groups whose buckets a Partial read has left out.
	MissingGroups []uint32
}

// GetBalance reads an account's amounts, which costs less than GetAccount. It returns ErrNotFound for an unknown account.
func (c *Client) GetBalance(ctx context.Context, account ID) (*Balance, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	lookups, err := c.lookUpAccounts(ctx, []ID{account}, true)
	if err != nil {
		return nil, err
	}
	state := lookups[0].GetState()
	if state == nil {
		return nil, notFound("account", account)
	}
	reportUnordered(ctx, lookups[0].ReadAt)
	ledger, err := c.ledgerByNumber(ctx, state.Account.GetLedger(), false)
	if err != nil {
		return nil, err
	}
	return &Balance{
		Posted:          ledger.decodeBalance(state.Balances.GetBalance()),
		Available:       ledger.decodeBalance(state.Balances.GetAvailable()),
		DebitsReserved:  ledger.decodeAmount(state.Balances.GetDebitsReserved()),
		CreditsReserved: ledger.decodeAmount(state.Balances.GetCreditsReserved()),
		DebitAllowance:  ledger.decodeAllowance(state.Balances.GetDebitAllowance()),
		CreditAllowance: ledger.decodeAllowance(state.Balances.GetCreditAllowance()),
		MissingGroups:   lookups[0].Missing,
	}, nil
}

// BalanceQuery selects a past balance.
type BalanceQuery struct {
	Account ID
	// At is the time of the balance, inclusive. It is required.
	At time.Time
	// ByValueDate compares At with value dates instead of booking times.
	ByValueDate bool
}

// GetBalanceAt reads an account's posted balance at a past time. It returns ErrNotFound for an unknown account.
func (c *Client) GetBalanceAt(ctx context.Context, query BalanceQuery) (Money, error) {
	var e encoder
	request := &pb.GetBalanceAtRequest{
		Account: e.requiredID("account", query.Account), Time: e.time("time", query.At), Consistency: c.consistency.encode(),
	}
	if query.ByValueDate {
		request.Basis = pb.Basis_BASIS_VALUE
	}
	if query.At.IsZero() {
		e.fail(invalid("time", "At is required; for the current balance, call GetBalance"))
	}
	if e.err != nil {
		return Money{}, e.err
	}
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	var response *pb.GetBalanceAtResponse
	err := c.read(ctx, func(ctx context.Context, service services) (err error) {
		response, err = service.GetBalanceAt(ctx, request)
		return err
	})
	if err != nil {
		return Money{}, err
	}
	reportUnordered(ctx, response.ReadAt)
	ledger, err := c.ledgerByNumber(ctx, response.Ledger, false)
	return ledger.decodeBalance(response.Balance.GetBalance()), err
}

package postingengine

import (
	"context"
	"math/big"
	"time"

	pb "postingengine/v1"
)

// TotalsQuery selects the accounts and the time of totals. An account must pass every filter that is set.
type TotalsQuery struct {
	// Name selects the accounts with this name, or with this prefix if it ends in an asterisk. Case and accents matter.
	Name   string
	Codes  []uint16
	Ledger string
	// At is the time of the totals, inclusive. The default is now.
	At time.Time
	// From starts a period, inclusive. Earlier entries form the opening balance.
	From time.Time
	// ByValueDate compares the times with value dates instead of booking times.
	ByValueDate bool
}

// Totals holds the posted amounts of the selected accounts at one point in time.
type Totals struct {
	// At is the time up to which entries are included.
	At time.Time
	// Ledgers has the total per ledger code. A ledger is absent if none of its accounts is selected.
	Ledgers map[string]Total
}

// Total holds the sums over the selected accounts of one ledger.
type Total struct {
	Accounts int
	// Opening is credits minus debits before the period. Debits and Credits were posted in the period.
	Opening, Debits, Credits Money
	// DebitBalance adds up the balances of the accounts with more debits than credits, as a positive number.
	// CreditBalance adds up the other balances. Balance is CreditBalance minus DebitBalance.
	DebitBalance, CreditBalance, Balance Money
}

// Totals adds up the balances of many accounts. Each transfer counts on both sides or on neither, even while payments
// run. Totals for a past time cost one read per account, so give a large selection a long deadline.
func (c *Client) Totals(ctx context.Context, query TotalsQuery) (*Totals, error) {
	ledger, err := c.ledgerFilter(ctx, query.Ledger)
	e := encoder{err}
	request := &pb.GetTotalsRequest{
		Name:     e.text("name", query.Name),
		Codes:    encodeCodes(query.Codes),
		Ledger:   ledger.Number,
		Time:     e.time("time", query.At),
		FromTime: e.time("from_time", query.From),
	}
	if request.Time == 0 && !query.At.IsZero() {
		e.fail(invalid("time", "time must be after the start of 1970, because the engine reads 0 as now"))
	}
	if query.ByValueDate {
		request.Basis = pb.Basis_BASIS_VALUE
	}
	if e.err != nil {
		return nil, e.err
	}
	var totals *Totals
	err = c.read(ctx, func(ctx context.Context, service pb.PostingServiceClient) error {
		response, err := service.GetTotals(ctx, request)
		if err == nil {
			totals, err = decodeTotals(response)
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	return totals, nil
}

func decodeTotals(response *pb.GetTotalsResponse) (totals *Totals, err error) {
	totals = &Totals{At: decodeTime(response.Time), Ledgers: map[string]Total{}}
	for _, total := range response.Ledgers {
		decode := func(digits string) Money {
			units, isNumber := new(big.Int).SetString(digits, 10)
			if !isNumber {
				err = malformed("has a total that is not a number")
			}
			return Money{units, int(total.Ledger.GetScale())}
		}
		totals.Ledgers[total.Ledger.GetCode()] = Total{
			Accounts:      int(total.Accounts),
			Opening:       decode(total.Opening),
			Debits:        decode(total.Debits),
			Credits:       decode(total.Credits),
			DebitBalance:  decode(total.DebitBalance),
			CreditBalance: decode(total.CreditBalance),
			Balance:       decode(total.Balance),
		}
	}
	return totals, err
}

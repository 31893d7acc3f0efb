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
	// ByCode also returns a total per account code. Without filters, that is the trial balance.
	ByCode bool
	// Owners selects the accounts that have one of these owners.
	Owners []string
	// Period is a month ("2026-11"), quarter ("2026-Q4") or year ("2026") by the business calendar, in place of From
	// and At.
	Period string
}

// Totals holds the posted amounts of the selected accounts at one point in time.
type Totals struct {
	// At is the time up to which entries are included.
	At time.Time
	// Ledgers has the total per ledger code. A ledger is absent if none of its accounts is selected.
	Ledgers map[string]Total
	// Codes has one total per ledger and account code, in ascending order of both, if ByCode was set.
	Codes []CodeTotal
}

// FinancialReport holds a trial balance and the statements that follow from it.
type FinancialReport struct {
	TrialBalance Totals
	// Statements has the balance sheet and the income statement of each ledger.
	Statements []FinancialStatements
}

// MetadataTotal is the part of a CodeTotal with one metadata value. Value is empty for the accounts without the key.
type MetadataTotal struct {
	Value string
	CodeTotal
}

// CodeTotal holds the sums over the selected accounts of one ledger that have the same account code.
type CodeTotal struct {
	Ledger string
	Code   uint16
	Total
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
// run. A past time takes longer the more transfers were booked after it, so it may need a long deadline.
func (c *Client) Totals(ctx context.Context, query TotalsQuery) (*Totals, error) {
	return readTotals(ctx, c, query, totalsExtras{}, decodeTotals)
}

// FinancialReport returns the totals per account code, and each ledger's statements by the cluster's chart of accounts.
func (c *Client) FinancialReport(ctx context.Context, query TotalsQuery) (*FinancialReport, error) {
	return readTotals(ctx, c, query, totalsExtras{withStatements: true}, decodeFinancialReport)
}

// TotalsByMetadata returns one total per ledger, account code and current value of a key in the accounts' metadata.
func (c *Client) TotalsByMetadata(ctx context.Context, key string, query TotalsQuery) ([]MetadataTotal, error) {
	if key == "" {
		return nil, invalid("metadata_key", "metadata_key must not be empty: name a key of the accounts' metadata")
	}
	return readTotals(ctx, c, query, totalsExtras{metadataKey: key}, decodeMetadataTotals)
}

// totalsExtras selects the parts of a response for which Totals has no field. A new field there would break the
// programs that write Totals as a literal without field names.
type totalsExtras struct {
	withStatements bool
	metadataKey    string
}

func readTotals[T any](
	ctx context.Context, c *Client, query TotalsQuery, extras totalsExtras, decode func(*pb.GetTotalsResponse) (T, error),
) (result T, err error) {
	ledger, err := c.ledgerFilter(ctx, query.Ledger)
	e := encoder{err}
	request := &pb.GetTotalsRequest{
		Name:     e.text("name", query.Name),
		Codes:    encodeCodes(query.Codes),
		Ledger:   ledger.Number,
		Time:     e.time("time", query.At),
		FromTime: e.time("from_time", query.From),
		ByCode:   query.ByCode,
		Owners:   e.owners(query.Owners),

		Period:         e.text("period", query.Period),
		WithStatements: extras.withStatements,
		MetadataKey:    e.text("metadata_key", extras.metadataKey),
	}
	if request.Time == 0 && !query.At.IsZero() {
		e.fail(invalid("time", "time must be after the start of 1970, because the engine reads 0 as now"))
	}
	if query.ByValueDate {
		request.Basis = pb.Basis_BASIS_VALUE
	}
	if e.err != nil {
		return result, e.err
	}
	f := c.retryWithTimeout(ctx, reportAttemptTimeout, func(ctx context.Context, service services) error {
		response, err := service.GetTotals(ctx, request)
		if err == nil {
			reportUnordered(ctx, response)
			result, err = decode(response)
		}
		return err
	})
	if f != nil {
		return result, f.toError()
	}
	return result, nil
}

func decodeTotals(response *pb.GetTotalsResponse) (totals *Totals, err error) {
	totals = &Totals{At: decodeTime(response.Time), Ledgers: map[string]Total{}}
	for _, total := range response.Ledgers {
		if totals.Ledgers[total.Ledger.GetCode()], err = decodeTotal(total); err != nil {
			return nil, err
		}
	}
	for _, line := range response.Codes {
		total, err := decodeTotal(line.Total)
		if err != nil {
			return nil, err
		}
		totals.Codes = append(totals.Codes, CodeTotal{line.Total.GetLedger().GetCode(), uint16(line.Code), total})
	}
	return totals, nil
}

func decodeMetadataTotals(response *pb.GetTotalsResponse) (totals []MetadataTotal, err error) {
	for _, line := range response.MetadataValues {
		total, err := decodeTotal(line.Total)
		if err != nil {
			return nil, err
		}
		part := CodeTotal{line.Total.GetLedger().GetCode(), uint16(line.Code), total}
		totals = append(totals, MetadataTotal{line.Name, part})
	}
	return totals, nil
}

func decodeFinancialReport(response *pb.GetTotalsResponse) (*FinancialReport, error) {
	totals, err := decodeTotals(response)
	if err != nil {
		return nil, err
	}
	report := &FinancialReport{TrialBalance: *totals}
	for _, message := range response.Statements {
		statements, err := decodeFinancialStatements(message)
		if err != nil {
			return nil, err
		}
		report.Statements = append(report.Statements, statements)
	}
	return report, nil
}

func decodeTotal(total *pb.LedgerTotal) (decoded Total, err error) {
	decode := func(digits string) Money {
		units, isNumber := new(big.Int).SetString(digits, 10)
		if !isNumber {
			err = malformed("has a total that is not a number")
		}
		return Money{units, int(total.GetLedger().GetScale())}
	}
	decoded = Total{
		Accounts:      int(total.GetAccounts()),
		Opening:       decode(total.GetOpening()),
		Debits:        decode(total.GetDebits()),
		Credits:       decode(total.GetCredits()),
		DebitBalance:  decode(total.GetDebitBalance()),
		CreditBalance: decode(total.GetCreditBalance()),
		Balance:       decode(total.GetBalance()),
	}
	return decoded, err
}

package postingengine

import (
	"context"
	"fmt"
	"math/big"

	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

// ChartCode is one account code in the chart of accounts.
type ChartCode struct {
	Code uint16
	Name string
	// Type is "asset", "liability", "equity", "income" or "expense". The default is the parent's type, or none.
	Type string
	// Normal is the side on which the accounts normally have their balance, "debit" or "credit". Type sets the default.
	Normal string
	// Parent is the code under which reports list this code, or nil.
	Parent *uint16
	// Number is the account number that people type and see in place of the code, such as "411000", or empty.
	Number string
	// Closing says whether the chains that touch this equity code are closing entries, which income statements leave out.
	Closing *bool
}

// BookSettings holds the chart of accounts and the locked period of a cluster.
type BookSettings struct {
	Chart []ChartCode
	// ChartVersion is the number of times that the chart has changed.
	ChartVersion uint64
	// LockedThrough is the last locked day, such as "2026-11-30", or empty.
	LockedThrough string
	// MissingGroups lists the groups that may not have these settings yet.
	MissingGroups []uint32
}

// FinancialLine is one account code in a balance sheet or income statement. Assets and expenses are debits minus
// credits, and other types are credits minus debits.
type FinancialLine struct {
	// Type is the section: a type, or "unclassified". An overdraft on a liability is an "asset", and the other way round.
	Type string
	Code uint16
	Name string
	// Depth is the number of the code's ancestors. A code follows its parent.
	Depth int
	// Amount covers the accounts with exactly this code. Subtotal also covers all codes below it.
	Amount, Subtotal Money
	// Number is the code's account number in the chart, or else the code as text.
	Number string
}

// FinancialStatements holds the balance sheet and the income statement of one ledger, without lines of zero.
type FinancialStatements struct {
	Ledger                        string
	BalanceSheet, IncomeStatement []FinancialLine
	// For all accounts of a ledger, Assets equals the other four amounts of this line plus Result.
	Assets, Liabilities, Equity, Unclassified, EarlierResult Money
	// Result is Income minus Expenses in the period. EarlierResult is the same before the period.
	Income, Expenses, Result Money
	// SuspectedClosingNumbers lists the equity codes that seem to have closing entries, but no Closing in the chart.
	SuspectedClosingNumbers []string
}

// BookSettings reads the chart of accounts and the locked period.
func (c *Client) BookSettings(ctx context.Context) (settings BookSettings, err error) {
	err = c.read(ctx, func(ctx context.Context, service services) error {
		response, err := service.admin.ReadBookSettings(ctx, new(pb.ReadBookSettingsRequest))
		settings = decodeBookSettings(response.GetSettings())
		return err
	})
	return settings, err
}

// SetChart replaces the chart of accounts, which needs the role "operate". After ErrOutcomeUnknown, call it again.
func (c *Client) SetChart(ctx context.Context, chart []ChartCode) (BookSettings, error) {
	var e encoder
	request := new(pb.SetChartRequest)
	for _, entry := range chart {
		code := &pb.ChartCode{
			Code:    uint32(entry.Code),
			Name:    e.text("name", entry.Name),
			Type:    e.text("type", entry.Type),
			Normal:  e.text("normal", entry.Normal),
			Number:  e.text("number", entry.Number),
			Closing: entry.Closing,
		}
		if entry.Parent != nil {
			parent := uint32(*entry.Parent)
			code.Parent = &parent
		}
		request.Chart = append(request.Chart, code)
	}
	if e.err != nil {
		return BookSettings{}, e.err
	}
	return c.changeBooks(ctx, func(ctx context.Context, service services) (*pb.BookSettings, error) {
		response, err := service.admin.SetChart(ctx, request)
		return response.GetSettings(), err
	})
}

// LockPeriod locks all days through lastDay, which needs the role "operate". A transfer that is dated in those days is
// then refused with PERIOD_LOCKED, even with the flag Late. After ErrOutcomeUnknown, call it again.
func (c *Client) LockPeriod(ctx context.Context, lastDay string) (BookSettings, error) {
	return c.changeBooks(ctx, func(ctx context.Context, service services) (*pb.BookSettings, error) {
		response, err := service.admin.LockPeriod(ctx, &pb.LockPeriodRequest{Date: lastDay})
		return response.GetSettings(), err
	})
}

// UnlockPeriod unlocks firstDay and all later days, which needs the role "unlock". After ErrOutcomeUnknown, call it
// again.
func (c *Client) UnlockPeriod(ctx context.Context, firstDay string) (BookSettings, error) {
	return c.changeBooks(ctx, func(ctx context.Context, service services) (*pb.BookSettings, error) {
		response, err := service.admin.UnlockPeriod(ctx, &pb.UnlockPeriodRequest{Date: firstDay})
		return response.GetSettings(), err
	})
}

// changeBooks repeats a change until every group has it.
func (c *Client) changeBooks(
	ctx context.Context, send func(context.Context, services) (*pb.BookSettings, error),
) (settings BookSettings, err error) {
	mayHaveTakenEffect := false
	f := c.retry(ctx, func(ctx context.Context, service services) error {
		response, err := send(ctx, service)
		if settings = decodeBookSettings(response); len(settings.MissingGroups) > 0 {
			message := fmt.Sprintf("the groups %v do not have the change yet", settings.MissingGroups)
			err = &fault{code: codes.Unavailable, message: message, reason: groupUnreachable, item: -1, isTransient: true}
		}
		mayHaveTakenEffect = mayHaveTakenEffect || err != nil && !faultFromError(err).hadNoEffect
		return err
	})
	if f == nil {
		return settings, nil
	}
	failure := f.toError()
	if mayHaveTakenEffect {
		failure.Kind = ErrOutcomeUnknown
	}
	return settings, failure
}

func decodeBookSettings(message *pb.BookSettings) BookSettings {
	settings := BookSettings{ChartVersion: message.GetChartVersion(), LockedThrough: message.GetLockedThrough()}
	for _, entry := range message.GetChart() {
		code := ChartCode{Code: uint16(entry.Code), Name: entry.Name, Type: entry.Type, Normal: entry.Normal}
		code.Number, code.Closing = entry.Number, entry.Closing
		if entry.Parent != nil {
			parent := uint16(*entry.Parent)
			code.Parent = &parent
		}
		settings.Chart = append(settings.Chart, code)
	}
	for _, group := range message.GetUnreachable() {
		settings.MissingGroups = append(settings.MissingGroups, group.Group)
	}
	return settings
}

func decodeFinancialStatements(message *pb.FinancialStatements) (statements FinancialStatements, err error) {
	decode := func(digits string) Money {
		units, isNumber := new(big.Int).SetString(digits, 10)
		if !isNumber {
			err = malformed("has a total that is not a number")
		}
		return Money{units, int(message.GetLedger().GetScale())}
	}
	decodeLines := func(messages []*pb.FinancialLine) (lines []FinancialLine) {
		for _, line := range messages {
			amount, subtotal := decode(line.Amount), decode(line.Subtotal)
			number := line.Number
			if number == "" {
				number = fmt.Sprint(line.Code)
			}
			lines = append(lines, FinancialLine{line.Type, uint16(line.Code), line.Name, int(line.Depth), amount, subtotal, number})
		}
		return lines
	}
	statements = FinancialStatements{
		Ledger:          message.GetLedger().GetCode(),
		BalanceSheet:    decodeLines(message.BalanceSheet),
		IncomeStatement: decodeLines(message.IncomeStatement),
		Assets:          decode(message.Assets),
		Liabilities:     decode(message.Liabilities),
		Equity:          decode(message.Equity),
		Unclassified:    decode(message.Unclassified),
		EarlierResult:   decode(message.EarlierResult),
		Income:          decode(message.Income),
		Expenses:        decode(message.Expenses),
		Result:          decode(message.Result),
	}
	statements.SuspectedClosingNumbers = message.SuspectedClosingNumbers
	return statements, err
}

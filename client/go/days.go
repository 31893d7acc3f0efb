package postingengine

import (
	"context"
	"fmt"
	"math/big"
	"sort"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

// BusinessDay is a date such as "2026-12-17" with its end, exclusive. Until is zero if the server cannot compute it.
type BusinessDay struct {
	Date  string
	Until time.Time
}

// BusinessDays holds the closed days, oldest first, and the next day to close.
type BusinessDays struct {
	Closed   []BusinessDay
	Next     BusinessDay
	TimeZone string
	// MissingGroups lists the groups that may not have closed all of these days yet.
	MissingGroups []uint32
}

// DayReport is the report of a closed business day, which never changes.
type DayReport struct {
	// Lines is the trial balance, by ledger number and then by account code.
	Lines []TrialBalanceLine
	// IsBalanced reports that each ledger sums to zero, and that the money in transit between groups does too.
	IsBalanced bool
	// Groups has each group's counts, backdated transfers and audit hash, as gRPC messages in minor units.
	Groups []*pb.GroupDay
}

// TrialBalanceLine holds a day's amounts for one account code. Balances are credits minus debits.
type TrialBalanceLine struct {
	Ledger                            string
	Code                              uint16
	Opening, Debits, Credits, Closing Money
	// Restatement is the net amount that was booked later, up to knownAt, with a value date in this day or before.
	Restatement Money
}

// Days reads the closed business days and the next day to close.
func (c *Client) Days(ctx context.Context) (days BusinessDays, err error) {
	err = c.read(ctx, func(ctx context.Context, service services) error {
		response, err := service.admin.ReadDays(ctx, new(pb.ReadDaysRequest))
		days = decodeDays(response.GetDays())
		return err
	})
	return days, err
}

// CloseDay permanently closes the next business day after it has ended, which needs the role "operate". After
// ErrOutcomeUnknown, some groups may still book into the day, so call it again.
func (c *Client) CloseDay(ctx context.Context, date string) (days BusinessDays, err error) {
	mayHaveTakenEffect := false
	f := c.retry(ctx, func(ctx context.Context, service services) error {
		response, err := service.admin.CloseDay(ctx, &pb.CloseDayRequest{Date: date})
		if days = decodeDays(response.GetDays()); len(days.MissingGroups) > 0 {
			message := fmt.Sprintf("%s is closed, except in the groups %v", date, days.MissingGroups)
			err = &fault{code: codes.Unavailable, message: message, reason: groupUnreachable, item: -1, isTransient: true}
		}
		mayHaveTakenEffect = mayHaveTakenEffect || err != nil && !faultFromError(err).hadNoEffect
		return err
	})
	if f == nil {
		return days, nil
	}
	failure := f.toError()
	if mayHaveTakenEffect {
		failure.Kind = ErrOutcomeUnknown
	}
	return days, failure
}

// DayReport reads the report of a closed day, which needs the role "audit". knownAt is empty, or a later closed day up
// to which backdated transfers restate the report.
func (c *Client) DayReport(ctx context.Context, date, knownAt string) (*DayReport, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	var response *pb.ReportDayResponse
	f := c.retryWithTimeout(ctx, reportAttemptTimeout, func(ctx context.Context, service services) (err error) {
		response, err = service.admin.ReportDay(ctx, &pb.ReportDayRequest{Date: date, KnownAt: knownAt})
		return err
	})
	if f != nil {
		return nil, f.toError()
	}
	var ledgers []Ledger // The codes of that day come first, because a ledger may have been renamed since.
	for _, group := range response.Groups {
		for _, ledger := range group.Ledgers {
			ledgers = append(ledgers, Ledger{ledger.Ledger, ledger.Code, int(ledger.Scale)})
		}
	}
	currentLedgers, err := c.Ledgers(ctx)
	if err != nil {
		return nil, err
	}
	return combineGroups(response.Groups, append(ledgers, currentLedgers...)), nil
}

func combineGroups(groups []*pb.GroupDay, ledgers []Ledger) *DayReport {
	type lineKey struct {
		ledger, code uint32
		inTransit    bool
	}
	var keys []lineKey
	sums, closingSums := map[lineKey]*[5]big.Int{}, map[lineKey]Money{}
	for _, group := range groups {
		for _, line := range group.Lines {
			key, signed, unsigned := lineKey{line.Ledger, line.Code, line.InTransit}, Ledger{}.decodeBalance, Ledger{}.decodeAmount
			if sums[key] == nil {
				sums[key], keys = new([5]big.Int), append(keys, key)
			}
			amounts := []Money{signed(line.Opening), unsigned(line.Debits), unsigned(line.Credits), signed(line.Closing), signed(line.Later)}
			for column, amount := range amounts {
				sums[key][column].Add(&sums[key][column], amount.MinorUnits)
			}
			key.code = 0
			closingSums[key] = Money{MinorUnits: new(big.Int).Add(closingSums[key].units(), signed(line.Closing).MinorUnits)}
		}
	}
	report := &DayReport{Groups: groups, IsBalanced: true}
	for _, closing := range closingSums {
		report.IsBalanced = report.IsBalanced && closing.MinorUnits.Sign() == 0
	}
	sort.Slice(keys, func(a, b int) bool {
		return keys[a].ledger < keys[b].ledger || keys[a].ledger == keys[b].ledger && keys[a].code < keys[b].code
	})
	for _, key := range keys {
		ledger, _ := findLedger(ledgers, func(ledger Ledger) bool { return ledger.Number == key.ledger })
		amounts, isZero := [5]Money{}, true
		for column := range amounts {
			amounts[column], isZero = Money{&sums[key][column], ledger.Scale}, isZero && sums[key][column].Sign() == 0
		}
		// The ledgers in which `posting-engine match` stores bank statements are not business activity.
		if !isZero && !key.inTransit && !strings.HasSuffix(ledger.Code, "-STATEMENTS") {
			line := TrialBalanceLine{ledger.Code, uint16(key.code), amounts[0], amounts[1], amounts[2], amounts[3], amounts[4]}
			report.Lines = append(report.Lines, line)
		}
	}
	return report
}

func decodeDays(encoded *pb.BusinessDays) BusinessDays {
	days := BusinessDays{Next: decodeDay(encoded.GetNext()), TimeZone: encoded.GetCalendar().GetTimeZone()}
	for _, day := range encoded.GetClosed() {
		days.Closed = append(days.Closed, decodeDay(day))
	}
	for _, unreachable := range encoded.GetUnreachable() {
		days.MissingGroups = append(days.MissingGroups, unreachable.Group)
	}
	return days
}

func decodeDay(day *pb.BusinessDay) BusinessDay {
	if day.GetCut() == 0 {
		return BusinessDay{Date: day.GetDate()}
	}
	return BusinessDay{day.Date, decodeTime(day.Cut + 1)}
}

package postingengine

import (
	"time"

	pb "postingengine/v1"
)

// Limits holds the velocity limits of one side of an account. In an AccountChange, nil keeps a limit and NoLimit removes
// it. In a response, each limit is a Money or nil.
type Limits struct{ PaymentMax, DayMax, MonthMax Amount }

// Allowance holds the used and remaining amounts under the velocity limits of one side of an account.
type Allowance struct {
	// LeftToday and LeftThisMonth are each a Money, or nil if no limit applies to that period.
	LeftToday, LeftThisMonth   Amount
	SpentToday, SpentThisMonth Money
	NextDayAt, NextMonthAt     time.Time
}

func (e *encoder) limits(field string, limits Limits, ledger Ledger) *pb.Limits {
	if limits == (Limits{}) {
		return nil
	}
	return &pb.Limits{
		PaymentMax: e.amount(field, limits.PaymentMax, ledger),
		DayMax:     e.amount(field, limits.DayMax, ledger),
		MonthMax:   e.amount(field, limits.MonthMax, ledger),
	}
}

func (ledger Ledger) decodeLimits(limits *pb.Limits) Limits {
	return Limits{
		ledger.decodeLimit(limits.GetPaymentMax()), ledger.decodeLimit(limits.GetDayMax()), ledger.decodeLimit(limits.GetMonthMax()),
	}
}

func (ledger Ledger) decodeAllowance(allowance *pb.Allowance) *Allowance {
	if allowance == nil {
		return nil
	}
	return &Allowance{
		ledger.decodeLimit(allowance.LeftToday), ledger.decodeLimit(allowance.LeftThisMonth),
		ledger.decodeAmount(allowance.SpentToday), ledger.decodeAmount(allowance.SpentThisMonth),
		decodeTime(allowance.NextDayAt), decodeTime(allowance.NextMonthAt),
	}
}

package postingengine

import (
	"fmt"
	"math/big"
	"strings"
)

// The code of a condition's leg. TransferFlag.KEEP_REST in transfer.proto has the format of that leg.
const (
	conditionCodeMin   = 0xFFF8
	conditionAtMost    = 1
	conditionAvailable = 2
	conditionNegative  = 4
)

// Condition is a bound on an account's balance, which is credits minus debits. Set either AtLeast or AtMost.
type Condition struct {
	// Account must be in the ledger of the chain's first transfer, and must not be split.
	Account ID
	// AtLeast and AtMost may be negative. With an AtMost of MinorUnits(-1), the account must have a debt.
	AtLeast, AtMost Amount
	// Available subtracts the reserved debits from the balance, and adds the overdraft of a limit on debits.
	Available bool
}

// WithConditions returns a chain, for PostChain, that takes effect only if every condition is met. It posts nothing.
//
// The chain has one leg per condition, followed by legs. The engine tests the balances that the chain finds, in the same
// atomic step that posts it. The result of a condition that is not met has the permanent outcome ConditionFailed. A
// retry must repeat the conditions.
func WithConditions(conditions []Condition, legs ...Transfer) (chain []Transfer, err error) {
	if len(legs) == 0 {
		return nil, invalid("legs", "legs must have at least one transfer that the conditions apply to")
	}
	deriveID := LegID
	if legs[0].ID.hasPlacementKey() {
		deriveID = IDFor
	}
	for index, condition := range conditions {
		if (condition.AtLeast == nil) == (condition.AtMost == nil) {
			return nil, invalid("conditions", "condition %d must have either AtLeast or AtMost; use two for a range", index)
		}
		leg := Transfer{
			Debit: condition.Account, Credit: legs[0].Credit, Amount: condition.AtLeast, Ledger: legs[0].Ledger,
			Flags: BalancingDebit | KeepRest, Code: conditionCodeMin,
		}
		if leg.ID, err = deriveID(legs[0].ID, fmt.Sprintf("condition:%d", index)); err != nil {
			return nil, err
		}
		if leg.Credit == leg.Debit {
			leg.Credit = legs[0].Debit
		}
		if condition.AtMost != nil {
			leg.Amount, leg.Code = condition.AtMost, leg.Code|conditionAtMost
		}
		if condition.Available {
			leg.Code |= conditionAvailable
		}
		var isNegative bool
		if leg.Amount, isNegative = splitSign(leg.Amount); isNegative {
			leg.Code |= conditionNegative
		}
		chain = append(chain, leg)
	}
	return append(chain, legs...), nil
}

// splitSign returns the absolute value of a balance, and whether the balance is below zero.
func splitSign(balance Amount) (Amount, bool) {
	switch value := balance.(type) {
	case Decimal:
		digits := strings.TrimPrefix(string(value), "-")
		return Decimal(digits), digits != string(value) && strings.Trim(digits, "0.") != ""
	case MinorUnits:
		if value < 0 {
			return -value, true
		}
	case Money:
		return Money{new(big.Int).Abs(value.units()), value.Scale}, value.units().Sign() < 0
	}
	return balance, false
}

func isCondition(leg Transfer) bool { return leg.Kind == KindPost && leg.Flags&KeepRest != 0 }

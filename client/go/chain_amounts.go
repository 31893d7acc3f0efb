package postingengine

import "math/big"

// AmountsMoved returns the amount that the legs from GetChain moved, by ledger code.
//
// The amount is the total by which the legs lowered balances, so money that an account passes on counts once.
// Reservations, releases and legs that did not take effect move nothing, and a ledger with only such legs is omitted.
func AmountsMoved(legs []*StoredTransfer) map[string]Money {
	type account struct {
		ledger string
		id     ID
	}
	totals, outflows := map[string]Money{}, map[account][]*big.Int{}
	for _, leg := range legs {
		payer, payee := account{leg.Ledger, leg.Debit}, account{leg.Ledger, leg.Credit}
		if leg.Kind == KindReverse {
			payer, payee = payee, payer
		}
		if leg.TookEffect && (leg.Kind == KindPost || leg.Kind == KindCommit || leg.Kind == KindReverse) {
			totals[leg.Ledger] = Money{new(big.Int), leg.Moved.Scale}
			outflows[payer] = append(outflows[payer], leg.Moved.units())
			outflows[payee] = append(outflows[payee], new(big.Int).Neg(leg.Moved.units()))
		}
	}
	for account, amounts := range outflows {
		if outflow, total := sum(amounts), totals[account.ledger].MinorUnits; outflow.Sign() > 0 {
			total.Add(total, outflow)
		}
	}
	return totals
}

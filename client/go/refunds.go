package postingengine

import "math/big"

// RefundInProportion returns the reversals that refund an amount of a posted chain, for PostChain. It posts nothing.
//
// chain has the posts and commits, as GetChain returns them. Releases are skipped. amount is part of the money that
// entered the chain, and every leg is reversed in that proportion. The first reversal has id, and the other ids derive
// from it, so a retry refunds once. refundedBefore is the sum of the chain's earlier refunds, or nil for the first
// refund. It keeps rounding differences from adding up.
func RefundInProportion(id ID, chain []*StoredTransfer, amount, refundedBefore Amount) (reversals []Transfer, err error) {
	var legs []*StoredTransfer
	for _, leg := range chain {
		if leg == nil || leg.Kind != KindRelease {
			legs = append(legs, leg)
		}
	}
	isRefundable := len(legs) > 0
	for _, leg := range legs {
		isRefundable = isRefundable && leg != nil && leg.Ledger == legs[0].Ledger && (leg.Kind == KindPost || leg.Kind == KindCommit)
	}
	if !isRefundable {
		return nil, invalid("legs", "legs must be one or more posts and commits of a single ledger")
	}
	ids := map[ID]bool{}
	for _, leg := range legs {
		ids[leg.ID] = true
	}
	if len(ids) < len(legs) {
		return nil, invalid("legs", "legs must not contain a transfer twice")
	}
	legs = sortByMoneyFlow(legs)
	if refundedBefore == nil {
		refundedBefore = MinorUnits(0)
	}
	scale := legs[0].Moved.Scale
	before, err := exactUnits("refunded_before", refundedBefore, scale)
	if err != nil {
		return nil, err
	}
	refund, err := exactUnits("amount", amount, scale)
	if err != nil {
		return nil, err
	}
	fromOutside := listAmountsFromOutside(legs)
	if rest := new(big.Int).Sub(sum(fromOutside), before); refund.Sign() == 0 || refund.Cmp(rest) > 0 {
		return nil, invalid("amount", "amount must be above zero and at most %v; got %v", Money{rest, scale}, Money{refund, scale})
	}
	earlierTotals := distribute(legs, fromOutside, before)
	newTotals := distribute(legs, fromOutside, new(big.Int).Add(before, refund))
	for index := len(legs) - 1; index >= 0; index-- { // An account gets its fee back before it returns the sale.
		leg, part := legs[index], new(big.Int).Sub(newTotals[index], earlierTotals[index])
		if part.Sign() > 0 {
			reversalID, err := LegID(id, leg.ID.String())
			if err != nil {
				return nil, err
			}
			reversal := leg.NewReversal(reversalID, Money{part, scale})
			reversal.Reference, reversal.ReferenceID = leg.Reference, leg.ReferenceID
			reversals = append(reversals, reversal)
		}
	}
	// Two small refunds may reverse different legs. Without a common id, both would post under one refund id.
	reversals[0].ID = id
	return reversals, nil
}

// pool holds money that later legs may take, and the part of it that is refunded. The Python client's refunds.py
// explains the method.
type pool struct{ amount, refund big.Int }

// take removes an amount, and returns its share of the refund, rounded half up.
func (p *pool) take(amount *big.Int) *big.Int {
	share := new(big.Int)
	if amount.Sign() > 0 {
		share.Mul(&p.refund, amount).Lsh(share, 1).Add(share, &p.amount).Quo(share, new(big.Int).Lsh(&p.amount, 1))
	}
	p.amount.Sub(&p.amount, amount)
	p.refund.Sub(&p.refund, share)
	return share
}

func (p *pool) add(amount, refund *big.Int) {
	p.amount.Add(&p.amount, amount)
	p.refund.Add(&p.refund, refund)
}

func newPools(legs []*StoredTransfer) map[ID]*pool {
	pools := map[ID]*pool{}
	for _, leg := range legs {
		pools[leg.Debit], pools[leg.Credit] = new(pool), new(pool)
	}
	return pools
}

// sortByMoneyFlow moves each leg after the legs that credit its debit account. In a cycle, the earliest waiting leg goes first.
func sortByMoneyFlow(legs []*StoredTransfer) (sorted []*StoredTransfer) {
	creditsLeft, waiting, isPlaced := map[ID]int{}, map[ID][]*StoredTransfer{}, map[ID]bool{}
	place := func(first *StoredTransfer) {
		for ready := []*StoredTransfer{first}; len(ready) > 0; ready = ready[1:] {
			if leg := ready[0]; !isPlaced[leg.ID] {
				isPlaced[leg.ID], sorted = true, append(sorted, leg)
				if creditsLeft[leg.Credit]--; creditsLeft[leg.Credit] == 0 {
					ready = append(ready, waiting[leg.Credit]...)
				}
			}
		}
	}
	for _, leg := range legs {
		creditsLeft[leg.Credit]++
	}
	for _, leg := range legs {
		if creditsLeft[leg.Debit] > 0 {
			waiting[leg.Debit] = append(waiting[leg.Debit], leg)
		} else {
			place(leg)
		}
	}
	for _, leg := range legs {
		place(leg)
	}
	return sorted
}

// listAmountsFromOutside returns the part of each leg that its debit account had not received from earlier legs.
func listAmountsFromOutside(legs []*StoredTransfer) (fromOutside []*big.Int) {
	pools := newPools(legs)
	for _, leg := range legs {
		moved, passedOn := leg.Moved.units(), new(big.Int).Set(&pools[leg.Debit].amount)
		if passedOn.Cmp(moved) > 0 {
			passedOn = moved
		}
		pools[leg.Credit].add(moved, pools[leg.Debit].take(passedOn))
		fromOutside = append(fromOutside, new(big.Int).Sub(moved, passedOn))
	}
	return fromOutside
}

// distribute returns how much of each leg is reversed after refund has been refunded in total.
func distribute(legs []*StoredTransfer, fromOutside []*big.Int, refund *big.Int) (shares []*big.Int) {
	outside, pools := new(pool), newPools(legs)
	outside.add(sum(fromOutside), refund)
	for index, leg := range legs {
		share := outside.take(fromOutside[index])
		share.Add(share, pools[leg.Debit].take(new(big.Int).Sub(leg.Moved.units(), fromOutside[index])))
		pools[leg.Credit].add(leg.Moved.units(), share)
		shares = append(shares, share)
	}
	return shares
}

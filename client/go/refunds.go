package postingengine

import (
	"math/big"
	"reflect"
	"sort"
)

// RefundInProportion returns the reversals that refund an amount of a posted chain, for PostChain. It posts nothing.
//
// chain has the posts and commits, as GetChain returns them. Releases are skipped. amount is part of the money that
// entered the chain, and every leg is reversed in that proportion. The first reversal has id, and the other ids derive
// from it, so a retry refunds once. refundedBefore is the sum of the chain's earlier refunds, or nil for the first
// refund. It keeps rounding differences from adding up.
//
// If earlier reversals have left a leg too little for its share, the refund is in proportion to the remaining amounts.
// refundedBefore must then be exact, and a retry fails instead of being replayed. RefundAfterReversals avoids both.
func RefundInProportion(id ID, chain []*StoredTransfer, amount, refundedBefore Amount) ([]Transfer, error) {
	return buildRefund(id, chain, amount, refundedBefore, nil, false)
}

// RefundAfterReversals is RefundInProportion for a chain with earlier refunds or reversals. refundedBefore may be nil.
//
// earlierAttempt is the result of GetChain for id, read after chain, or nil if that call returns ErrNotFound.
func RefundAfterReversals(
	id ID, chain []*StoredTransfer, amount, refundedBefore Amount, earlierAttempt []*StoredTransfer,
) ([]Transfer, error) {
	return buildRefund(id, chain, amount, refundedBefore, listSentAmounts(earlierAttempt), false)
}

// RefundBackwards returns the reversals that refund an amount of a posted chain from its last part backwards.
//
// Use it for a payment from PostTo, or for a purchase with one leg per instalment. An account returns the money that it
// kept before the money that it passed on, so a merchant's fee is reversed last. The engine refuses a refund that
// exceeds what is left of the payment. The arguments are those of RefundAfterReversals. If refundedBefore is nil or
// zero, the refund continues after the earlier refunds that chain shows, so read the chain for each refund. A retry
// that reads it again is replayed if you pass earlierAttempt, or give the reversals to PostChain unchanged.
func RefundBackwards(
	id ID, chain []*StoredTransfer, amount, refundedBefore Amount, earlierAttempt []*StoredTransfer,
) ([]Transfer, error) {
	reversals, err := buildRefund(id, chain, amount, refundedBefore, listSentAmounts(earlierAttempt), true)
	if err == nil && len(earlierAttempt) == 0 {
		chain, built := append([]*StoredTransfer(nil), chain...), append([]Transfer(nil), reversals...)
		reversals[0].backwardRefund = &backwardRefund{chain, amount, refundedBefore, built}
	}
	return reversals, err
}

// backwardRefund has the arguments and the result of RefundBackwards. One of the refunds that its chain shows may be
// its own first attempt, which only a conflict reveals.
type backwardRefund struct {
	chain                  []*StoredTransfer
	amount, refundedBefore Amount
	built                  []Transfer
}

func isUnchangedBackwardRefund(legs []Transfer) bool {
	unmarked := append([]Transfer(nil), legs...)
	unmarked[0].backwardRefund = nil
	return legs[0].backwardRefund != nil && reflect.DeepEqual(unmarked, legs[0].backwardRefund.built)
}

// repeat returns the reversals of a stored attempt if it is the same refund with other legs, or else nil.
func (r *backwardRefund) repeat(earlierAttempt []*StoredTransfer) []Transfer {
	reversals, err := buildRefund(r.built[0].ID, r.chain, r.amount, r.refundedBefore, listSentAmounts(earlierAttempt), true)
	if err != nil || reflect.DeepEqual(reversals, r.built) {
		return nil
	}
	return reversals
}

func listSentAmounts(earlierAttempt []*StoredTransfer) map[ID]*big.Int {
	sent := map[ID]*big.Int{}
	for _, leg := range earlierAttempt {
		amount, _ := leg.Amount.(Money) // A leg without a stated amount belongs to another request, and counts as zero.
		sent[leg.Original] = amount.units()
	}
	return sent
}

// buildRefund returns the reversals. sent has an earlier attempt's amounts by original, or is nil without a lookup.
func buildRefund(
	id ID, chain []*StoredTransfer, amount, refundedBefore Amount, sent map[ID]*big.Int, isBackward bool,
) (reversals []Transfer, err error) {
	var legs []*StoredTransfer
	for _, leg := range chain {
		if leg == nil || leg.Kind != KindRelease && !isCondition(leg.Transfer) {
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
	if isBackward {
		sortByDestination(legs)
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
	moved, remaining := make([]*big.Int, len(legs)), make([]*big.Int, len(legs))
	for index, leg := range legs {
		moved[index], remaining[index] = leg.Moved.units(), leg.Moved.units()
		if leg.Reversed != nil {
			remaining[index] = new(big.Int).Sub(moved[index], leg.Reversed.units())
		} else if isBackward && before.Sign() == 0 {
			return nil, invalid("legs", "the legs do not show their earlier refunds, which a backward refund depends on: read the chain again")
		}
	}
	original := traceFlow(legs, moved, moved)
	rest := new(big.Int).Sub(sum(original.fromOutside), before)
	if refund.Sign() == 0 || refund.Cmp(rest) > 0 {
		return nil, invalid("amount", "amount must be above zero and at most %v; got %v", Money{rest, scale}, Money{refund, scale})
	}
	parts := original.divideRefund(remaining, refund, before, sent, isBackward)
	for index := len(legs) - 1; index >= 0; index-- { // An account gets its fee back before it returns the sale.
		leg, part := legs[index], parts[index]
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

// take removes an amount, and returns its share of the refund. A proportional share is rounded half up.
func (p *pool) take(amount *big.Int, isBackward bool) *big.Int {
	share := new(big.Int)
	if isBackward {
		share.Sub(amount, smaller(amount, new(big.Int).Sub(&p.amount, &p.refund)))
	} else if amount.Sign() > 0 {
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

// sortByDestination puts the tranches of a payment from PostTo back in the order of its destinations.
func sortByDestination(legs []*StoredTransfer) {
	firstIndexes, keys, rank := map[[2]ID]int{}, map[ID][2]int{}, 0
	for index, leg := range legs {
		accounts, tieBreak := [2]ID{leg.Debit, leg.Credit}, 0
		switch {
		case leg.Flags&BalancingCredit != 0:
			if _, isKnown := firstIndexes[accounts]; !isKnown {
				firstIndexes[accounts] = index
			}
			rank = firstIndexes[accounts]
		case leg.Flags&(Remainder|BalancingDebit) == Remainder && index > 0 && legs[index-1].Flags&(BalancingDebit|BalancingCredit) != 0:
			tieBreak = len(legs) - index
		default:
			rank = index
		}
		keys[leg.ID] = [2]int{rank, tieBreak}
	}
	sort.SliceStable(legs, func(i, j int) bool {
		first, second := keys[legs[i].ID], keys[legs[j].ID]
		return first[0] < second[0] || first[0] == second[0] && first[1] < second[1]
	})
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

// flow has each leg's amount, divided into money that earlier legs brought and money from outside.
type flow struct {
	legs                  []*StoredTransfer
	passedOn, fromOutside []*big.Int
}

// traceFlow traces the amounts. The bound keeps the fee of a reversed sale from counting as money from outside.
func traceFlow(legs []*StoredTransfer, amounts, fromOutsideMax []*big.Int) flow {
	f, pools := flow{legs: legs}, newPools(legs)
	for index, leg := range legs {
		passedOn := copySmaller(amounts[index], &pools[leg.Debit].amount)
		fromOutside := copySmaller(new(big.Int).Sub(amounts[index], passedOn), fromOutsideMax[index])
		pools[leg.Credit].add(new(big.Int).Add(passedOn, fromOutside), pools[leg.Debit].take(passedOn, false))
		f.passedOn, f.fromOutside = append(f.passedOn, passedOn), append(f.fromOutside, fromOutside)
	}
	return f
}

func copySmaller(first, second *big.Int) *big.Int {
	if first.Cmp(second) < 0 {
		return new(big.Int).Set(first)
	}
	return new(big.Int).Set(second)
}

// distribute returns how much of each leg is reversed after refund has been refunded in total.
func (f flow) distribute(refund *big.Int, isBackward bool) (shares []*big.Int) {
	outside, pools := new(pool), newPools(f.legs)
	outside.add(sum(f.fromOutside), refund)
	for index, leg := range f.legs {
		share := outside.take(f.fromOutside[index], isBackward)
		share.Add(share, pools[leg.Debit].take(f.passedOn[index], isBackward))
		pools[leg.Credit].add(new(big.Int).Add(f.passedOn[index], f.fromOutside[index]), share)
		shares = append(shares, share)
	}
	return shares
}

// repeatAttempt returns each leg's part in an earlier attempt, or nil if no attempt was for this amount.
func (f flow) repeatAttempt(refund *big.Int, sent map[ID]*big.Int) []*big.Int {
	parts := make([]*big.Int, len(f.legs))
	for index, leg := range f.legs {
		if parts[index] = sent[leg.ID]; parts[index] == nil {
			parts[index] = new(big.Int)
		}
	}
	if sum(traceFlow(f.legs, parts, parts).fromOutside).Cmp(refund) != 0 {
		return nil
	}
	return parts
}

// divideRefund returns each leg's part of a refund. If too little remains, the parts are such that the engine refuses them.
func (f flow) divideRefund(remaining []*big.Int, refund, before *big.Int, sent map[ID]*big.Int, isBackward bool) []*big.Int {
	parts, fits := f.distributeFurther(before, refund, isBackward), true
	for index, part := range parts {
		fits = fits && part.Cmp(remaining[index]) <= 0
	}
	if fits && before.Sign() > 0 {
		return parts
	}
	if repeated := f.repeatAttempt(refund, sent); repeated != nil {
		return repeated
	}
	remainingFlow := traceFlow(f.legs, remaining, f.fromOutside)
	refundable := sum(remainingFlow.fromOutside)
	refunded := new(big.Int).Sub(sum(f.fromOutside), refundable)
	if isFirstAttempt := sent != nil || refunded.Cmp(before) == 0; !isFirstAttempt || refund.Cmp(refundable) > 0 {
		return parts
	}
	wereInProportion := !isBackward && before.Sign() == 0
	for index, part := range f.distributeFurther(refunded, refundable, false) {
		wereInProportion = wereInProportion && part.Cmp(remaining[index]) == 0
	}
	switch {
	case wereInProportion:
		return f.distributeFurther(refunded, refund, false)
	case isBackward || !fits:
		return remainingFlow.distribute(refund, isBackward)
	}
	return parts
}

// distributeFurther returns how much of each leg a refund reverses after earlier refunds with the sum before.
func (f flow) distributeFurther(before, refund *big.Int, isBackward bool) []*big.Int {
	parts := f.distribute(new(big.Int).Add(before, refund), isBackward)
	for index, earlierTotal := range f.distribute(before, isBackward) {
		parts[index].Sub(parts[index], earlierTotal)
	}
	return parts
}

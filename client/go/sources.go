package postingengine

import (
	"context"
	"errors"
	"fmt"
	"math/big"
)

// PostFrom pays from several accounts in order, all or nothing, and returns one result per source.
//
// Each source pays what it has available, and the last source pays the rest. That source can go negative, unless its
// balance limit refuses the whole payment. The Moved of each result is that source's part, which may be zero. The
// payment's Debit is ignored. The first leg has the payment's ID.
func (c *Client) PostFrom(ctx context.Context, sources []ID, payment Transfer) ([]Result, error) {
	legs, err := LegsFromSources(sources, payment)
	if err != nil {
		return nil, err
	}
	return c.PostChain(ctx, legs...)
}

// LegsFromSources builds the legs of PostFrom, or of ReserveFrom if the payment has KindReserve, but posts nothing.
func LegsFromSources(sources []ID, payment Transfer) (_ []Transfer, err error) {
	legs, isSeen := make([]Transfer, len(sources)), map[ID]bool{}
	for index, source := range sources {
		legs[index], isSeen[source] = payment, true
		legs[index].Debit = source
		if legs[index].ID, err = sourceLegID(payment.ID, index); err != nil {
			return nil, err
		}
		if index > 0 {
			legs[index-1].Flags |= BalancingDebit
			legs[index].Flags |= Remainder
		}
	}
	if len(sources) == 0 || len(isSeen) < len(sources) {
		return nil, invalid("sources", "sources must list one or more different accounts; got %v", sources)
	}
	return legs, nil
}

// ReserveFrom is like PostFrom, but makes one reservation per source. End the hold with CommitFrom or ReleaseFrom.
func (c *Client) ReserveFrom(ctx context.Context, sources []ID, reservation Transfer) ([]Result, error) {
	reservation.Kind = KindReserve
	return c.PostFrom(ctx, sources, reservation)
}

// CommitFrom posts All or a part of a hold from ReserveFrom, in the order of its sources, and releases the rest. id is
// the commit's own id. It looks up the hold, and returns ErrNotFound if the hold does not exist.
//
// A source whose reservation has ended is skipped, but the commit is refused if it needs money that expired or was
// released. For a source that pays nothing, Moved is the amount released, so do not add up Moved for a receipt.
func (c *Client) CommitFrom(ctx context.Context, id, hold ID, amount Amount) ([]Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	legs, err := c.NewCommitFrom(ctx, id, hold, amount)
	if err != nil {
		return nil, err
	}
	return c.PostChain(ctx, legs...)
}

// ReleaseFrom releases the open reservations of a hold from ReserveFrom. id is the release's own id.
func (c *Client) ReleaseFrom(ctx context.Context, id, hold ID) ([]Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	legs, err := c.NewReleaseFrom(ctx, id, hold)
	if err != nil {
		return nil, err
	}
	return c.PostChain(ctx, legs...)
}

// NewCommitFrom looks up a hold and builds the legs of CommitFrom, but posts nothing. Set fields such as Metadata or
// WithBalances on the legs, and pass them to PostChain. For a retry, call it again with the same id.
func (c *Client) NewCommitFrom(ctx context.Context, id, hold ID, amount Amount) ([]Transfer, error) {
	if amount == nil {
		return nil, invalid("amount", "amount is required; to commit the entire hold, pass All")
	}
	return c.buildEnding(ctx, id, hold, amount)
}

// NewReleaseFrom is like NewCommitFrom, but builds the legs of ReleaseFrom.
func (c *Client) NewReleaseFrom(ctx context.Context, id, hold ID) ([]Transfer, error) {
	return c.buildEnding(ctx, id, hold, nil)
}

// holdPart is a reservation and the minor units to commit. Zero releases the reservation.
type holdPart struct {
	reservation *StoredTransfer
	units       *big.Int
}

// allUnits stands for All in a holdPart. It must never be modified.
var allUnits = new(big.Int).Sub(new(big.Int).Lsh(big.NewInt(1), 128), big.NewInt(1))

// buildEnding returns the legs that commit an amount, or nothing if amount is nil, and release the rest. The Python
// client's sources.py explains the method.
func (c *Client) buildEnding(ctx context.Context, id, hold ID, amount Amount) ([]Transfer, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	c = c.WithConsistency(Linearizable)
	chain, err := c.GetChain(ctx, hold)
	if err != nil {
		return nil, err
	}
	reservations := selectPayment(chain, hold)
	if err := checkHold(reservations); err != nil {
		return nil, err
	}
	scale := reservations[0].Moved.Scale
	units, err := toPartUnits(amount, scale)
	if err != nil {
		return nil, err
	}
	if amount != nil && units.Sign() == 0 {
		return nil, invalid("amount", "amount must be above zero; to commit nothing, release the hold")
	}
	var earlierAttempt []*StoredTransfer
	if hasChanged(reservations) {
		if earlierAttempt, err = c.getChain(ctx, id, true); err != nil && !errors.Is(err, ErrNotFound) {
			return nil, err
		}
	}
	parts := repeatParts(reservations, units, earlierAttempt)
	if len(parts) == 0 {
		if conflict, ok := buildAmountConflict(reservations, amount, units, earlierAttempt); ok {
			return []Transfer{conflict}, nil
		}
		parts = divideHold(reservations, units)
	}
	legs := make([]Transfer, len(parts))
	for index, part := range parts {
		legID, err := sourceLegID(id, index)
		switch {
		case err != nil:
			return nil, err
		case part.units.Sign() == 0:
			legs[index] = part.reservation.NewRelease(legID)
		case part.units.Cmp(allUnits) == 0:
			legs[index] = part.reservation.NewCommit(legID, All)
		default:
			legs[index] = part.reservation.NewCommit(legID, Money{part.units, scale})
		}
	}
	return legs, nil
}

// selectPayment returns a leg with the other sources of its payment. Every leg without Remainder starts a payment.
func selectPayment(chain []*StoredTransfer, anyLeg ID) []*StoredTransfer {
	start, isFound := 0, false
	for index, leg := range chain {
		if leg.Flags&Remainder == 0 {
			if isFound {
				return chain[start:index]
			}
			start = index
		}
		isFound = isFound || leg.ID == anyLeg
	}
	if !isFound {
		return nil
	}
	return chain[start:]
}

func checkHold(hold []*StoredTransfer) error {
	if len(hold) == 0 {
		return invalid("hold", "the hold has no legs: check its id")
	}
	for _, leg := range hold {
		if leg.Kind != KindReserve {
			return invalid("hold", "the leg %v of the hold is not a reservation: check the hold's id", leg.ID)
		}
	}
	return nil
}

func toPartUnits(amount Amount, scale int) (*big.Int, error) {
	switch {
	case amount == nil:
		return new(big.Int), nil
	case amount == All:
		return allUnits, nil
	}
	return exactUnits("amount", amount, scale)
}

// hasChanged reports whether a hold differs from its first state, so that an earlier attempt may have other legs.
func hasChanged(hold []*StoredTransfer) bool {
	for _, leg := range hold {
		if leg.State != Open || leg.AdjustedAmount != nil || leg.Remaining.units().Cmp(leg.Moved.units()) != 0 {
			return true
		}
	}
	return false
}

// repeatParts returns the parts of an earlier attempt, or none if it was another request, with which this one must
// conflict.
func repeatParts(hold []*StoredTransfer, units *big.Int, earlierAttempt []*StoredTransfer) (parts []holdPart) {
	amounts, total := map[ID]Amount{}, new(big.Int)
	for _, leg := range earlierAttempt {
		amounts[leg.Original] = leg.Amount
	}
	for _, leg := range hold {
		amount, hasLeg := amounts[leg.ID]
		part, err := toPartUnits(amount, leg.Moved.Scale)
		if err != nil || !hasLeg && !hasEnded(leg) {
			return nil
		}
		if hasLeg {
			parts, total = append(parts, holdPart{leg, part}), total.Add(total, part)
		}
	}
	if smaller(total, allUnits).Cmp(units) != 0 {
		return nil
	}
	return parts
}

// buildAmountConflict returns a posted commit of the earlier attempt with the new amount, if one had another amount.
// That transfer cannot move money, and its conflict names the amount.
func buildAmountConflict(hold []*StoredTransfer, amount Amount, units *big.Int, earlierAttempt []*StoredTransfer) (Transfer, bool) {
	for _, leg := range earlierAttempt {
		part, err := toPartUnits(leg.Amount, leg.Moved.Scale)
		if amount == nil || err != nil || leg.Outcome != Posted || leg.Kind != KindCommit || part.Cmp(units) == 0 {
			continue
		}
		for _, reservation := range hold {
			if reservation.ID == leg.Original {
				return reservation.NewCommit(leg.ID, amount), true
			}
		}
	}
	return Transfer{}, false
}

// divideHold divides an amount among the sources, and omits those that have ended and need not pay. A source whose
// money has expired or was released keeps its part, so that the engine refuses the commit instead of capturing less.
func divideHold(hold []*StoredTransfer, units *big.Int) (needed []holdPart) {
	last := 0
	for index, leg := range hold {
		if reservedTotal(leg).Sign() > 0 {
			last = index
		}
	}
	parts, unpaid := make([]*big.Int, len(hold)), units
	for index, leg := range hold {
		switch uncommitted := uncommittedUnits(leg); {
		case units.Cmp(allUnits) == 0:
			// A reservation without a state has no outcome yet, or was refused. It must not be taken for an empty one.
			if parts[index] = new(big.Int); uncommitted.Sign() > 0 || leg.State == "" {
				parts[index] = allUnits
			}
		case index == last:
			parts[index], unpaid = unpaid, new(big.Int)
		default:
			parts[index] = smaller(unpaid, uncommitted)
			unpaid = new(big.Int).Sub(unpaid, parts[index])
		}
	}
	if sum(parts).Sign() == 0 {
		parts[last] = units
	}
	for index, leg := range hold {
		if parts[index].Sign() > 0 || !hasEnded(leg) {
			needed = append(needed, holdPart{leg, parts[index]})
		}
	}
	if len(needed) == 0 {
		return []holdPart{{hold[last], units}} // The engine reports how the hold has ended.
	}
	return needed
}

func hasEnded(leg *StoredTransfer) bool { return leg.State != "" && leg.State != Open }

func reservedTotal(leg *StoredTransfer) *big.Int {
	if leg.AdjustedAmount != nil {
		return leg.AdjustedAmount.units()
	}
	return leg.Moved.units()
}

// uncommittedUnits returns what a reservation still holds, or what it gave back if it has ended.
func uncommittedUnits(leg *StoredTransfer) *big.Int {
	switch {
	case !hasEnded(leg):
		return leg.Remaining.units()
	case leg.Committed == nil:
		return reservedTotal(leg)
	}
	return new(big.Int).Sub(reservedTotal(leg), leg.Committed.units())
}

func smaller(a, b *big.Int) *big.Int {
	if a.Cmp(b) < 0 {
		return a
	}
	return b
}

// sourceLegID gives the first leg the request's own id, so that GetChain finds all legs by that id.
func sourceLegID(id ID, index int) (ID, error) {
	if index == 0 {
		return id, nil
	}
	return LegID(id, fmt.Sprintf("source:%d", index))
}

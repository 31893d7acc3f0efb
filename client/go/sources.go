package postingengine

import (
	"context"
	"fmt"
	"math/big"
)

// PostFrom pays from several accounts in order, all or nothing, and returns one result per source.
//
// Each source pays what it has available, and the last source pays the rest or refuses the payment. The Moved of each
// result is that source's part, which may be zero. The payment's Debit is ignored. The first leg has the payment's ID.
func (c *Client) PostFrom(ctx context.Context, sources []ID, payment Transfer) (results []Result, err error) {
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
	return c.PostChain(ctx, legs...)
}

// ReserveFrom is like PostFrom, but makes one reservation per source. End the hold with CommitFrom or ReleaseFrom.
func (c *Client) ReserveFrom(ctx context.Context, sources []ID, reservation Transfer) ([]Result, error) {
	reservation.Kind = KindReserve
	return c.PostFrom(ctx, sources, reservation)
}

// CommitFrom posts All or a part of a hold from ReserveFrom, in the order of its sources, and releases the rest. id is
// the commit's own id. It looks up the hold, and returns ErrNotFound if the hold does not exist.
func (c *Client) CommitFrom(ctx context.Context, id, hold ID, amount Amount) ([]Result, error) {
	if amount == nil {
		return nil, invalid("amount", "amount is required; to commit the entire hold, pass All")
	}
	return c.endHold(ctx, id, hold, amount)
}

// ReleaseFrom releases all reservations of a hold from ReserveFrom. id is the release's own id.
func (c *Client) ReleaseFrom(ctx context.Context, id, hold ID) ([]Result, error) {
	return c.endHold(ctx, id, hold, nil)
}

// endHold commits an amount, or nothing if amount is nil. The legs depend only on the amounts that were first reserved,
// so a retry has the same legs.
func (c *Client) endHold(ctx context.Context, id, hold ID, amount Amount) ([]Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	reservations, err := c.GetChain(ctx, hold)
	if err != nil {
		return nil, err
	}
	unpaid := new(big.Int)
	if amount != nil && amount != All && len(reservations) > 0 {
		if unpaid, err = exactUnits("amount", amount, reservations[0].Moved.Scale); err != nil {
			return nil, err
		}
		if unpaid.Sign() == 0 {
			return nil, invalid("amount", "amount must be above zero; to commit nothing, release the hold")
		}
	}
	legs := make([]Transfer, len(reservations))
	for index, reservation := range reservations {
		if reservation.Kind != KindReserve {
			return nil, invalid("hold", "the leg %v of the hold is not a reservation: check the hold's id", reservation.ID)
		}
		legID, err := sourceLegID(id, index)
		if err != nil {
			return nil, err
		}
		part, reserved := unpaid, reservation.Moved.units()
		if index < len(legs)-1 && reserved.Cmp(part) < 0 {
			part = reserved
		}
		unpaid = new(big.Int).Sub(unpaid, part)
		switch {
		case amount == All && reserved.Sign() > 0:
			legs[index] = reservation.NewCommit(legID, All)
		case part.Sign() > 0:
			legs[index] = reservation.NewCommit(legID, Money{part, reservation.Moved.Scale})
		default:
			legs[index] = reservation.NewRelease(legID)
		}
	}
	return c.PostChain(ctx, legs...)
}

// sourceLegID gives the first leg the request's own id, so that GetChain finds all legs by that id.
func sourceLegID(id ID, index int) (ID, error) {
	if index == 0 {
		return id, nil
	}
	return LegID(id, fmt.Sprintf("source:%d", index))
}

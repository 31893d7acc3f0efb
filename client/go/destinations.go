package postingengine

import (
	"context"
	"errors"
	"math/big"
	"strconv"
)

// destinationsMax keeps the legs of a payment within one chain, in any order of debts and caps.
const destinationsMax = 100

// trancheLegsMax is the most legs that PostTo takes from LegsToDestinations. The servers have the same limit.
const trancheLegsMax = 300

// Destination is an account that receives a part of a payment.
type Destination struct {
	Account ID
	// Cap is the most that the account receives, whatever its balance is. If Cap is nil, it receives at most its debt.
	Cap Amount
}

// PostTo pays to up to 100 accounts in order, all or nothing, and returns one result per leg.
//
// Each destination receives at most its debt or its Cap, and the last one receives the rest. An account with a maximum
// balance, or with an overdraft limit on credits, needs a Cap. Without caps, there is one leg per destination. With caps, a
// destination may have no leg or several legs. The payment's Credit is ignored. The first leg has the payment's ID.
func (c *Client) PostTo(ctx context.Context, destinations []Destination, payment Transfer) ([]Result, error) {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	ledger, err := c.ledgerByCode(ctx, payment.Ledger)
	if err != nil {
		return nil, err
	}
	legs, err := LegsToDestinations(destinations, payment, ledger.Scale)
	if len(legs) > trancheLegsMax {
		legs, err = fillWithCappedRemainders(destinations, payment, ledger.Scale)
	}
	if err != nil {
		return nil, err
	}
	if err := c.checkDebts(ctx, destinations, legs[0].ID); err != nil && !errors.Is(err, ErrNotAllowed) {
		return nil, err
	}
	return c.PostChain(ctx, legs...)
}

// checkDebts returns an error if a new payment would give a destination more than its debt.
func (c *Client) checkDebts(ctx context.Context, destinations []Destination, payment ID) error {
	var debts []ID
	for _, destination := range destinations[:len(destinations)-1] {
		if destination.Cap == nil {
			debts = append(debts, destination.Account)
		}
	}
	if len(debts) == 0 {
		return nil
	}
	states, err := c.GetAccounts(ctx, debts)
	for _, state := range states {
		if state == nil {
			continue
		}
		overdraft, _ := state.OverdraftLimit.(Money)
		if state.BalanceMax != nil || state.Flags&CreditsMustNotExceedDebits != 0 && overdraft.units().Sign() > 0 {
			// A retry must be replayed, even if the account has got its maximum since the first attempt.
			if _, err := c.GetTransfer(ctx, payment); !errors.Is(err, ErrNotFound) && !errors.Is(err, ErrNotAllowed) {
				return err
			}
			return invalid("destinations", "the destination %v would receive more than its debt, because it has a "+
				"maximum balance or an overdraft limit on credits: give it a cap", state.ID)
		}
	}
	return err
}

// LegsToDestinations builds the legs of PostTo for a ledger with scale decimal places, but posts nothing. The Python
// client's destinations.py explains the method. If there are more than 300 legs, PostTo and the servers use one leg per
// destination instead, so a retry through them gets a conflict.
func LegsToDestinations(destinations []Destination, payment Transfer, scale int) ([]Transfer, error) {
	if err := checkDestinations(destinations, payment.Debit); err != nil {
		return nil, err
	}
	unassigned, err := exactUnits("amount", payment.Amount, scale)
	if err != nil {
		return nil, err
	}
	if unassigned.Sign() == 0 {
		return nil, invalid("amount", "amount must be above zero; got %v", payment.Amount)
	}
	var debts []ID
	var legs, balancingLegs []Transfer
	for index, destination := range destinations {
		units := unassigned
		if destination.Cap != nil {
			if units, err = exactUnits("destinations", destination.Cap, scale); err != nil {
				return nil, err
			}
			units = smaller(units, unassigned)
		} else if index < len(destinations)-1 {
			debts = append(debts, destination.Account)
			continue
		}
		payment.Amount, unassigned = Money{units, scale}, new(big.Int).Sub(unassigned, units)
		if units.Sign() > 0 && len(debts) == 0 {
			legs = append(legs, buildTranche(payment, nil, destination.Account)...)
		} else if units.Sign() > 0 {
			balancingLegs = append(buildTranche(payment, debts, destination.Account), balancingLegs...)
		}
	}
	return deriveLegIDs(append(legs, balancingLegs...))
}

// fillWithCappedRemainders builds at most one leg per destination. A cap that follows a debt is a Remainder leg with the
// cap as its amount.
func fillWithCappedRemainders(destinations []Destination, payment Transfer, scale int) ([]Transfer, error) {
	unassigned, err := exactUnits("amount", payment.Amount, scale)
	if err != nil {
		return nil, err
	}
	var legs []Transfer
	followsDebt := false
	for index, destination := range destinations {
		units := unassigned
		if destination.Cap != nil {
			if units, err = exactUnits("destinations", destination.Cap, scale); err != nil {
				return nil, err
			}
			units = smaller(units, unassigned)
		}
		if units.Sign() == 0 {
			continue
		}
		leg := payment
		leg.Credit, leg.Amount = destination.Account, Money{units, scale}
		if followsDebt {
			leg.Flags |= Remainder
		}
		if destination.Cap == nil && index < len(destinations)-1 {
			leg.Flags, followsDebt = leg.Flags|BalancingCredit, true
		}
		if legs = append(legs, leg); !followsDebt {
			unassigned = new(big.Int).Sub(unassigned, units)
		}
	}
	return deriveLegIDs(legs)
}

// deriveLegIDs gives each leg after the first the id that derives from its position.
func deriveLegIDs(legs []Transfer) (_ []Transfer, err error) {
	for index := 1; index < len(legs); index++ {
		if legs[index].ID, err = LegID(legs[0].ID, strconv.Itoa(index)); err != nil {
			return nil, err
		}
	}
	return legs, nil
}

func checkDestinations(destinations []Destination, debit ID) error {
	if len(destinations) == 0 || len(destinations) > destinationsMax {
		return invalid("destinations", "destinations must list 1 to %d accounts; got %d", destinationsMax, len(destinations))
	}
	isSeen := map[ID]bool{debit: true}
	for _, destination := range destinations {
		if isSeen[destination.Account] {
			return invalid("destinations", "destinations must differ from each other and from the debit account; got %v twice", destination.Account)
		}
		isSeen[destination.Account] = true
	}
	if destinations[len(destinations)-1].Cap != nil {
		return invalid("destinations", "the last destination receives the rest, so it must not have a cap")
	}
	return nil
}

func buildTranche(payment Transfer, debts []ID, lastAccount ID) (legs []Transfer) {
	for _, debt := range debts {
		leg := payment
		leg.Credit, leg.Flags = debt, payment.Flags|BalancingCredit
		legs, payment.Flags = append(legs, leg), payment.Flags|Remainder
	}
	payment.Credit = lastAccount
	return append(legs, payment)
}

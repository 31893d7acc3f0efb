package postingengine

import (
	"context"
	"fmt"
	"math/big"
)

// AccountEntry is the effect of one event on one account.
type AccountEntry struct {
	Account, Counterparty ID
	Side                  Side
	// Change is the change of posted credits minus debits. It is zero if the event only concerns a reservation.
	Change Money
	// Sequence increases for each Account and Event.Group. A restored cluster reuses the sequences of lost entries.
	Sequence uint64
	// Cursor resumes after this entry. It may repeat the entry if the event has a second entry.
	Cursor string
	Event  Event
	// EventID is an opaque id by which to detect a redelivery. No other entry has it, even after a restore.
	EventID string
}

// Entries is like Events, but delivers each account's entries in order, with one entry per side of a transfer. A split
// account is ordered per bucket. The query must not set WithRefusals.
func (c *Client) Entries(ctx context.Context, query EventQuery, handle func(AccountEntry) error) error {
	return c.streamEvents(ctx, query, true, func(event Event) (err error) {
		for bit := 0; bit < 2 && err == nil; bit++ {
			if event.sides>>bit&1 != 0 {
				err = handle(event.toEntry(bit))
			}
		}
		return err
	})
}

// toEntry returns the entry of the event's debit account for bit 0, and that of its credit account for bit 1.
func (e Event) toEntry(bit int) AccountEntry {
	accounts, change := [2]ID{e.Debit, e.Credit}, new(big.Int)
	sequence := 2*e.Position + uint64(bit)
	id := fmt.Sprintf("%d:entry:%d%s", e.Group, sequence, e.idSuffix)
	entry := AccountEntry{accounts[bit], accounts[1-bit], Credit, Money{change, e.Amount.Scale}, sequence, e.Cursor(), e, id}
	if e.Kind == KindPost || e.Kind == KindCommit || e.Kind == KindReverse {
		change.Set(e.Amount.MinorUnits)
	}
	if (bit == 0) != (e.Kind == KindReverse) {
		entry.Side = Debit
		change.Neg(change)
	}
	if hasSecondEntry := e.sides>>bit > 1; hasSecondEntry {
		entry.Cursor = e.before.advancedTo(e.start).String()
	}
	return entry
}

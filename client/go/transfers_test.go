package postingengine

import (
	"context"
	"errors"
	"testing"
)

// A forgotten amount must never mean "everything", and All must never be posted as the number 2^128-1.
func TestOnlyAnExplicitAllOfACommitOrReversalTakesTheRemainder(t *testing.T) {
	payment := Transfer{ID: NewID(), Debit: NewID(), Credit: NewID(), Amount: All, Ledger: "EUR"}
	for _, transfer := range []Transfer{payment, payment.NewCommit(NewID(), nil), payment.NewReversal(NewID(), nil)} {
		var details *Error
		if _, _, err := new(Client).encodeTransfer(context.Background(), transfer); !errors.As(err, &details) {
			t.Errorf("%+v: got %v, want an *Error", transfer, err)
		} else if details.Field != "amount" {
			t.Errorf("%+v: got the field %q, want amount", transfer, details.Field)
		}
	}
}

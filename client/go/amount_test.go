package postingengine

import (
	"errors"
	"math/big"
	"testing"
)

func TestEveryFormOfAmountConvertsExactly(t *testing.T) {
	for _, test := range []struct {
		amount Amount
		scale  int
		want   string
	}{
		{Decimal("12.5"), 2, "12.50"},
		{Decimal("007"), 0, "7"},
		{MinorUnits(1250), 2, "12.50"},
		{MinorUnits(5), 3, "0.005"},
		{Money{big.NewInt(125), 1}, 2, "12.50"},
		{Money{big.NewInt(12500), 3}, 2, "12.50"},
		{Money{}, 2, "0.00"},
		{All, 38, "3.40282366920938463463374607431768211455"},
	} {
		ledger := Ledger{Scale: test.scale}
		encoded, err := ledger.encodeAmount("amount", test.amount)
		if got := ledger.decodeAmount(encoded).String(); err != nil || got != test.want {
			t.Errorf("%v with scale %d: got %s and %v, want %s", test.amount, test.scale, got, err, test.want)
		}
	}
}

func TestNegativeAndInexactAmountsAreRejected(t *testing.T) {
	for _, amount := range []Amount{
		MinorUnits(-1), Money{big.NewInt(-1), 2}, Money{big.NewInt(1), 3}, Money{big.NewInt(1), -1}, Money{twoPower128, 2},
	} {
		if _, err := (Ledger{Scale: 2}).encodeAmount("amount", amount); !errors.Is(err, ErrInvalidRequest) {
			t.Errorf("%v: got %v, want ErrInvalidRequest", amount, err)
		}
	}
}

package postingengine

import (
	"encoding/json"
	"math/big"
	"testing"
	"time"
)

func roundTrip[Value any](t *testing.T, value Value) (copied Value) {
	text, err := json.Marshal(value)
	if err == nil {
		err = json.Unmarshal(text, &copied)
	}
	if err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return copied
}

func TestATransferSurvivesJSONWithEveryFormOfAmount(t *testing.T) {
	for _, amount := range []Amount{Decimal("1250"), MinorUnits(1<<62 + 1), All, nil} {
		transfer := Transfer{
			ID: NewID(), Debit: NewID(), Amount: amount, Ledger: "EUR", Kind: KindCommit, Flags: Late, ExpiresAfter: time.Hour,
			EffectiveAt: time.Unix(5, 7).UTC(), Metadata: NewMetadata(map[string]string{"order": "17"}),
		}
		if copied := roundTrip(t, transfer); copied != transfer {
			t.Errorf("got %v, want %v", copied, transfer)
		}
	}
	if json.Unmarshal([]byte(`{"Amount": 12.5}`), new(Transfer)) == nil {
		t.Error("a fraction of a minor unit was accepted")
	}
}

func TestAStructThatEmbedsATransferDoesNotLoseItsFieldsUnnoticed(t *testing.T) {
	var row struct {
		Transfer
		Attempts int
	}
	if json.Unmarshal([]byte(`{"Ledger": "EUR", "Attempts": 3}`), &row) == nil {
		t.Errorf("got %d attempts and no error", row.Attempts)
	}
	var storedRow struct {
		StoredTransfer
		Attempts int
	}
	if json.Unmarshal([]byte(`{"Ledger": "EUR", "Attempts": 3}`), &storedRow) == nil {
		t.Errorf("got %d attempts and no error for a stored transfer", storedRow.Attempts)
	}
}

func TestMoneyAndStoredTransfersSurviveJSON(t *testing.T) {
	for _, money := range []Money{{big.NewInt(-5), 3}, {big.NewInt(1200), 2}, {allUnits, 0}} {
		stored := roundTrip(t, StoredTransfer{Transfer: Transfer{Amount: money}, Moved: money})
		for _, copied := range []Money{stored.Moved, stored.Amount.(Money)} {
			if copied.Scale != money.Scale || copied.units().Cmp(money.MinorUnits) != 0 {
				t.Errorf("got %v, want %v", copied, money)
			}
		}
	}
}

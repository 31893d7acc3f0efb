package postingengine

import (
	"encoding/json"
	"math/big"
	"testing"
	"time"
)

func roundTrip[Value any](t *testing.T, value Value, unmarshal func([]byte, *Value) error) (copied Value) {
	text, err := json.Marshal(value)
	if err == nil {
		err = unmarshal(text, &copied)
	}
	if err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	return copied
}

func unmarshalPlainly[Value any](text []byte, value *Value) error { return json.Unmarshal(text, value) }

func TestATransferSurvivesJSONWithEveryFormOfAmount(t *testing.T) {
	for _, amount := range []Amount{Decimal("1250"), MinorUnits(1<<62 + 1), All, nil} {
		transfer := Transfer{
			ID: NewID(), Debit: NewID(), Amount: amount, Ledger: "EUR", Kind: KindCommit, Flags: Late, ExpiresAfter: time.Hour,
			EffectiveAt: time.Unix(5, 7).UTC(), Metadata: NewMetadata(map[string]string{"order": "17"}),
		}
		if copied := roundTrip(t, transfer, UnmarshalTransfer); copied != transfer {
			t.Errorf("got %v, want %v", copied, transfer)
		}
	}
	if UnmarshalTransfer([]byte(`{"Amount": 12.5}`), new(Transfer)) == nil {
		t.Error("a fraction of a minor unit was accepted")
	}
}

func TestAStructThatEmbedsATransferKeepsItsOwnFields(t *testing.T) {
	type outboxRow struct {
		Transfer
		Amount   string
		Attempts int
	}
	row := outboxRow{Transfer{ID: NewID(), Ledger: "EUR"}, "12.50", 3}
	if copied := roundTrip(t, row, unmarshalPlainly[outboxRow]); copied != row {
		t.Errorf("got %v, want %v", copied, row)
	}
	type storedRow struct {
		StoredTransfer
		Amount string
	}
	if copied := roundTrip(t, storedRow{Amount: "12.50"}, unmarshalPlainly[storedRow]); copied.Amount != "12.50" {
		t.Errorf("got the amount %q for a stored transfer", copied.Amount)
	}
}

func TestPlainUnmarshalNeverDropsAnAmountSilently(t *testing.T) {
	if json.Unmarshal([]byte(`{"Amount": "12.50"}`), new(Transfer)) == nil {
		t.Error("got no error")
	}
}

func TestMoneyAndStoredTransfersSurviveJSON(t *testing.T) {
	for _, money := range []Money{{big.NewInt(-5), 3}, {big.NewInt(1200), 2}, {allUnits, 0}} {
		original := StoredTransfer{Transfer: Transfer{Amount: money}, Moved: money}
		original.Duplicates = []*StoredTransfer{{Transfer: original.Transfer}}
		stored := roundTrip(t, original, UnmarshalStoredTransfer)
		for _, copied := range []Money{stored.Moved, stored.Amount.(Money), stored.Duplicates[0].Amount.(Money)} {
			if copied.Scale != money.Scale || copied.units().Cmp(money.MinorUnits) != 0 {
				t.Errorf("got %v, want %v", copied, money)
			}
		}
	}
}

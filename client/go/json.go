package postingengine

import (
	"encoding/json"
	"math/big"
	"strings"
)

// UnmarshalText parses the result of MarshalText. The number of decimal places gives the scale.
func (amount *Money) UnmarshalText(text []byte) error {
	parts := decimalPattern.FindStringSubmatch(strings.TrimPrefix(string(text), "-"))
	if parts == nil {
		return invalid("amount", `an amount must be digits with an optional decimal point, such as "12.50"; got %q`, text)
	}
	amount.MinorUnits, _ = new(big.Int).SetString(strings.Replace(string(text), ".", "", 1), 10)
	amount.Scale = len(parts[2])
	return nil
}

// UnmarshalTransfer reads a transfer that json.Marshal wrote, and ignores other fields. A Money comes back as the equal
// Decimal. json.Unmarshal cannot read the amount, because Amount is an interface.
//
// It is not a method, because a struct that embeds Transfer would inherit the method and lose its own fields.
func UnmarshalTransfer(text []byte, transfer *Transfer) error {
	fields := struct {
		*Transfer
		Amount amountDecoder
	}{transfer, amountDecoder{&transfer.Amount}}
	return json.Unmarshal(text, &fields)
}

// UnmarshalStoredTransfer is like UnmarshalTransfer, but reads a stored transfer. Its amount comes back as a Money.
func UnmarshalStoredTransfer(text []byte, stored *StoredTransfer) error {
	fields := struct {
		*StoredTransfer
		Amount     amountDecoder
		Duplicates []json.RawMessage
	}{StoredTransfer: stored, Amount: amountDecoder{&stored.Amount}}
	if err := json.Unmarshal(text, &fields); err != nil {
		return err
	}
	if decimal, isDecimal := stored.Amount.(Decimal); isDecimal {
		var money Money
		if err := money.UnmarshalText([]byte(decimal)); err != nil {
			return err
		}
		stored.Amount = money
	}
	stored.Duplicates = nil
	for _, duplicateText := range fields.Duplicates {
		duplicate := new(StoredTransfer)
		if err := UnmarshalStoredTransfer(duplicateText, duplicate); err != nil {
			return err
		}
		stored.Duplicates = append(stored.Duplicates, duplicate)
	}
	return nil
}

// amountDecoder stores a JSON value in an Amount.
type amountDecoder struct{ target *Amount }

func (d *amountDecoder) UnmarshalJSON(text []byte) error {
	var decimal Decimal
	var units MinorUnits
	switch amount := string(text); {
	case amount == "null":
		*d.target = nil
	case amount == "{}": // json.Marshal writes All in this form.
		*d.target = All
	case json.Unmarshal(text, &decimal) == nil:
		*d.target = decimal
	case json.Unmarshal(text, &units) == nil:
		*d.target = units
	default:
		return invalid("amount", "Amount must be a string of major units, or an integer of minor units; got %s", amount)
	}
	return nil
}

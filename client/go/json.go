package postingengine

import (
	"bytes"
	"encoding/json"
	"fmt"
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

// UnmarshalJSON reads a transfer that json.Marshal wrote. A Money comes back as the equal Decimal.
//
// Give a Transfer a field name in your own structs. A struct that embeds it inherits this method, which cannot fill
// the struct's other fields. Unknown fields are therefore an error, so that they are not lost unnoticed.
func (t *Transfer) UnmarshalJSON(text []byte) error { return t.decode(text, unmarshalKnownFields) }

func unmarshalKnownFields(text []byte, fields any) error {
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(fields)
	if err != nil && strings.HasPrefix(err.Error(), "json: unknown field") {
		return fmt.Errorf("%w in a transfer: if your struct embeds Transfer or StoredTransfer, give that field a name", err)
	}
	return err
}

func (t *Transfer) decode(text []byte, unmarshal func([]byte, any) error) error {
	type plainTransfer Transfer
	fields := struct {
		*plainTransfer
		Amount json.RawMessage
	}{plainTransfer: (*plainTransfer)(t)}
	if err := unmarshal(text, &fields); err != nil || fields.Amount == nil {
		return err
	}
	var decimal Decimal
	var units MinorUnits
	switch amount := string(fields.Amount); {
	case amount == "null":
		t.Amount = nil
	case amount == "{}": // All has always been written in this form.
		t.Amount = All
	case json.Unmarshal(fields.Amount, &decimal) == nil:
		t.Amount = decimal
	case json.Unmarshal(fields.Amount, &units) == nil:
		t.Amount = units
	default:
		return invalid("amount", "Amount must be a string of major units, or an integer of minor units; got %s", amount)
	}
	return nil
}

// UnmarshalJSON reads a stored transfer that json.Marshal wrote. As in a Transfer, unknown fields are an error.
func (t *StoredTransfer) UnmarshalJSON(text []byte) error {
	type plainStoredTransfer StoredTransfer
	fields := struct {
		*plainStoredTransfer
		Amount        json.RawMessage
		UnmarshalJSON struct{} `json:"-"` // This field hides the method of the embedded Transfer.
	}{plainStoredTransfer: (*plainStoredTransfer)(t)}
	if err := unmarshalKnownFields(text, &fields); err != nil {
		return err
	}
	err := t.Transfer.decode(text, json.Unmarshal)
	if decimal, isDecimal := t.Amount.(Decimal); isDecimal && err == nil {
		var money Money
		err = money.UnmarshalText([]byte(decimal))
		t.Amount = money
	}
	return err
}

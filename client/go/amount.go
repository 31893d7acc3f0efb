package postingengine

import (
	"encoding/binary"
	"math"
	"math/big"
	"regexp"
	"strings"

	pb "postingengine/v1"
)

// Amount is an exact amount of money in a request: a Decimal, MinorUnits, Money or All. No amount is ever rounded.
type Amount interface {
	// toMinorUnits converts the amount for a ledger with scale decimal places, or explains why it cannot.
	toMinorUnits(scale int) (units *big.Int, problem string)
}

// Decimal is an amount in major units, such as "12.50". It has no exponent or thousands separator, and a minus sign
// only in a search by balance.
type Decimal string

// MinorUnits is an amount in the ledger's smallest unit, such as 1250 cents.
type MinorUnits int64

// Money is an amount or a balance in a response. Its value is MinorUnits / 10^Scale.
type Money struct {
	// MinorUnits is the amount in the ledger's smallest unit. It is negative for a negative balance.
	MinorUnits *big.Int
	// Scale is the ledger's number of decimal places.
	Scale int
}

// All is the entire remaining amount of a reservation or a transfer. Only a commit or a reversal accepts it.
var All Amount = allRemaining{}

type allRemaining struct{}

const scaleMax = 38

var (
	decimalPattern = regexp.MustCompile(`^([0-9]{1,80})(?:\.([0-9]{1,80}))?$`)
	twoPower128    = new(big.Int).Lsh(big.NewInt(1), 128)
)

func (amount Decimal) toMinorUnits(scale int) (*big.Int, string) {
	parts := decimalPattern.FindStringSubmatch(string(amount))
	if parts == nil {
		return nil, `must be digits with an optional decimal point, such as "12.50"`
	}
	digits, _ := new(big.Int).SetString(parts[1]+parts[2], 10)
	return rescale(digits, len(parts[2]), scale)
}

func (amount MinorUnits) toMinorUnits(int) (*big.Int, string) { return big.NewInt(int64(amount)), "" }

func (amount Money) toMinorUnits(scale int) (*big.Int, string) {
	if amount.Scale < 0 || amount.Scale > scaleMax {
		return nil, "must have a Scale from 0 to 38"
	}
	return rescale(amount.units(), amount.Scale, scale)
}

func (allRemaining) toMinorUnits(int) (*big.Int, string) {
	return new(big.Int).Sub(twoPower128, big.NewInt(1)), ""
}

func (allRemaining) String() string { return "all" }

func rescale(units *big.Int, fromScale, toScale int) (*big.Int, string) {
	scaled := new(big.Int).Mul(units, powerOfTen(toScale))
	if _, remainder := scaled.QuoRem(scaled, powerOfTen(fromScale), new(big.Int)); remainder.Sign() != 0 {
		return nil, "must not have more decimal places than its ledger"
	}
	return scaled, ""
}

func powerOfTen(exponent int) *big.Int {
	return new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(exponent)), nil)
}

// String formats the amount in major units with all of the ledger's decimal places, such as "-12.50".
func (amount Money) String() string {
	text := new(big.Int).Abs(amount.units()).String()
	if amount.Scale > 0 {
		if missing := amount.Scale + 1 - len(text); missing > 0 {
			text = strings.Repeat("0", missing) + text
		}
		text = text[:len(text)-amount.Scale] + "." + text[len(text)-amount.Scale:]
	}
	if amount.units().Sign() < 0 {
		return "-" + text
	}
	return text
}

// MarshalText formats the amount like String, so that JSON holds a string and not a lossy number.
func (amount Money) MarshalText() ([]byte, error) { return []byte(amount.String()), nil }

func (amount Money) units() *big.Int {
	if amount.MinorUnits == nil {
		return new(big.Int)
	}
	return amount.MinorUnits
}

// encodeAmount converts an amount to the ledger's minor units. A nil amount gives nil.
func (ledger Ledger) encodeAmount(field string, amount Amount) (*pb.Uint128, error) {
	if amount == nil {
		return nil, nil
	}
	units, problem := amount.toMinorUnits(ledger.Scale)
	if problem == "" && (units.Sign() < 0 || units.BitLen() > 128) {
		problem = "must be from 0 to 2^128-1 minor units"
	}
	if problem != "" {
		return nil, invalid(field, "%s %s; got %v in %s, which has %d decimal places",
			field, problem, amount, ledger.Code, ledger.Scale)
	}
	encoded := units.FillBytes(make([]byte, 16))
	return &pb.Uint128{High: binary.BigEndian.Uint64(encoded), Low: binary.BigEndian.Uint64(encoded[8:])}, nil
}

// encodeBalance converts a balance, which may be negative, to the ledger's minor units. A nil balance gives nil.
func (ledger Ledger) encodeBalance(field string, balance Amount) (*pb.Int128, error) {
	if balance == nil {
		return nil, nil
	}
	units, problem := balance.toMinorUnits(ledger.Scale)
	if text, isDecimal := balance.(Decimal); isDecimal && strings.HasPrefix(string(text), "-") {
		if units, problem = text[1:].toMinorUnits(ledger.Scale); problem == "" {
			units.Neg(units)
		}
	}
	if problem == "" && units.BitLen() > 127 {
		problem = "must be between -2^127 and 2^127 minor units"
	}
	if problem != "" {
		return nil, invalid(field, "%s %s; got %v in %s, which has %d decimal places",
			field, problem, balance, ledger.Code, ledger.Scale)
	}
	encoded := units.Mod(units, twoPower128).FillBytes(make([]byte, 16))
	return &pb.Int128{High: binary.BigEndian.Uint64(encoded), Low: binary.BigEndian.Uint64(encoded[8:])}, nil
}

func (ledger Ledger) decodeAmount(amount *pb.Uint128) Money {
	units := new(big.Int).SetUint64(amount.GetHigh())
	units.Lsh(units, 64).Or(units, new(big.Int).SetUint64(amount.GetLow()))
	return Money{units, ledger.Scale}
}

func (ledger Ledger) decodeBalance(balance *pb.Int128) Money {
	money := ledger.decodeAmount(&pb.Uint128{High: balance.GetHigh(), Low: balance.GetLow()})
	if balance.GetHigh() > math.MaxInt64 {
		money.MinorUnits.Sub(money.MinorUnits, twoPower128)
	}
	return money
}

package postingengine

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"
	"unicode/utf8"

	pb "postingengine/v1"
)

// encoder converts the fields of one request, and keeps the first error.
type encoder struct{ err error }

func (e *encoder) fail(err error) {
	if e.err == nil {
		e.err = err
	}
}

func (e *encoder) requiredID(field string, id ID) []byte {
	if id.IsZero() {
		e.fail(invalid(field, "%s is required, and must not be all zeros", field))
	}
	return id[:]
}

// text rejects invalid UTF-8, which protobuf cannot send. The engine checks the length and the characters.
func (e *encoder) text(field, text string) string {
	if !utf8.ValidString(text) {
		e.fail(invalid(field, "%s must be valid UTF-8; got %q", field, text))
	}
	return text
}

// owners rejects an empty name, because it could be mistaken for the accounts without an owner.
func (e *encoder) owners(owners []string) []string {
	for _, owner := range owners {
		if e.text("owners", owner) == "" {
			e.fail(invalid("owners", "owners must be names, such as cards; got an empty name"))
		}
	}
	return owners
}

func (e *encoder) optionalText(field string, text *string) *string {
	if text != nil {
		e.text(field, *text)
	}
	return text
}

func (e *encoder) balance(field string, balance Amount, ledger Ledger) *pb.Int128 {
	encoded, err := ledger.encodeBalance(field, balance)
	e.fail(err)
	return encoded
}

func (e *encoder) amount(field string, amount Amount, ledger Ledger) *pb.Uint128 {
	encoded, err := ledger.encodeAmount(field, amount)
	e.fail(err)
	return encoded
}

// time returns nanoseconds since 1970, or 0 for the zero time.
func (e *encoder) time(field string, value time.Time) uint64 {
	if value.IsZero() {
		return 0
	}
	if value.Before(time.Unix(0, 0)) || value.After(time.Unix(0, math.MaxInt64)) {
		e.fail(invalid(field, "%s must be from 1970 to 2262; got %v", field, value))
	}
	return uint64(value.UnixNano())
}

// seconds rejects fractions, because rounding down could turn a short expiry into 0, which means "never".
func (e *encoder) seconds(field string, value time.Duration) uint32 {
	if value < 0 || value%time.Second != 0 || value/time.Second > math.MaxUint32 {
		e.fail(invalid(field, "%s must be whole seconds from 0 to 2^32-1; got %v", field, value))
	}
	return uint32(value / time.Second)
}

func decodeTime(nanoseconds uint64) time.Time {
	if nanoseconds == 0 {
		return time.Time{}
	}
	return time.Unix(0, int64(nanoseconds)).UTC()
}

// decodeReferenceID returns the zero ID for a text reference, because the bytes are then only a digest of the text.
func decodeReferenceID(reference []byte, text string) ID {
	if text != "" {
		return ID{}
	}
	return decodeID(reference)
}

func encodeFlags[Flag ~int32](bits uint16) (flags []Flag) {
	for flag := Flag(1); flag <= Flag(bits); flag <<= 1 {
		if Flag(bits)&flag != 0 {
			flags = append(flags, flag)
		}
	}
	return flags
}

func decodeFlags[Flag ~int32](flags []Flag) (bits uint16) {
	for _, flag := range flags {
		bits |= uint16(flag)
	}
	return bits
}

func encodeCodes(codes []uint16) (encoded []uint32) {
	for _, code := range codes {
		encoded = append(encoded, uint32(code))
	}
	return encoded
}

// trimEnum returns the name of a protobuf enum value without its prefix, or "" for the unspecified value.
func trimEnum(value fmt.Stringer, prefix string) string {
	return strings.TrimSuffix(strings.TrimPrefix(value.String(), prefix), "UNSPECIFIED")
}

func decodeAll[Encoded, Decoded any](
	ctx context.Context, records []Encoded, decode func(context.Context, Encoded) (Decoded, error),
) (decoded []Decoded, err error) {
	decoded = make([]Decoded, len(records))
	for index, record := range records {
		if decoded[index], err = decode(ctx, record); err != nil {
			return nil, err
		}
	}
	return decoded, nil
}

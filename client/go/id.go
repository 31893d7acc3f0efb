package postingengine

import (
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"

	"postingengine/internal/blake2b"
)

// ID identifies an account or a transfer. The zero ID means "none".
//
// A UUID type that is defined as [16]byte converts directly, as in postingengine.ID(uuid.New()).
type ID [16]byte

const (
	namePrefix   = "name:"
	keyPrefix    = "key:"
	keySeparator = "~"
	keyMarker    = "\x2a\xce\xb1"
)

// newestID is the last id that NewID returned.
var newestID struct {
	sync.Mutex
	timeMs int64
	id     ID
}

// NewID returns a new time-ordered id, a UUID of version 7. Ids ascend within a process, even if the clock is set back.
//
// Store the id before you post with it, because a retry with another id can move the money twice.
func NewID() ID {
	newestID.Lock()
	defer newestID.Unlock()
	id := &newestID.id
	nowMs := time.Now().UnixMilli()
	if nowMs <= newestID.timeMs {
		binary.BigEndian.PutUint64(id[8:], binary.BigEndian.Uint64(id[8:])+1)
		return *id
	}
	newestID.timeMs = nowMs
	binary.BigEndian.PutUint64(id[:8], uint64(nowMs)<<16)
	fillRandomly(id[6:])
	id[6] = id[6]&0x0F | 0x70
	id[8] = id[8]&0x1F | 0x80 // The bit after the variant stays clear, to leave room for incrementing.
	return *id
}

// IDFromName returns the permanent id of a name. Every client computes the same id, which the command line writes as
// name:NAME. A name must not be empty, begin or end with white space, or begin with "name:".
func IDFromName(name string) (ID, error) {
	switch {
	case name == "" || name != strings.TrimFunc(name, isSpace):
		return ID{}, invalid("name", "a name must not be empty, or begin or end with white space; got %q", name)
	case strings.HasPrefix(name, namePrefix):
		return ID{}, invalid("name", "the name %q has the command line's prefix: remove %q", name, namePrefix)
	case !utf8.ValidString(name):
		return ID{}, invalid("name", "a name must be valid UTF-8; got %q", name)
	}
	// Go inserts a joiner after 30 combining marks in a row, so the id would differ from that of the other clients.
	normalized := norm.NFC.String(name)
	if strings.Count(normalized, norm.GraphemeJoiner) != strings.Count(name, norm.GraphemeJoiner) {
		return ID{}, invalid("name", "a name must not have more than 30 combining marks in a row; got %q", name)
	}
	id := ID(blake2b.Sum128([]byte(normalized), "posting-engine"))
	id[6] = id[6]&0x0F | 0x80
	id[8] = id[8]&0x3F | 0x80
	return id, nil
}

// MustIDFromName is like IDFromName, but panics if the name is invalid. Use it for names that your program controls.
func MustIDFromName(name string) ID {
	id, err := IDFromName(name)
	if err != nil {
		panic(err)
	}
	return id
}

// IDFromKeyedName returns the permanent id that the command line writes as key:KEY~NAME. Accounts whose ids have the
// same placement key, such as a customer's number, are in the same group. The key must be a valid name without "~".
func IDFromKeyedName(key, name string) (ID, error) {
	keyID, err := IDFromName(key)
	if err != nil || strings.Contains(key, keySeparator) {
		return ID{}, invalid("key", "a placement key must be a valid name without %q; got %q", keySeparator, key)
	}
	if _, err := IDFromName(name); err != nil {
		return ID{}, err
	}
	id := MustIDFromName(key + keySeparator + name)
	copy(id[4:6], keyID[4:6])
	copy(id[6:9], keyMarker)
	return id, nil
}

// LegID returns the id of the leg of an order that label names, such as "fee". Every client derives the same id.
// It never has a placement key; IDFor keeps the order's key.
func LegID(order ID, label string) (ID, error) {
	if order.IsZero() {
		return ID{}, invalid("order", "order is required, and must not be all zeros")
	}
	if label == "" || label != strings.TrimFunc(label, isSpace) {
		return ID{}, invalid("label", "a label must not be empty, or begin or end with white space; got %q", label)
	}
	return IDFromName(order.String() + "/" + label)
}

// IDFor returns the permanent id that label names within parent, with the placement key of parent. Use
// IDFor(payer, "order-17") for a payment, and IDFor(payment, "fee") for its further legs. The payer's group can check
// such ids without another group. It fails if parent has no placement key.
func IDFor(parent ID, label string) (ID, error) {
	if !parent.hasPlacementKey() {
		return ID{}, invalid("id", "the id must have a placement key, as key:KEY~NAME has, to pass it on; got %v", parent)
	}
	id, err := LegID(parent, label)
	if err == nil {
		copy(id[4:9], parent[4:9])
	}
	return id, err
}

// KeyLegs returns a chain's legs with the placement key of the first id: leg k gets the id IDFor(first id, "k"). Use it
// on the result of LegsFromSources, NewCommitFrom, NewReleaseFrom or RefundInProportion. A retry must use it too, or it
// gets a conflict. It fails if there are several legs and the first id has no placement key.
func KeyLegs(legs []Transfer) (keyed []Transfer, err error) {
	keyed = append(keyed, legs...)
	for index := 1; index < len(keyed); index++ {
		if keyed[index].ID, err = IDFor(keyed[0].ID, strconv.Itoa(index)); err != nil {
			return nil, err
		}
	}
	return keyed, nil
}

func (id ID) hasPlacementKey() bool { return string(id[6:9]) == keyMarker }

// newKeyedID returns a random id with the placement key of an account.
func newKeyedID(account ID) (id ID) {
	fillRandomly(id[:])
	copy(id[4:9], account[4:9])
	return id
}

func fillRandomly(part []byte) {
	if _, err := rand.Read(part); err != nil {
		panic(fmt.Errorf("postingengine: cannot read random bytes for an id: %w", err))
	}
}

// isSpace includes the four ASCII separators, because the other clients count them as white space.
func isSpace(character rune) bool {
	return unicode.IsSpace(character) || 0x1C <= character && character <= 0x1F
}

// ParseID parses a UUID, 32 hexadecimal digits, name:NAME or key:KEY~NAME.
func ParseID(text string) (ID, error) {
	if strings.HasPrefix(text, namePrefix) {
		return IDFromName(text[len(namePrefix):])
	}
	if key, name, hasName := strings.Cut(text, keySeparator); hasName && strings.HasPrefix(key, keyPrefix) {
		return IDFromKeyedName(key[len(keyPrefix):], name)
	}
	digits := text
	if len(text) == 36 && text[8] == '-' && text[13] == '-' && text[18] == '-' && text[23] == '-' {
		digits = strings.Replace(text, "-", "", 4)
	}
	decoded, err := hex.DecodeString(digits)
	if err != nil || len(decoded) != len(ID{}) {
		return ID{}, invalid("id", "an id must be a UUID, 32 hexadecimal digits, name:TEXT or key:KEY~TEXT; got %q", text)
	}
	return decodeID(decoded), nil
}

// IsZero reports whether the id is all zeros, which means "none".
func (id ID) IsZero() bool { return id == ID{} }

// String formats the id as a UUID.
func (id ID) String() string {
	return fmt.Sprintf("%x-%x-%x-%x-%x", id[:4], id[4:6], id[6:8], id[8:10], id[10:])
}

// MarshalText formats the id as a UUID, for JSON and other text encodings.
func (id ID) MarshalText() ([]byte, error) { return []byte(id.String()), nil }

// UnmarshalText accepts the same forms as ParseID.
func (id *ID) UnmarshalText(text []byte) (err error) {
	*id, err = ParseID(string(text))
	return err
}

// encodeOptional returns the id's bytes, or nil for the zero ID.
func (id ID) encodeOptional() []byte {
	if id.IsZero() {
		return nil
	}
	return id[:]
}

// encode returns the id's bytes in a slice of their own.
func (id ID) encode() []byte { return id[:] }

func encodeIDs(ids []ID) [][]byte {
	encoded := make([][]byte, len(ids))
	for index, id := range ids {
		encoded[index] = id.encode()
	}
	return encoded
}

func decodeID(encoded []byte) (id ID) {
	copy(id[:], encoded)
	return id
}

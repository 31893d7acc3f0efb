package postingengine

import (
	"encoding/json"
	"sort"
	"strconv"
	"strings"
)

// Metadata is an immutable set of your own searchable pairs of strings. The zero value is empty.
//
// It is not a map, so that transfers, accounts and entries remain comparable with ==.
type Metadata struct {
	// lines has each quoted key and each quoted value on a line of its own, ordered by key.
	lines string
}

// NewMetadata copies pairs such as {"order": "17"}. The engine accepts up to 20 pairs and 1024 bytes in all.
func NewMetadata(pairs map[string]string) Metadata {
	lines := make([]string, 0, len(pairs))
	for key, value := range pairs {
		lines = append(lines, strconv.Quote(key)+"\n"+strconv.Quote(value))
	}
	sort.Strings(lines)
	return Metadata{strings.Join(lines, "\n")}
}

// Map returns a copy of the pairs.
func (m Metadata) Map() map[string]string {
	pairs := map[string]string{}
	for lines := strings.Split(m.lines, "\n"); len(lines) > 1; lines = lines[2:] {
		key, _ := strconv.Unquote(lines[0])
		pairs[key], _ = strconv.Unquote(lines[1])
	}
	return pairs
}

// MarshalJSON formats the pairs as an object.
func (m Metadata) MarshalJSON() ([]byte, error) { return json.Marshal(m.Map()) }

// UnmarshalJSON reads an object of strings.
func (m *Metadata) UnmarshalJSON(text []byte) error {
	var pairs map[string]string
	err := json.Unmarshal(text, &pairs)
	*m = NewMetadata(pairs)
	return err
}

func (e *encoder) metadata(metadata Metadata) map[string]string {
	if metadata == (Metadata{}) {
		return nil
	}
	pairs := metadata.Map()
	for key, value := range pairs {
		e.text("metadata", key+"="+value)
	}
	return pairs
}

package postingengine

import (
	"reflect"
	"testing"
)

func TestTransfersWithEqualMetadataAreEqual(t *testing.T) {
	pairs := map[string]string{"order": "17", "": "", "two\nlines": "\"\xff"}
	first, second := Transfer{Metadata: NewMetadata(pairs)}, Transfer{Metadata: NewMetadata(pairs)}
	if first != second || NewMetadata(map[string]string{}) != (Metadata{}) {
		t.Errorf("equal pairs compare as different: %v and %v", first, second)
	}
	if copied := first.Metadata.Map(); !reflect.DeepEqual(copied, pairs) {
		t.Errorf("got %q, want %q", copied, pairs)
	}
}

package postingengine

import (
	"fmt"
	"sort"
	"strconv"
	"strings"

	pb "postingengine/v1"
)

// cursor holds the position in each group's journal from which an event stream resumes. It is never modified.
type cursor map[uint32]*pb.GroupPosition

// parseCursor parses the form that all clients share: GROUP:POSITION:TIME for each group, joined by commas.
func parseCursor(text string) (cursor, error) {
	parsed := cursor{}
	for _, entry := range strings.Split(text, ",") {
		groupText, rest, _ := strings.Cut(entry, ":")
		positionText, timeText, _ := strings.Cut(rest, ":")
		group, groupErr := strconv.ParseUint(groupText, 10, 16)
		position, positionErr := strconv.ParseUint(positionText, 10, 63)
		time, timeErr := strconv.ParseUint(timeText, 10, 63)
		if groupErr != nil || positionErr != nil || timeErr != nil {
			return nil, invalid("cursor", "cursor must be the cursor of an event; got %q", text)
		}
		parsed[uint32(group)] = &pb.GroupPosition{Group: uint32(group), Position: position, Time: time}
	}
	return parsed, nil
}

// advancedTo returns a copy in which the given positions replace those of their groups.
func (c cursor) advancedTo(positions ...*pb.GroupPosition) cursor {
	advanced := make(cursor, len(c))
	for _, position := range append(c.positions(), positions...) {
		advanced[position.Group] = position
	}
	return advanced
}

func (c cursor) positions() (positions []*pb.GroupPosition) {
	for _, position := range c {
		positions = append(positions, position)
	}
	sort.Slice(positions, func(left, right int) bool { return positions[left].Group < positions[right].Group })
	return positions
}

func (c cursor) String() string {
	var entries []string
	for _, position := range c.positions() {
		entries = append(entries, fmt.Sprintf("%d:%d:%d", position.Group, position.Position, position.Time))
	}
	return strings.Join(entries, ",")
}

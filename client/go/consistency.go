package postingengine

import (
	pb "postingengine/v1"
)

// Consistency says how up to date a read must be.
type Consistency uint8

const (
	// Linearizable reads include every write that was acknowledged before them. This is the default.
	Linearizable Consistency = iota
	// Stale reads return one replica's current state, even if its group has no leader.
	Stale
	// Partial is like Stale, but GetBalance also leaves out the buckets of a split account that are unavailable.
	Partial
)

// WithConsistency returns a view of the client whose lookups, statements and searches have this consistency. The view
// costs nothing, and shares the client's connections. The lookups that precede a write stay linearizable.
func (c *Client) WithConsistency(consistency Consistency) *Client {
	view := *c
	view.consistency = consistency
	return &view
}

func (consistency Consistency) encode() *pb.Consistency {
	if consistency == Linearizable {
		return nil
	}
	return &pb.Consistency{Level: &pb.Consistency_Stale_{Stale: new(pb.Consistency_Stale)}}
}

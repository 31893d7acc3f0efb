package postingengine

import (
	"context"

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

type unorderedListenerKey struct{}

// WithUnorderedListener returns a context whose reads of accounts, balances, pages and totals call listener before they
// return, if the groups' times were too far apart for the read to show one point in time. One read may call it several
// times.
func WithUnorderedListener(ctx context.Context, listener func()) context.Context {
	return context.WithValue(ctx, unorderedListenerKey{}, listener)
}

// reportUnordered calls the context's listener if any part of a response is unordered.
func reportUnordered[Part interface{ GetIsUnordered() bool }](ctx context.Context, parts ...Part) {
	for _, part := range parts {
		if part.GetIsUnordered() {
			if listener, _ := ctx.Value(unorderedListenerKey{}).(func()); listener != nil {
				listener()
			}
			return
		}
	}
}

func (consistency Consistency) encode() *pb.Consistency {
	if consistency == Linearizable {
		return nil
	}
	return &pb.Consistency{Level: &pb.Consistency_Stale_{Stale: new(pb.Consistency_Stale)}}
}

package postingengine

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	pb "postingengine/v1"
)

const (
	leaseInterval = time.Second
	// leaseCallTimeout is shorter than the 10 seconds after which servers revoke a lease.
	leaseCallTimeout  = 8 * time.Second
	subscriptionTaken = "SUBSCRIPTION_TAKEN"
	takeLease         = pb.SubscriptionAction_SUBSCRIPTION_ACTION_TAKE
	keepLease         = pb.SubscriptionAction_SUBSCRIPTION_ACTION_KEEP
	leaveLease        = pb.SubscriptionAction_SUBSCRIPTION_ACTION_LEAVE
)

var errStreamStarted = errors.New("the stream has started")

// subscription is one instance's lease on a named subscription, whose cursor the engine stores.
type subscription struct {
	client       *Client
	name         string
	instance     ID
	ledgers      []uint32
	hasResponded bool
	// processed is the cursor up to which the handler has succeeded.
	processed atomic.Pointer[cursor]
	// mutex guards stored, and keeps an older cursor from overtaking a newer one on the way to the engine.
	mutex  sync.Mutex
	stored cursor
}

// detachedContext keeps a context's values for Config.Token, but never ends.
type detachedContext struct{ context.Context }

func (detachedContext) Deadline() (time.Time, bool) { return time.Time{}, false }
func (detachedContext) Done() <-chan struct{}       { return nil }
func (detachedContext) Err() error                  { return nil }

// runSubscription delivers events whenever this instance holds the lease.
func (s *eventStream) runSubscription(ctx context.Context, name string, handle func(Event) error) error {
	for hasResponded := false; ; hasResponded = true {
		lease := &subscription{client: s.client, name: name, instance: NewID(), ledgers: s.request.Ledgers, hasResponded: hasResponded}
		// The handler's errors have another type, so this fault is always about this lease.
		err := lease.deliver(ctx, s.clone(), handle)
		if f, isFault := err.(*fault); !isFault {
			return err
		} else if ctx.Err() != nil {
			return ctx.Err()
		} else if f.reason != subscriptionTaken {
			return f.toError()
		}
	}
}

// deliver waits for the lease, and then runs the stream until the stream or the lease ends.
func (s *subscription) deliver(ctx context.Context, stream *eventStream, handle func(Event) error) (err error) {
	take := func() (f *fault) {
		s.stored, f = s.call(ctx, takeLease, nil)
		return f
	}
	if err := s.repeatUntilGranted(ctx, takeLease, take); err != nil {
		return err
	}
	start, groupCount := s.stored, len(s.stored)
	leaseCtx, cancel := context.WithCancel(ctx)
	leaseFault := make(chan *fault, 1)
	go func() {
		leaseFault <- s.renew(leaseCtx)
		cancel()
	}()
	defer func() {
		cancel()
		if f := <-leaseFault; f == nil {
			s.save(detachedContext{ctx}, leaveLease) // After a failure the lease expires, and a few events are repeated.
		} else if err == context.Canceled {
			err = f
		}
	}()
	stream.hasStarted = true
	if len(start) > 0 {
		if err := stream.resumeStored(leaseCtx, start); err != nil {
			return err
		}
	}
	stream.onProgress = func(processed cursor) error {
		if s.processed.Store(&processed); len(processed) <= groupCount {
			return nil
		}
		groupCount = len(processed) // A new group's start must be stored before its events are processed.
		return s.repeatUntilGranted(leaseCtx, keepLease, func() *fault { return s.save(leaseCtx, keepLease) })
	}
	return stream.run(leaseCtx, handle)
}

// resumeStored makes the stream start at a stored cursor.
//
// A group has no stored position if the first instance stopped before it saved to every group. That group starts where
// the query says, or else at the time that the other groups have reached, because starting it now would skip events.
func (s *eventStream) resumeStored(ctx context.Context, stored cursor) error {
	probe := s.clone()
	probe.request.Begin, probe.request.FromTime = stored.positions(), nil
	probe.onProgress = func(cursor) error { return errStreamStarted }
	if err := probe.run(ctx, func(Event) error { return nil }); err != errStreamStarted {
		return err
	}
	startTime := s.request.GetFromTime()
	for _, position := range stored {
		if s.request.FromTime == nil && position.Time > startTime {
			startTime = position.Time
		}
	}
	start := cursor{}
	for group, position := range probe.cursor {
		if wasAdded := position.Position == 0 && position.Time == 0; !wasAdded {
			start[group] = &pb.GroupPosition{Group: group, Time: startTime}
		}
	}
	s.resumeAt(start.advancedTo(s.request.Begin...).advancedTo(stored.positions()...))
	return nil
}

// renew saves the cursor periodically. It returns nil after the context has ended, or the fault that ended the lease.
func (s *subscription) renew(ctx context.Context) *fault {
	for sleep(ctx, leaseInterval) {
		// A cancelled renewal could reach the engine after the release, and take the lease again.
		if f := s.save(detachedContext{ctx}, keepLease); f != nil && (f.reason == subscriptionTaken || !f.isTransient) {
			return f
		}
	}
	return nil
}

// save stores the positions that have changed, or all positions if the subscription was deleted.
func (s *subscription) save(ctx context.Context, action pb.SubscriptionAction) *fault {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	// The first group reveals a deletion only in a call that sends it no position.
	if stored, f := s.call(ctx, keepLease, nil); f != nil {
		return f
	} else if len(stored) == 0 {
		s.stored = nil
	}
	var changed []*pb.GroupPosition
	if processed := s.processed.Load(); processed != nil {
		for group, position := range *processed {
			if !proto.Equal(position, s.stored[group]) {
				changed = append(changed, position)
			}
		}
	}
	if len(changed) == 0 && action == keepLease {
		return nil
	}
	_, f := s.call(ctx, action, changed)
	if f == nil {
		s.stored = s.stored.advancedTo(changed...)
	}
	return f
}

// repeatUntilGranted waits for another instance's lease, and for a server that has responded before.
func (s *subscription) repeatUntilGranted(ctx context.Context, action pb.SubscriptionAction, call func() *fault) error {
	for f := call(); f != nil; f = call() {
		mayRetry := f.isTransient && s.hasResponded
		if f.reason == subscriptionTaken {
			mayRetry, s.hasResponded = action == takeLease, true
		}
		if !mayRetry {
			return f
		}
		if !sleep(ctx, leaseInterval) {
			return ctx.Err()
		}
	}
	s.hasResponded = true
	return nil
}

func (s *subscription) call(ctx context.Context, action pb.SubscriptionAction, positions []*pb.GroupPosition) (stored cursor, f *fault) {
	ctx, cancel := context.WithTimeout(ctx, leaseCallTimeout)
	defer cancel()
	request := &pb.KeepPlaceRequest{Subscription: s.name, Action: action, Instance: s.instance[:], Places: positions, Ledgers: s.ledgers}
	f = s.client.retry(ctx, func(ctx context.Context, service services) error {
		response, err := service.KeepPlace(ctx, request)
		stored = cursor{}.advancedTo(response.GetPlaces()...)
		return err
	})
	return stored, f
}

package postingengine

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

const (
	// unresponsiveMax is how long a router may let attempts time out before it counts as failed. One shorter timeout
	// shows only that a caller had a short deadline.
	unresponsiveMax    = time.Second
	probeIntervalFirst = 2 * time.Second
	probeIntervalMax   = 32 * time.Second
)

// routerList holds the connections in the order of preference, and chooses the router for new calls.
type routerList struct {
	connections []*grpc.ClientConn

	mutex   sync.Mutex
	current int
	// unresponsiveSince is the start of the first attempt that timed out after the current router's last response.
	unresponsiveSince   time.Time
	probeAt, returnedAt time.Time
	probeInterval       time.Duration
}

func (r *routerList) choose() int {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	return r.current
}

// recordSuccess notes a response, and from time to time checks in the background whether a preferred router is back.
func (r *routerList) recordSuccess(router int, token string) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if router != r.current {
		return
	}
	r.unresponsiveSince = time.Time{}
	if router > 0 && time.Now().After(r.probeAt) {
		r.probeAt = time.Now().Add(r.probeInterval)
		for preferred := 0; preferred < router; preferred++ {
			go r.probe(preferred, token)
		}
	}
}

func (r *routerList) probe(router int, token string) {
	ctx, cancel := context.WithTimeout(withToken(context.Background(), token), unresponsiveMax)
	defer cancel()
	_, err := pb.NewPostingServiceClient(r.connections[router]).ListLedgers(ctx, &pb.ListLedgersRequest{PageSize: 1})
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if err == nil && router < r.current {
		r.current, r.returnedAt, r.unresponsiveSince = router, time.Now(), time.Time{}
	}
}

// recordFault leaves the router if a transient fault shows that it has failed. It returns the router for the retry.
func (r *routerList) recordFault(router int, f *fault, started time.Time) int {
	switch {
	case f.wasQueued || f.isDeclined:
		return r.choose()
	case f.code == codes.ResourceExhausted || f.reason == "FATE_UNKNOWN":
		return router // The router may still be working on the request.
	case f.code == codes.DeadlineExceeded && f.reason == "":
		if r.recordTimeout(router, started) >= unresponsiveMax {
			r.leave(router)
		}
	case routerFailureReasons[f.reason]:
		r.leave(router)
	}
	return (router + 1) % len(r.connections)
}

// routerFailureReasons has the reasons that concern the server itself. A failed connection has no reason.
var routerFailureReasons = map[string]bool{"": true, "ROUTER_CUT_OFF": true, "STOPPING": true, "STANDBY": true, "NOT_LEADER": true}

// recordTimeout returns how long the router has been unresponsive.
func (r *routerList) recordTimeout(router int, started time.Time) time.Duration {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if router != r.current {
		return 0
	}
	if r.unresponsiveSince.IsZero() || started.Before(r.unresponsiveSince) {
		r.unresponsiveSince = started
	}
	return time.Since(r.unresponsiveSince)
}

// leave moves new calls to the next router. Concurrent calls that failed at the same router move on only once.
func (r *routerList) leave(router int) {
	r.mutex.Lock()
	defer r.mutex.Unlock()
	if router != r.current {
		return
	}
	if time.Since(r.returnedAt) > probeIntervalMax {
		r.probeInterval = probeIntervalFirst
	} else if r.probeInterval < probeIntervalMax {
		r.probeInterval *= 2 // The router passes probes, but fails calls.
	}
	r.current, r.unresponsiveSince, r.probeAt = (router+1)%len(r.connections), time.Time{}, time.Now().Add(r.probeInterval)
}

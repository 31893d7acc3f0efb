package postingengine

import (
	"context"
	"math/rand"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	pb "postingengine/v1"
)

const (
	backoffFirst = 20 * time.Millisecond
	backoffMax   = 500 * time.Millisecond
	pushbackMax  = 5 * time.Second
	// attemptTimeoutFirst is how long the client waits for one router before it tries the next.
	attemptTimeoutFirst = 3 * time.Second
	// reportAttemptTimeout replaces it for totals, because a computation that is cut off must start again.
	reportAttemptTimeout = 10 * time.Minute
	// attemptTimeMin must remain for a retry to start, because a shorter attempt only makes the outcome unknown.
	attemptTimeMin = 10 * time.Millisecond
)

// services holds the stubs of one router.
type services struct {
	pb.PostingServiceClient
	admin pb.AdminServiceClient
}

// attemptFunc makes one attempt at one router.
type attemptFunc func(ctx context.Context, service services) error

// retry repeats an attempt at the routers in turn. It returns nil after a success, or the last fault if that fault is
// permanent or the deadline is near.
func (c *Client) retry(ctx context.Context, attempt attemptFunc) *fault {
	return c.retryWithTimeout(ctx, attemptTimeoutFirst, attempt)
}

// retryWithTimeout is retry with another timeout for the first attempt.
func (c *Client) retryWithTimeout(ctx context.Context, timeout time.Duration, attempt attemptFunc) *fault {
	ctx, cancel := c.withDeadline(ctx)
	defer cancel()
	if f := c.checkUsable(ctx); f != nil {
		return f
	}
	var earlier *fault
	router, earlierRouter, mayShare := c.routers.choose(), 0, c.mayShare(ctx)
	for failures := 1; ; failures++ {
		started := time.Now()
		attemptCtx, cancelAttempt := context.WithTimeout(ctx, timeout)
		f := c.attemptAt(attemptCtx, router, mayShare, attempt)
		cancelAttempt()
		if f == nil && earlier != nil && router != earlierRouter && (earlier.isOutage() || earlier.reason == "NOT_READY") {
			c.routers.leave(earlierRouter) // Only that router may be unable to reach the group.
		}
		if f == nil || !f.isTransient {
			return f
		}
		// Separate calls would make an overload worse.
		earlierRouter, mayShare = router, mayShare && (f.wasQueued || f.code == codes.ResourceExhausted && f.hadNoEffect)
		if time.Since(started) > timeout/2 && f.reason != groupUnreachable && !mayShare {
			timeout *= 2 // A large batch may need more time, and would otherwise never finish.
		}
		if ctx.Err() != context.Canceled {
			router = c.routers.recordFault(router, f, started)
		}
		pause := pauseAfter(f, failures, len(c.routers.connections))
		if c.config.FailFast && f.isOutage() {
			if pause = 0; failures >= len(c.routers.connections) {
				return f
			}
		}
		if !c.backOff(ctx, pause) {
			if f.code == codes.DeadlineExceeded && earlier != nil && earlier.code != f.code {
				f.message += "; an earlier attempt failed: " + earlier.message
			}
			if f.cause = ctx.Err(); f.cause == nil && !c.isClosed.Load() {
				f.cause = context.DeadlineExceeded // The client stops retrying shortly before the deadline.
			}
			return f
		}
		earlier = f
	}
}

// read is retry for a call that changes nothing.
func (c *Client) read(ctx context.Context, attempt attemptFunc) error {
	if f := c.retry(ctx, attempt); f != nil {
		return f.toError()
	}
	return nil
}

// checkUsable returns a fault if the client is closed or the context has ended.
func (c *Client) checkUsable(ctx context.Context) *fault {
	if c.isClosed.Load() {
		return &fault{code: codes.Canceled, message: "the client is closed", item: -1}
	}
	if err := ctx.Err(); err != nil {
		return &fault{code: codes.Canceled, message: err.Error(), item: -1, cause: err}
	}
	return nil
}

// mayShare reports whether a shared call would have the same headers and credentials as the caller's own call.
func (c *Client) mayShare(ctx context.Context) bool {
	_, hasHeaders := metadata.FromOutgoingContext(ctx)
	return !hasHeaders && (len(c.config.DialOptions) == 0 || c.config.AlwaysShare)
}

// attemptAt makes one attempt at the router with this index, with the current bearer token.
func (c *Client) attemptAt(ctx context.Context, router int, mayShare bool, attempt attemptFunc) *fault {
	var token string
	if c.config.Token != nil {
		var err error
		if token, err = c.config.Token(ctx); err != nil {
			return &fault{code: codes.Unauthenticated, message: "cannot get a token: " + err.Error(), item: -1, cause: err}
		}
		token = "Bearer " + token
	}
	var connection grpc.ClientConnInterface = c.routers.connections[router]
	if mayShare {
		connection = sharingConnection{c.routers.connections[router], &c.sharedCalls, token}
	}
	service := services{pb.NewPostingServiceClient(connection), pb.NewAdminServiceClient(connection)}
	if err := attempt(withToken(ctx, token), service); err != nil {
		return faultFromError(err)
	}
	c.routers.recordSuccess(router, token)
	return nil
}

// withToken adds the header for a token that includes its scheme. An empty token adds nothing.
func withToken(ctx context.Context, token string) context.Context {
	if token == "" {
		return ctx
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", token)
}

// backOff pauses, and reports whether another attempt may start.
func (c *Client) backOff(ctx context.Context, pause time.Duration) bool {
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline && pause+attemptTimeMin >= time.Until(deadline) {
		return false
	}
	return sleep(ctx, pause) && !c.isClosed.Load()
}

// sleep returns false if the context has ended.
func sleep(ctx context.Context, pause time.Duration) bool {
	timer := time.NewTimer(pause)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-timer.C:
	}
	return ctx.Err() == nil
}

// pauseAfter returns the pause after consecutive failures. A pause that the engine requested takes precedence.
// Otherwise the next router is tried at once, and the pause doubles after each round over all routers.
func pauseAfter(f *fault, failures, routers int) time.Duration {
	if pause := f.retryAfter; pause > 0 {
		if pause > pushbackMax {
			pause = pushbackMax
		}
		return pause + jitter(pause/2)
	}
	if failures%routers != 0 || f.isDeclined {
		return 0
	}
	pause := backoffFirst
	for round := 1; round < failures/routers && pause < backoffMax; round++ {
		pause *= 2
	}
	if pause > backoffMax {
		pause = backoffMax
	}
	return pause - jitter(pause/2)
}

func jitter(limit time.Duration) time.Duration { return time.Duration(rand.Int63n(int64(limit) + 1)) }

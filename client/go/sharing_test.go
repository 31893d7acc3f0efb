package postingengine

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

func TestAFullQueueRejectsARequestAndSkipsAnAbandonedOne(t *testing.T) {
	queue := &requestQueue{unfinished: separateRequestsMax, isSending: true}
	calls := sharedCalls{queues: map[queueKey]*requestQueue{{}: queue}}
	for count := 0; count < queuedItemsMax; count += sharedChainLegsMax {
		if isQueued, f := calls.enter(queueKey{}, &sharedRequest{items: sharedChainLegsMax}); !isQueued {
			t.Fatalf("after %d items: %v", count, f)
		}
	}
	if _, f := calls.enter(queueKey{}, &sharedRequest{items: 1}); f == nil || f.isTransient || !errors.Is(f.toError(), ErrUnavailable) {
		t.Errorf("got %v, want ErrUnavailable at once", f)
	}
	first, second := queue.waiting.Front().Value.(*sharedRequest), queue.waiting.Front().Next().Value.(*sharedRequest)
	if !calls.abandon(first, context.Canceled).hadNoEffect || calls.takeBatch(queueKey{}, queue, sharedTransfersMax)[0] != second {
		t.Error("a request that was cancelled in the queue must not be sent")
	}
	if calls.abandon(second, context.Canceled).hadNoEffect {
		t.Error("a request that was sent must have an unknown outcome")
	}
}

func TestCancelledRequestsDoNotFillTheQueue(t *testing.T) {
	calls := sharedCalls{queues: map[queueKey]*requestQueue{{}: {unfinished: separateRequestsMax, isSending: true}}}
	for count := 0; count <= queuedItemsMax; count += sharedChainLegsMax {
		request := &sharedRequest{items: sharedChainLegsMax}
		if isQueued, f := calls.enter(queueKey{}, request); !isQueued {
			t.Fatalf("after %d cancelled items: %v", count, f)
		}
		calls.abandon(request, context.Canceled)
		calls.leave(queueKey{})
	}
}

func TestCallsThatMayCarryTheirOwnCredentialsAreNotShared(t *testing.T) {
	ctx, client := context.Background(), Client{clientState: new(clientState)}
	if !client.mayShare(ctx) || client.mayShare(metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer own")) {
		t.Error("only a call without its own headers may be shared")
	}
	if client.config.DialOptions = []grpc.DialOption{grpc.EmptyDialOption{}}; client.mayShare(ctx) {
		t.Error("an interceptor may need the caller's context")
	}
}

package postingengine

// This file lets the first attempts of concurrent requests share a call. docs/reference/clients.md gives the rules,
// which the Java and TypeScript clients follow too.

import (
	"container/list"
	"context"
	"fmt"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "postingengine/v1"
)

const (
	// separateRequestsMax is the number of unfinished requests up to which each request gets its own call.
	separateRequestsMax = 4
	queuedItemsMax      = 65536
)

// queueKey holds everything that the requests of a shared call must have in common.
type queueKey struct {
	connection    *grpc.ClientConn
	token, method string
	withBalances  bool
}

type requestQueue struct {
	waiting    list.List
	unfinished int
	isSending  bool
}

// sharedRequest is one caller's part of a shared call. It has transfers, a serialized payment or a serialized read.
type sharedRequest struct {
	transfers []*pb.Transfer
	payment   []byte
	read      []byte
	items     int
	deadline  time.Time
	// done has room for the one response, so that a caller who has left blocks nobody.
	done chan sharedResponse
	// element is the request's position in queue, or nil after it has left. The mutex of sharedCalls guards it.
	element *list.Element
	queue   *requestQueue
}

type sharedResponse struct {
	results []*pb.TransferResult
	payment *pb.PaymentResult
	read    []byte
	fault   *fault
}

// sharedCalls holds the queues of a client. A queue exists only while it has work, because tokens come and go.
type sharedCalls struct {
	mutex       sync.Mutex
	queues      map[queueKey]*requestQueue
	queuedItems int
}

// sharingConnection is a connection whose calls may be shared with other callers that have the same token.
type sharingConnection struct {
	*grpc.ClientConn
	calls *sharedCalls
	token string
}

// Invoke implements grpc.ClientConnInterface.
func (c sharingConnection) Invoke(ctx context.Context, method string, message, reply any, options ...grpc.CallOption) error {
	key := queueKey{connection: c.ClientConn, token: c.token, method: method}
	request := &sharedRequest{items: 1, done: make(chan sharedResponse, 1)}
	request.deadline, _ = ctx.Deadline()
	if post, isPost := message.(*pb.PostTransfersRequest); isPost && !post.StrictOrder && isShareable(post.Transfers) {
		request.transfers, request.items, key.withBalances = post.Transfers, len(post.Transfers), post.WithBalances
	} else if post, isPayment := message.(*pb.PostPaymentsRequest); isPayment {
		request.payment, key.withBalances = encodeShareablePayment(post, request.deadline), post.WithBalances
	} else {
		request.read = encodeShareableRead(method, message.(proto.Message))
	}
	if request.transfers == nil && request.payment == nil && request.read == nil {
		return c.ClientConn.Invoke(ctx, method, message, reply, options...)
	}
	isQueued, f := c.calls.enter(key, request)
	defer c.calls.leave(key)
	if f != nil {
		return f
	}
	if !isQueued {
		return c.ClientConn.Invoke(ctx, method, message, reply, options...)
	}
	select {
	case <-ctx.Done():
		return c.calls.abandon(request, ctx.Err())
	case response := <-request.done:
		if response.fault != nil {
			return response.fault
		}
		switch reply := reply.(type) {
		case *pb.PostTransfersResponse:
			reply.Results = response.results
		case *pb.PostPaymentsResponse:
			reply.Results = []*pb.PaymentResult{response.payment}
		default:
			return proto.Unmarshal(response.read, reply.(proto.Message))
		}
		return nil
	}
}

// enter counts a request as unfinished until leave, and queues it unless it gets its own call.
func (s *sharedCalls) enter(key queueKey, request *sharedRequest) (isQueued bool, f *fault) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	queue := s.queues[key]
	if queue == nil {
		queue = new(requestQueue)
		s.queues[key] = queue
	}
	if queue.unfinished++; queue.unfinished <= separateRequestsMax && queue.waiting.Len() == 0 {
		return false, nil
	}
	if s.queuedItems+request.items > queuedItemsMax {
		message := fmt.Sprintf("the request was not sent, because the client's queue of %d items is full: retry later", queuedItemsMax)
		return false, &fault{code: codes.ResourceExhausted, message: message, reason: queueFull, item: -1, hadNoEffect: true}
	}
	request.queue, request.element = queue, queue.waiting.PushBack(request)
	s.queuedItems += request.items
	if !queue.isSending {
		queue.isSending = true
		go s.sendAll(key, queue)
	}
	return true, nil
}

func (s *sharedCalls) leave(key queueKey) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	s.queues[key].unfinished--
	s.removeIfIdle(key)
}

func (s *sharedCalls) removeIfIdle(key queueKey) {
	if queue := s.queues[key]; queue.unfinished == 0 && !queue.isSending {
		delete(s.queues, key)
	}
}

// abandon withdraws a request whose context has ended. A call that already carries the request continues.
func (s *sharedCalls) abandon(request *sharedRequest, err error) *fault {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	f := faultFromStatus(status.FromContextError(err).Proto())
	if f.isShared = true; request.element != nil {
		s.dequeue(request)
		f.message, f.hadNoEffect, f.wasQueued = "the request was not sent: "+f.message, true, true
	}
	return f
}

func (s *sharedCalls) dequeue(request *sharedRequest) {
	request.queue.waiting.Remove(request.element)
	request.element, s.queuedItems = nil, s.queuedItems-request.items
}

func (s *sharedCalls) sendAll(key queueKey, queue *requestQueue) {
	send, itemsMax := sendSharedPosts, sharedTransfersMax
	if _, isRead := readMethodNumbers[key.method]; isRead {
		send, itemsMax = sendSharedReads, frameReadsMax
	} else if key.method == servicePath+"PostPayments" {
		send, itemsMax = sendSharedPayments, sharedPaymentsMax
	}
	for batch := s.takeBatch(key, queue, itemsMax); len(batch) > 0; batch = s.takeBatch(key, queue, itemsMax) {
		send(key, batch)
	}
}

// takeBatch removes the requests for the next call from the queue. If there are none, the sender must end.
func (s *sharedCalls) takeBatch(key queueKey, queue *requestQueue, itemsMax int) (batch []*sharedRequest) {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	// Callers that have just got their results run first. Otherwise they would stay in two sets that take turns.
	for count := -1; count < queue.waiting.Len() && queue.waiting.Len() < itemsMax; s.mutex.Lock() {
		count = queue.waiting.Len()
		s.mutex.Unlock()
		runtime.Gosched()
	}
	for queue.waiting.Len() > 0 {
		request := queue.waiting.Front().Value.(*sharedRequest)
		if itemsMax -= request.items; itemsMax < 0 {
			break
		}
		s.dequeue(request)
		batch = append(batch, request)
	}
	queue.isSending = len(batch) > 0
	s.removeIfIdle(key)
	return batch
}

// newContext returns the context of a shared call, which no caller can cancel.
func (key queueKey) newContext() (context.Context, context.CancelFunc) {
	return context.WithTimeout(withToken(context.Background(), key.token), attemptTimeoutFirst)
}

// fail reports a fault from a shared call. A permanent fault may be due to another caller's request, so it
// leads to a separate attempt instead of reaching this caller.
func (request *sharedRequest) fail(f fault) {
	if !f.isTransient {
		message := "the server declined a call that several requests shared"
		f = fault{code: codes.Unavailable, message: message, hadNoEffect: f.hadNoEffect, isTransient: true, isDeclined: true}
	}
	f.isShared, f.item = true, -1
	request.done <- sharedResponse{fault: &f}
}

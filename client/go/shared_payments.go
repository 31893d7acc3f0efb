package postingengine

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	pb "postingengine/v1"
)

const (
	sharedPaymentsMax     = 128
	sharedPaymentLegsMax  = 64
	sharedPaymentBytesMax = 4096
	// sharedPaymentTimeMin must remain for a payment to share a call, because a slow payment may delay that call.
	sharedPaymentTimeMin = 500 * time.Millisecond
	// A shared call of payments delays the next one at most this long, because all of its payments may be slow.
	paymentCallWaitMax, fullPaymentCallWaitMax = 100 * time.Millisecond, 10 * time.Millisecond
)

// encodeShareablePayment returns nil unless the request is the first attempt of one small payment. The encoded copy
// stays valid if the caller leaves and changes the payment.
func encodeShareablePayment(request *pb.PostPaymentsRequest, deadline time.Time) []byte {
	if len(request.Payments) != 1 || request.DryRun || request.Attempt > 1 || time.Until(deadline) < sharedPaymentTimeMin {
		return nil
	}
	payment, payees := request.Payments[0], 0
	for _, destination := range payment.GetPay().GetDestinations() {
		payees += 1 + len(destination.GetFees())
	}
	if len(payment.GetPay().GetSources())*payees+len(payment.GetConditions()) <= sharedPaymentLegsMax {
		if encoded, err := proto.Marshal(request); err == nil && len(encoded) <= sharedPaymentBytesMax {
			return encoded
		}
	}
	return nil
}

// sendSharedPayments posts the payments of several callers in one call, and returns when the next call may start.
func sendSharedPayments(key queueKey, batch []*sharedRequest) {
	wait := paymentCallWaitMax
	if len(batch) == sharedPaymentsMax {
		wait = fullPaymentCallWaitMax
	}
	waiting, stopWaiting := context.WithTimeout(context.Background(), wait)
	go func() {
		defer stopWaiting()
		results, f := callSharedPayments(key, batch)
		for index, request := range batch {
			if f != nil {
				request.fail(*f)
			} else if status := results[index].GetFault(); status != nil {
				request.fail(*faultFromStatus(status))
			} else {
				request.done <- sharedResponse{payment: results[index]}
			}
		}
	}()
	<-waiting.Done()
}

// callSharedPayments uses the earliest deadline, so that the server returns its outcomes in time for every caller.
func callSharedPayments(key queueKey, batch []*sharedRequest) ([]*pb.PaymentResult, *fault) {
	message, deadline := &pb.PostPaymentsRequest{Shared: true}, batch[0].deadline
	for _, request := range batch {
		_ = proto.UnmarshalOptions{Merge: true}.Unmarshal(request.payment, message) // The client has encoded it.
		if request.deadline.Before(deadline) {
			deadline = request.deadline
		}
	}
	if earliest := time.Now().Add(sharedPaymentTimeMin); deadline.Before(earliest) {
		deadline = earliest
	}
	ctx, cancel := context.WithDeadline(withToken(context.Background(), key.token), deadline)
	defer cancel()
	var server peer.Peer
	response, err := pb.NewPostingServiceClient(key.connection).PostPayments(ctx, message, grpc.Peer(&server))
	if err != nil {
		f := faultFromError(err)
		f.hadNoEffect = f.hadNoEffect || server.Addr == nil
		return nil, f
	}
	if len(response.Results) != len(batch) {
		return nil, malformed("does not have one result per payment")
	}
	return response.Results, nil
}

package postingengine

import (
	"context"

	"google.golang.org/grpc"

	pb "postingengine/v1"
)

// PaymentsMax is the most payments that one call takes.
const PaymentsMax = 1000

// PaymentOptions are the options of a call that posts payments.
type PaymentOptions struct {
	// DryRun returns the results that the payments would have now, and stores nothing, so a refusal does not use up the
	// id. It needs the role "read" for every account.
	DryRun bool
	// WithBalances sets the balances of each leg, which needs the role "read".
	WithBalances bool
}

// PaymentResponse is the response to one payment of PostPayments.
type PaymentResponse struct {
	// Result has the outcome, the amount and the legs. It is nil if the payment has no outcome.
	Result *pb.PaymentResult
	// Err is nil if the payment took effect, or would in a dry run. Otherwise it is an *Error.
	Err error
}

// paymentItemResponse is the itemResponse of a payment, whose booking times are in its legs.
type paymentItemResponse struct{ *pb.PaymentResult }

func (paymentItemResponse) GetTimestamp() uint64 { return 0 }

// PostPayment posts a payment, or commits, releases, adjusts or refunds an earlier one. The server builds its legs.
//
// A refusal or a conflict returns both the result and an error. After ErrOutcomeUnknown, post the same payment again.
func (c *Client) PostPayment(ctx context.Context, payment *pb.Payment, options PaymentOptions) (*pb.PaymentResult, error) {
	responses, err := c.PostPayments(ctx, []*pb.Payment{payment}, options)
	if err != nil {
		return nil, err
	}
	return responses[0].Result, responses[0].Err
}

// PostPayments posts up to 1000 payments independently of each other, and returns one response per payment, in order.
//
// Check each response, because the call returns an error only if an id is invalid or no attempt got any results.
func (c *Client) PostPayments(ctx context.Context, payments []*pb.Payment, options PaymentOptions) ([]PaymentResponse, error) {
	if len(payments) < 1 || len(payments) > PaymentsMax {
		return nil, invalid("payments", "a call takes 1 to %d payments; got %d", PaymentsMax, len(payments))
	}
	items := make([]*writeItem[*pb.Payment], len(payments))
	for index, payment := range payments {
		id, err := ParseID(payment.GetId())
		if err != nil {
			return nil, withItem(err, index)
		}
		items[index] = &writeItem[*pb.Payment]{id: id, request: payment, chain: index, isDryRun: options.DryRun}
	}
	results, err := write(ctx, c, items, options.send)
	if err != nil {
		return nil, err
	}
	responses := make([]PaymentResponse, len(items))
	for index, item := range items {
		response, _ := item.response.(paymentItemResponse)
		responses[index] = PaymentResponse{Result: response.PaymentResult, Err: results[index].Err}
	}
	return responses, nil
}

func (options PaymentOptions) send(
	ctx context.Context, service services, payments []*pb.Payment, attempt uint32, option grpc.CallOption,
) (results []paymentItemResponse, err error) {
	request := &pb.PostPaymentsRequest{Payments: payments, DryRun: options.DryRun, WithBalances: options.WithBalances, Attempt: attempt}
	response, err := service.PostPayments(ctx, request, option)
	for _, result := range response.GetResults() {
		results = append(results, paymentItemResponse{result})
	}
	return results, err
}

// GetPayment reads the payment that a transfer belongs to, with its legs, its state and its later commits and refunds.
//
// The id is spelled as in a payment: a UUID, name:TEXT or key:KEY~TEXT. An unused id returns ErrNotFound.
func (c *Client) GetPayment(ctx context.Context, id string) (payment *pb.GetPaymentResponse, err error) {
	err = c.read(ctx, func(ctx context.Context, service services) (err error) {
		payment, err = service.GetPayment(ctx, &pb.GetPaymentRequest{Id: id})
		return err
	})
	return payment, err
}

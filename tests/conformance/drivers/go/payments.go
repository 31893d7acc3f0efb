package main

import (
	"context"
	"encoding/json"
	"log"
	"regexp"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pe "postingengine"
	pb "postingengine/v1"
)

var enumPrefixPattern = regexp.MustCompile(`"(OUTCOME|TRANSFER_KIND|PAYMENT_STATUS|RESULT_STATUS)_`)

func (c command) postPayment(ctx context.Context) (object, error) {
	result, err := client.PostPayment(ctx, parsePayment(c.Payment), c.paymentOptions())
	return formatPaymentResponse(pe.PaymentResponse{Result: result, Err: err}), nil
}

func (c command) postPayments(ctx context.Context) (object, error) {
	responses, err := client.PostPayments(ctx, convert(c.Payments, parsePayment), c.paymentOptions())
	return object{"results": convert(responses, formatPaymentResponse)}, err
}

func (c command) paymentOptions() pe.PaymentOptions {
	return pe.PaymentOptions{DryRun: c.DryRun, WithBalances: c.Balances}
}

func parsePayment(text json.RawMessage) *pb.Payment {
	payment := new(pb.Payment)
	if err := protojson.Unmarshal(text, payment); err != nil {
		log.Fatal(err)
	}
	return payment
}

func formatPaymentResponse(response pe.PaymentResponse) object {
	if response.Result == nil {
		return formatError(response.Err)
	}
	if hasOutcome(response.Err) == (response.Result.GetOutcome() == pb.Outcome_OUTCOME_POSTED) {
		log.Fatal("the error does not match the outcome: ", response)
	}
	return formatMessage(response.Result)
}

func formatMessage(message proto.Message) (fields object) {
	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(message)
	if err == nil {
		err = json.Unmarshal(enumPrefixPattern.ReplaceAll(text, []byte(`"`)), &fields)
	}
	if err != nil {
		log.Fatal(err)
	}
	return fields
}

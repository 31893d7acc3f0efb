package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	api "postingengine/v1"
)

const idleConnectionsMax = 10_000

// gatewayPayments sends payments and reads as JSON to the HTTP gateway.
type gatewayPayments struct {
	payments
	http *http.Client
}

// A gatewayResponse has the fields that the flows use, of any response.
type gatewayResponse struct {
	Amount, Balance string
	Transfers, Data []struct{ Amount string }
}

func connectGateway(settings connection) *gatewayPayments {
	g := &gatewayPayments{http: &http.Client{
		Timeout: callTimeout, Transport: &http.Transport{MaxIdleConnsPerHost: idleConnectionsMax},
	}}
	g.payments = payments{engine: &engine{connection: settings}, sendInstead: g.sendPayment}
	return g
}

// request returns the response, or nil after a refusal. It repeats a retryable request until its deadline.
func (g *gatewayPayments) request(method, path string, body []byte) *gatewayResponse {
	for deadline := time.Now().Add(callTimeout); ; time.Sleep(retryPause) {
		request := must(http.NewRequest(method, g.Address+"/v1"+path, bytes.NewReader(body)))
		request.Header.Set("Content-Type", "application/json")
		response := must(g.http.Do(request))
		data := must(io.ReadAll(response.Body))
		response.Body.Close()
		switch status := response.StatusCode; {
		case status == http.StatusUnprocessableEntity:
			return nil
		case status < http.StatusMultipleChoices:
			result := &gatewayResponse{}
			return must(result, json.Unmarshal(data, result))
		default:
			isRetryable := status == http.StatusTooManyRequests || status >= http.StatusServiceUnavailable
			require(isRetryable && time.Now().Before(deadline), fmt.Sprintf("%s %s failed: %s", method, path, data))
			countRetry(response.Status)
		}
	}
}

// sendPayment posts the fields of a payment and of its action as one object, as the gateway takes them.
func (g *gatewayPayments) sendPayment(payment *api.Payment) (legs []*api.PaymentLeg) {
	path, parts := "/payments", []proto.Message{payment}
	switch action := payment.Action.(type) {
	case *api.Payment_Pay_:
		parts = append(parts, action.Pay)
	case *api.Payment_Commit_:
		path += "/" + action.Commit.Payment + "/commit"
	case *api.Payment_Refund_:
		path += "/" + action.Refund.Payment + "/refunds"
	}
	payment.Action = nil
	fields := map[string]json.RawMessage{}
	for _, part := range parts {
		must(part, json.Unmarshal(must(protojson.MarshalOptions{UseProtoNames: true}.Marshal(part)), &fields))
	}
	if response := g.request(http.MethodPost, path, must(json.Marshal(fields))); response != nil {
		for _, leg := range response.Transfers {
			legs = append(legs, &api.PaymentLeg{Amount: leg.Amount})
		}
	}
	return legs
}

func (g *gatewayPayments) readBalance(owner *account) int64 {
	return parseCents(g.request(http.MethodGet, "/accounts/"+owner.text, nil).Balance)
}

func (g *gatewayPayments) readAmount(payment id) int64 {
	return parseCents(g.request(http.MethodGet, "/payments/"+formatID(payment), nil).Amount)
}

func (g *gatewayPayments) countRecent(owner *account, limit int) int {
	path := fmt.Sprintf("/accounts/%s/statement/lines?newest_first=true&limit=%d", owner.text, limit)
	return len(g.request(http.MethodGet, path, nil).Data)
}

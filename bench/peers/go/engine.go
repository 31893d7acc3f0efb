package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	api "postingengine/v1"
)

const callTimeout, retryPause, reservationTimeoutS = 30 * time.Second, 10 * time.Millisecond, 3600

// An engine has the connections to a router, over which the calls take turns.
type engine struct {
	connection
	channels []*grpc.ClientConn
	calls    atomic.Int64
}

func connectEngine(settings connection) *engine {
	e, security := &engine{connection: settings}, grpc.WithInsecure()
	if settings.CA != "" {
		config := &tls.Config{RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM(must(os.ReadFile(settings.CA)))
		config.Certificates = []tls.Certificate{must(tls.LoadX509KeyPair(settings.Cert, settings.Key))}
		security = grpc.WithTransportCredentials(credentials.NewTLS(config))
	}
	for len(e.channels) < settings.Connections {
		e.channels = append(e.channels, must(grpc.Dial(settings.Address, security)))
	}
	return e
}

func (e *engine) nextChannel() *grpc.ClientConn {
	return e.channels[int(e.calls.Add(1))%len(e.channels)]
}

func (e *engine) postingService() api.PostingServiceClient {
	return api.NewPostingServiceClient(e.nextChannel())
}

func (e *engine) paymentService() api.PaymentServiceClient {
	return api.NewPaymentServiceClient(e.nextChannel())
}

var retries, retriesLock = map[string]int{}, sync.Mutex{}

func countRetry(reason string) {
	retriesLock.Lock()
	defer retriesLock.Unlock()
	retries[reason+", and were retried"]++
}

// takeRetries returns the retries since its last call, by reason.
func takeRetries() map[string]int {
	retriesLock.Lock()
	defer retriesLock.Unlock()
	taken := retries
	retries = map[string]int{}
	return taken
}

// call makes a unary call, and repeats it after a retryable error until its deadline.
func call[Request, Response any](
	method func(context.Context, Request, ...grpc.CallOption) (Response, error), request Request,
) Response {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	for {
		response, err := method(ctx, request)
		if err == nil {
			err = findFault(response)
		}
		code := status.Code(err)
		if code != codes.Unavailable && code != codes.ResourceExhausted && code != codes.Aborted {
			return must(response, err)
		}
		countRetry(code.String())
		time.Sleep(retryPause)
	}
}

// findFault returns the fault of a response's first item. All legs of a chain have a fault if one has.
func findFault(response any) error {
	switch response := response.(type) {
	case *api.PostPaymentsResponse:
		return status.ErrorProto(response.Results[0].GetFault())
	case *api.PostTransfersResponse:
		return status.ErrorProto(response.Results[0].GetFault())
	case *api.GetAccountsResponse:
		return status.ErrorProto(response.Accounts[0].GetFault())
	case *api.GetTransfersResponse:
		return status.ErrorProto(response.Transfers[0].GetFault())
	}
	return nil
}

func (e *engine) readBalance(owner *account) int64 {
	request := &api.GetAccountsRequest{Ids: [][]byte{owner.id[:]}, OnlyBalances: true}
	return int64(call(e.postingService().GetAccounts, request).Accounts[0].GetState().GetBalances().GetBalance().GetLow())
}

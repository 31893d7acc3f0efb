package postingengine

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	pb "postingengine/v1"
)

// releaseCheckingConnection passes each response to refuseOldServer.
type releaseCheckingConnection struct{ grpc.ClientConnInterface }

func (c releaseCheckingConnection) Invoke(ctx context.Context, method string, request, response any, options ...grpc.CallOption) error {
	if err := c.ClientConnInterface.Invoke(ctx, method, request, response, options...); err != nil {
		return err
	}
	return refuseOldServer(request, response)
}

// refuseOldServer returns a fault if a response shows a server before release 0.4.0. Such a server ignores the fields
// that it does not know, so its response would mislead.
func refuseOldServer(request, response any) error {
	isTooOld := false
	switch response := response.(type) {
	case interface{ GetResults() []*pb.AccountResult }:
		for _, result := range response.GetResults() {
			isTooOld = isTooOld || result.GetOutcome() != 0 && !result.KnowsOwners
		}
	case *pb.GetTotalsResponse:
		isTooOld = !response.KnowsBooks
	case *pb.GetBalanceAtResponse:
		isTooOld = response.Ledger == 0
	case *pb.ListEntriesResponse:
		isTooOld = request.(*pb.ListEntriesRequest).NewestFirst && !response.IsNewestFirst
	case *pb.SubscribeResponse:
		request := request.(*pb.SubscribeRequest)
		isTooOld = request.Entries && !response.Entries || len(request.Owners) > 0 && !response.IsFilteredByOwner
	case *pb.ListAccountsResponse:
		hasOwners := len(request.(*pb.ListAccountsRequest).Owners) > 0
		for _, lookup := range response.Accounts {
			isTooOld = isTooOld || hasOwners && lookup.GetState() != nil && lookup.GetState().GetAccount().GetOwner() == ""
		}
	case *pb.ListTransfersResponse:
		request := request.(*pb.ListTransfersRequest)
		isTooOld = request.OnlyRefusals && !response.HasOnlyRefusals || isAuditSearch(request) && !response.IsAuditSearch ||
			len(request.Owners) > 0 && !response.IsFilteredByOwner
		for _, stored := range response.Transfers {
			isTooOld = isTooOld || len(request.Annotations) > 0 && len(stored.Annotations) == 0
		}
	}
	if !isTooOld {
		return nil
	}
	message := "the server runs a release before 0.4.0, and may have applied this request without its newer fields: " +
		"upgrade the servers, and then check any account that the request has changed"
	// The outcome is not reported as unknown, because a retry cannot help.
	return &fault{code: codes.Unimplemented, message: message, reason: "SERVER_TOO_OLD", item: -1, hadNoEffect: true}
}

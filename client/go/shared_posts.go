package postingengine

import (
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "postingengine/v1"
)

const (
	sharedTransfersMax = 512
	sharedChainLegsMax = 64
)

// isShareable reports whether the transfers are one transfer or one short, complete chain. A batch keeps its own call,
// because the engine does not order the transfers of a shared call.
func isShareable(transfers []*pb.Transfer) bool {
	for index, transfer := range transfers {
		if isLinked := TransferFlags(decodeFlags(transfer.Flags))&Linked != 0; isLinked == (index == len(transfers)-1) {
			return false
		}
	}
	return len(transfers) <= sharedChainLegsMax
}

// sendSharedPosts posts the transfers of several callers in one call, and returns after the response.
func sendSharedPosts(key queueKey, batch []*sharedRequest) {
	ctx, cancel := key.newContext()
	defer cancel()
	message := &pb.PostTransfersRequest{Attempt: 1, Shared: true, WithBalances: key.withBalances}
	for _, request := range batch {
		message.Transfers = append(message.Transfers, request.transfers...)
	}
	var server peer.Peer
	response, err := pb.NewPostingServiceClient(key.connection).PostTransfers(ctx, message, grpc.Peer(&server))
	results := response.GetResults()
	if err == nil && len(results) != len(message.Transfers) {
		err = malformed("does not have one result per transfer")
	}
	for _, request := range batch {
		if err != nil {
			f := *faultFromError(err)
			f.hadNoEffect = f.hadNoEffect || server.Addr == nil
			request.fail(f)
			continue
		}
		request.done <- sharedResponse{results: results[:request.items]}
		results = results[request.items:]
	}
}

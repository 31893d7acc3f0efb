package postingengine

import (
	"context"
	"fmt"
	"strings"
	"time"

	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "postingengine/v1"
)

const (
	// BatchItemsMax is the most transfers, accounts or ids that one call takes.
	BatchItemsMax = 8190

	attemptNumberMax = 65535
)

// Outcome is the permanent outcome of a request. The manual's reference lists all outcomes.
type Outcome string

// The outcomes that programs test for most often.
const (
	Posted             Outcome = "POSTED"
	AccountCreated     Outcome = "ACCOUNT_CREATED"
	InsufficientFunds  Outcome = "INSUFFICIENT_FUNDS"
	ReservationExpired Outcome = "RESERVATION_EXPIRED"
	ConditionFailed    Outcome = "CONDITION_FAILED"
	ChainFailed        Outcome = "CHAIN_FAILED"
	DebitsBlocked      Outcome = "DEBITS_BLOCKED"
	CreditsBlocked     Outcome = "CREDITS_BLOCKED"
	TotalDiffers       Outcome = "TOTAL_DIFFERS"
	// ReservationPrevented is a refusal, because the release freed nothing. The reservation will never take effect.
	ReservationPrevented Outcome = "RESERVATION_PREVENTED"
)

// Result is the result of one transfer, or of creating one account.
type Result struct {
	// ID is the id of the request.
	ID ID
	// Outcome is the permanent outcome, or empty if the request has none yet.
	Outcome Outcome
	// Replayed reports that an earlier, identical request produced the outcome, and nothing was applied again. The
	// earlier request can be an attempt of the same call whose response was lost.
	Replayed bool
	// BookedAt is the booking time.
	BookedAt time.Time
	// Err is nil if the request took effect, and an *Error otherwise.
	Err error
	// Moved is the amount that a transfer moved, reserved or released, and zero for a refusal. It is nil if the engine
	// did not report it.
	Moved *Money
	// DebitBalance and CreditBalance are the posted balances right after a successful transfer, if WithBalances was set.
	// A retry returns the same balances.
	DebitBalance, CreditBalance *Money
	// BalancesErr is the reason that requested balances are missing. It says nothing about the outcome.
	BalancesErr error
}

func (result *Result) decodeAmounts(response *pb.TransferResult, ledger Ledger) {
	if response.Moved != nil {
		moved := ledger.decodeAmount(response.Moved)
		result.Moved = &moved
	}
	if balances := response.Balances; balances.GetFault() != nil {
		result.BalancesErr = faultFromStatus(balances.Fault).toError()
	} else if balances.GetDebitBalance() != nil {
		debit, credit := ledger.decodeBalance(balances.DebitBalance), ledger.decodeBalance(balances.CreditBalance)
		result.DebitBalance, result.CreditBalance = &debit, &credit
	}
}

// decodeOutcome names an outcome. An outcome that a newer engine added is named by its number.
func decodeOutcome(outcome pb.Outcome) Outcome {
	if name, isKnown := pb.Outcome_name[int32(outcome)]; isKnown {
		return Outcome(strings.TrimPrefix(name, "OUTCOME_"))
	}
	return Outcome(fmt.Sprintf("OUTCOME_%d", int32(outcome)))
}

// The number of an outcome gives its class, also for outcomes that a newer engine added.
func tookEffect(outcome pb.Outcome) bool { return 1 <= outcome && outcome <= 9 }
func isConflict(outcome pb.Outcome) bool { return 10 <= outcome && outcome <= 39 }

// itemResponse is the part that the results of transfers, payments and accounts share.
type itemResponse interface {
	GetOutcome() pb.Outcome
	GetFault() *statuspb.Status
	GetReplayed() bool
	GetTimestamp() uint64
}

// writeItem tracks one transfer, payment or account through the attempts of a call.
type writeItem[Request any] struct {
	id      ID
	request Request
	// ledger is set only for a transfer.
	ledger Ledger
	// chain is the index of the first item of the chain. The items of a chain are only sent together.
	chain int
	// isDryRun is the same for all items of a call. A dry run never takes effect.
	isDryRun bool
	// response holds the outcome. While it is nil, fault says why there is none.
	response           itemResponse
	fault              *fault
	mayHaveTakenEffect bool
}

// sendFunc sends requests once, and returns one response per request.
type sendFunc[Request any, Response itemResponse] func(
	ctx context.Context, service services, requests []Request, attempt uint32, option grpc.CallOption,
) ([]Response, error)

// write sends items until each has an outcome or a permanent fault, or until the deadline. A retry carries only the
// chains that still need one. It returns an error instead of results if no attempt got a response.
func write[Request any, Response itemResponse](
	ctx context.Context, client *Client, items []*writeItem[Request], send sendFunc[Request, Response],
) ([]Result, error) {
	pending, attempt, hasResponse := items, uint32(0), false
	lastFault := client.retry(ctx, func(ctx context.Context, service services) error {
		requests := make([]Request, len(pending))
		for index, item := range pending {
			requests[index] = item.request
		}
		if attempt < attemptNumberMax {
			attempt++
		}
		var server peer.Peer
		responses, err := send(ctx, service, requests, attempt, grpc.Peer(&server))
		if err == nil && len(responses) != len(requests) {
			err = malformed(fmt.Sprintf("has %d results for %d items", len(responses), len(requests)))
		}
		if err != nil {
			f := faultFromError(err)
			wasSent := server.Addr != nil || f.isShared // gRPC reports no peer if it had no connection for the call.
			for _, item := range pending {
				item.recordFault(f, wasSent)
			}
			return f
		}
		hasResponse = true
		for index, item := range pending {
			item.recordResponse(responses[index])
		}
		var f *fault
		if pending, f = selectRetries(pending); f == nil {
			return nil
		}
		if items[0].isDryRun {
			pending = items // Each payment of a dry run sees the effects of the earlier ones.
		}
		return f
	})
	if !hasResponse {
		var unknownIDs []ID
		for _, item := range items {
			unknownIDs = append(unknownIDs, item.unknownIDs()...)
		}
		return nil, lastFault.toError(unknownIDs...)
	}
	results := make([]Result, len(items))
	for index, item := range items {
		results[index] = item.result(index)
	}
	return results, nil
}

func (item *writeItem[Request]) recordFault(f *fault, wasSent bool) {
	item.fault = f
	if item.isDryRun {
		item.response = nil
		return
	}
	item.mayHaveTakenEffect = item.mayHaveTakenEffect || wasSent && !f.hadNoEffect
}

func (item *writeItem[Request]) recordResponse(response itemResponse) {
	switch {
	case response.GetOutcome() != pb.Outcome_OUTCOME_UNSPECIFIED:
		item.response, item.fault = response, nil
	case response.GetFault() != nil:
		item.recordFault(faultFromStatus(response.GetFault()), true)
	default:
		item.recordFault(malformed("has neither an outcome nor a fault"), true)
	}
}

// selectRetries returns the chains that have faults, all of them transient, and the first of those faults.
func selectRetries[Request any](items []*writeItem[Request]) (retries []*writeItem[Request], first *fault) {
	isRetryable := map[int]bool{}
	for _, item := range items {
		if wasRetryable, isSeen := isRetryable[item.chain]; item.fault != nil {
			isRetryable[item.chain] = item.fault.isTransient && (wasRetryable || !isSeen)
		}
	}
	for _, item := range items {
		if isRetryable[item.chain] {
			retries = append(retries, item)
			if first == nil || first.isOutage() && item.fault != nil { // FailFast must not end the other retries.
				first = item.fault
			}
		}
	}
	return retries, first
}

func (item *writeItem[Request]) unknownIDs() []ID {
	if item.mayHaveTakenEffect {
		return []ID{item.id}
	}
	return nil
}

func (item *writeItem[Request]) result(index int) Result {
	if item.response == nil {
		err := item.fault.toError(item.unknownIDs()...)
		err.Item = index
		return Result{ID: item.id, Err: err}
	}
	outcome := item.response.GetOutcome()
	result := Result{
		ID:       item.id,
		Outcome:  decodeOutcome(outcome),
		Replayed: item.response.GetReplayed(),
		BookedAt: decodeTime(item.response.GetTimestamp()),
	}
	if response, isTransfer := item.response.(*pb.TransferResult); isTransfer {
		result.decodeAmounts(response, item.ledger)
	}
	if !tookEffect(outcome) {
		message := fmt.Sprintf("%v: %s", item.id, result.Outcome)
		err := &Error{Kind: ErrRefused, Message: message, Outcome: result.Outcome, Item: index, IDs: []ID{item.id}}
		if isConflict(outcome) {
			err.Kind = ErrConflict
		}
		result.Err = err
	}
	return result
}

// singleResult unwraps the results of a call with one item.
func singleResult(id ID, results []Result, err error) (Result, error) {
	if err != nil {
		return Result{ID: id, Err: err}, err
	}
	return results[0], results[0].Err
}

func checkBatchSize(count int, noun string) error {
	if count < 1 || count > BatchItemsMax {
		return invalid(noun, "a call takes 1 to %d %s; got %d", BatchItemsMax, noun, count)
	}
	return nil
}

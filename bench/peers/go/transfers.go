package main

import (
	"math"

	api "postingengine/v1"
)

// transfers lets the caller build the legs: PostTransfers, GetAccounts, ListTransfers and GetTransfers.
type transfers struct{ *engine }

const (
	post    = api.TransferKind_TRANSFER_KIND_POST
	reserve = api.TransferKind_TRANSFER_KIND_RESERVE
	commit  = api.TransferKind_TRANSFER_KIND_COMMIT
	reverse = api.TransferKind_TRANSFER_KIND_REVERSE
)

func (t transfers) encode(leg leg, kind api.TransferKind, flags ...api.TransferFlag) *api.Transfer {
	transfer := &api.Transfer{Id: leg.id[:], DebitAccount: leg.debit.id[:], CreditAccount: leg.credit.id[:],
		Amount: &api.Uint128{Low: uint64(leg.cents)}, Ledger: t.Ledger, Kind: kind, Flags: flags}
	if kind == reserve {
		transfer.TimeoutS = reservationTimeoutS
	}
	return transfer
}

func (t transfers) follow(original leg, kind api.TransferKind, dependent leg) *api.Transfer {
	transfer := t.encode(dependent, kind)
	transfer.Followed = original.id[:]
	return transfer
}

// send returns the results of a chain, or nil if the chain was refused.
func (t transfers) send(chain ...*api.Transfer) []*api.TransferResult {
	for _, transfer := range chain[:len(chain)-1] {
		transfer.Flags = append(transfer.Flags, api.TransferFlag_TRANSFER_FLAG_LINKED)
	}
	results := call(t.postingService().PostTransfers, &api.PostTransfersRequest{Transfers: chain}).Results
	if results[0].GetOutcome() != api.Outcome_OUTCOME_POSTED {
		return nil
	}
	return results
}

func (t transfers) post(purchase leg, details *texts) bool {
	transfer := t.encode(purchase, post)
	if details != nil {
		transfer.ReferenceText, transfer.Description = "order-"+details.order, details.description
		transfer.Metadata = map[string]string{details.metadataKey: details.order}
	}
	return t.send(transfer) != nil
}

func (t transfers) postWithFee(sale, fee leg) bool { return t.postBasket([]leg{sale, fee}) }

func (t transfers) postBasket(sales []leg) bool {
	var chain []*api.Transfer
	for _, sale := range sales {
		chain = append(chain, t.encode(sale, post))
	}
	return t.send(chain...) != nil
}

func (t transfers) reserve(hold leg) bool { return t.send(t.encode(hold, reserve)) != nil }

func (t transfers) commit(hold, capture leg) bool {
	return t.send(t.follow(hold, commit, capture)) != nil
}

func (t transfers) payFrom(first *account, payment leg, reserves bool) int64 {
	kind := post
	if reserves {
		kind = reserve
	}
	balancing, remainder := divide(first, 0, payment)
	balancing.cents = payment.cents
	results := t.send(t.encode(balancing, kind, api.TransferFlag_TRANSFER_FLAG_BALANCING_DEBIT),
		t.encode(remainder, kind, api.TransferFlag_TRANSFER_FLAG_REMAINDER))
	require(results != nil, "a payment from two sources was refused")
	return int64(results[0].GetMoved().GetLow())
}

func (t transfers) commitFrom(first *account, centsOfFirst int64, hold, capture leg) bool {
	firstHold, secondHold := divide(first, centsOfFirst, hold)
	firstCapture, secondCapture := divide(first, centsOfFirst, capture)
	firstCommit := t.follow(firstHold, commit, firstCapture)
	firstCommit.Amount = &api.Uint128{Low: math.MaxUint64, High: math.MaxUint64} // Everything, which may be nothing.
	return t.send(firstCommit, t.follow(secondHold, commit, secondCapture)) != nil
}

func (t transfers) refund(sale, fee, saleReversal, feeReversal leg) bool {
	return t.send(t.follow(fee, reverse, feeReversal), t.follow(sale, reverse, saleReversal)) != nil
}

func (t transfers) readAmount(payment id) int64 {
	response := call(t.postingService().GetTransfers, &api.GetTransfersRequest{Ids: [][]byte{payment[:]}})
	return int64(response.Transfers[0].GetStored().GetMoved().GetLow())
}

func (t transfers) countRecent(owner *account, limit int) int {
	request := &api.ListTransfersRequest{Account: owner.id[:], NewestFirst: true, PageSize: int32(limit)}
	return len(call(t.postingService().ListTransfers, request).Transfers)
}

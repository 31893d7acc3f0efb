package main

import (
	"fmt"
	"strconv"
	"strings"

	api "postingengine/v1"
)

// payments lets the server build the legs. It calls PaymentService, or the similar methods of PostingService.
// Its reads omit the accounts' names, which no other interface of the comparison returns.
type payments struct {
	*engine
	usesPostingService bool
	// sendInstead replaces the stubs in send, unless it is nil.
	sendInstead func(*api.Payment) []*api.PaymentLeg
}

func formatID(value id) string {
	return fmt.Sprintf("%x-%x-%x-%x-%x", value[:4], value[4:6], value[6:8], value[8:10], value[10:])
}

func formatCents(cents int64) string { return fmt.Sprintf("%d.%02d", cents/100, cents%100) }

func parseCents(amount string) int64 {
	return must(strconv.ParseInt(strings.Replace(amount, ".", "", 1), 10, 64))
}

// build returns a payment whose capped legs receive their amounts first, and whose main leg receives the rest.
func (p payments) build(main leg, capped ...leg) (*api.Payment, *api.Payment_Pay) {
	action := &api.Payment_Pay{Sources: []string{main.debit.text}}
	for _, leg := range capped {
		part := &api.Payment_Destination_Cap{Cap: formatCents(leg.cents)}
		action.Destinations = append(action.Destinations, &api.Payment_Destination{Account: leg.credit.text, Part: part})
	}
	action.Destinations = append(action.Destinations, &api.Payment_Destination{Account: main.credit.text})
	return &api.Payment{Id: formatID(main.id), Ledger: p.LedgerCode, Amount: formatCents(main.cents),
		Action: &api.Payment_Pay_{Pay: action}}, action
}

// send returns the legs of a payment, or nil if the payment was refused.
func (p payments) send(payment *api.Payment) []*api.PaymentLeg {
	if p.sendInstead != nil {
		return p.sendInstead(payment)
	}
	request := &api.PostPaymentsRequest{Payments: []*api.Payment{payment}}
	var response *api.PostPaymentsResponse
	if p.usesPostingService {
		response = call(p.postingService().PostPayments, request)
	} else {
		response = call(p.paymentService().PostPayments, request)
	}
	if response.Results[0].GetOutcome() != api.Outcome_OUTCOME_POSTED {
		return nil
	}
	return response.Results[0].Legs
}

func (p payments) post(purchase leg, details *texts) bool {
	payment, _ := p.build(purchase)
	if details != nil {
		payment.Reference, payment.Description = "order-"+details.order, details.description
		payment.Metadata = map[string]string{details.metadataKey: details.order}
	}
	return p.send(payment) != nil
}

func (p payments) postWithFee(sale, fee leg) bool {
	payment, _ := p.build(sale, fee)
	return p.send(payment) != nil
}

func (p payments) postBasket(sales []leg) bool {
	total := sales[0]
	for _, sale := range sales[1:] {
		total.cents += sale.cents
	}
	payment, _ := p.build(total, sales[1:]...)
	return p.send(payment) != nil
}

func (p payments) reserve(hold leg) bool {
	payment, action := p.build(hold)
	action.Reserve, action.ExpiresAfterS = true, reservationTimeoutS
	return p.send(payment) != nil
}

func (p payments) commit(hold, capture leg) bool {
	action := &api.Payment_Commit_{Commit: &api.Payment_Commit{Payment: formatID(hold.id)}}
	return p.send(&api.Payment{Id: formatID(capture.id), Amount: formatCents(capture.cents), Action: action}) != nil
}

func (p payments) payFrom(first *account, purchase leg, reserves bool) int64 {
	payment, action := p.build(purchase)
	action.Sources = []string{first.text, purchase.debit.text}
	if reserves {
		action.Reserve, action.ExpiresAfterS = true, reservationTimeoutS
	}
	legs := p.send(payment)
	require(legs != nil, "a payment from two sources was refused")
	return parseCents(legs[0].Amount)
}

func (p payments) commitFrom(_ *account, _ int64, hold, capture leg) bool {
	return p.commit(hold, capture)
}

func (p payments) refund(sale, _, saleReversal, _ leg) bool {
	action := &api.Payment_Refund_{Refund: &api.Payment_Refund{Payment: formatID(sale.id)}}
	return p.send(&api.Payment{Id: formatID(saleReversal.id), Amount: "all", Action: action}) != nil
}

func (p payments) readBalance(owner *account) int64 {
	if p.usesPostingService {
		return p.engine.readBalance(owner)
	}
	return parseCents(call(p.paymentService().GetAccount, &api.GetAccountRequest{Id: owner.text, OnlyBalances: true}).Balance)
}

func (p payments) readAmount(payment id) int64 {
	if p.usesPostingService {
		return parseCents(call(p.postingService().GetPayment, &api.GetPaymentRequest{Id: formatID(payment)}).Amount)
	}
	return parseCents(call(p.paymentService().GetPayment, &api.GetPaymentRequest{Id: formatID(payment), OmitNames: true}).Amount)
}

func (p payments) countRecent(owner *account, limit int) int {
	if p.usesPostingService {
		request := &api.ListEntriesRequest{Account: owner.id[:], NewestFirst: true, PageSize: int32(limit)}
		return len(call(p.postingService().ListEntries, request).Entries)
	}
	request := &api.ListStatementLinesRequest{Account: owner.text, NewestFirst: true, PageSize: int32(limit), OmitNames: true}
	return len(call(p.paymentService().ListStatementLines, request).Lines)
}

// Marketplace runs the program of docs/grpc.md with only the generated stubs. Its argument is a router's address.
package main

import (
	"context"
	"fmt"
	"os"

	"google.golang.org/grpc"
	api "postingengine/v1"
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	ctx, connection := context.Background(), must(grpc.Dial(os.Args[1], grpc.WithInsecure()))
	service := api.NewPaymentServiceClient(connection)
	post := func(payment *api.Payment) *api.PaymentResult {
		result := must(service.PostPayments(ctx, &api.PostPaymentsRequest{Payments: []*api.Payment{payment}})).Results[0]
		fmt.Println(result.Name, result.Status, result.Amount+result.GetFault().GetMessage())
		return result
	}
	wallet := &api.AccountSettings{BalanceRule: api.BalanceRule_BALANCE_RULE_DEBITS_MUST_NOT_EXCEED_CREDITS}
	for id, settings := range map[string]*api.AccountSettings{"name:cards": nil, "name:buyer": wallet, "name:ann": wallet, "name:ben": wallet, "name:platform": wallet} {
		if created := must(service.CreateAccount(ctx, &api.CreateAccountRequest{Id: id, Ledger: "EUR", Settings: settings})); created.Outcome != api.Outcome_OUTCOME_ACCOUNT_CREATED {
			panic(created)
		}
	}
	topUp := &api.Payment_Pay{Sources: []string{"name:cards"}, Destinations: []*api.Payment_Destination{{Account: "name:buyer"}}}
	post(&api.Payment{Id: "name:top-up-1", Ledger: "EUR", Amount: "250.00", Action: &api.Payment_Pay_{Pay: topUp}})
	fees := []*api.Payment_Fee{{Account: "name:platform", Percent: "2.9", Fixed: "0.25"}}
	basket := []*api.Payment_Destination{{Account: "name:ann", Part: &api.Payment_Destination_Amount{Amount: "60.00"}, Fees: fees}, {Account: "name:ben", Part: &api.Payment_Destination_Amount{Amount: "40.00"}, Fees: fees}}
	checkout := &api.Payment_Pay_{Pay: &api.Payment_Pay{Sources: []string{"name:buyer"}, Destinations: basket, Reserve: true}}
	order := post(&api.Payment{Id: "name:order-17", Ledger: "EUR", Action: checkout, Reference: "basket-17"})
	post(&api.Payment{Id: "name:order-18", Ledger: "EUR", Action: checkout, Reference: "basket-18"})
	// followAnn prints Ann's events up to a request, and returns the cursor after them.
	followAnn := func(cursor string, lastRequest *api.PaymentResult) string {
		streamCtx, cancel := context.WithCancel(ctx)
		defer cancel()
		request := &api.FollowEventsRequest{Accounts: []string{"name:ann"}, StartTime: "2000-01-01T00:00:00Z", Cursor: cursor}
		for stream := must(service.FollowEvents(streamCtx, request)); ; {
			for _, event := range must(stream.Recv()).Events {
				if payment := event.GetPayment(); payment.GetPaymentId() == order.Id {
					fmt.Println(event.Kind, payment.Leg.CreditName, payment.Leg.Amount)
				}
				if event.GetPayment().GetRequestId() == lastRequest.Id {
					return event.Cursor
				}
			}
		}
	}
	cursor := followAnn("", order)
	fmt.Println("Kill a leader if you like, and press Enter.")
	fmt.Scanln()
	post(&api.Payment{Id: "name:capture-17", Action: &api.Payment_Commit_{Commit: &api.Payment_Commit{Payment: order.Id, Destinations: []*api.Payment_DestinationAmount{{Account: "name:ann", Amount: "all"}}}}})
	post(&api.Payment{Id: "name:cancel-17", Action: &api.Payment_PartialRelease_{PartialRelease: &api.Payment_PartialRelease{Payment: order.Id, Destinations: []*api.Payment_DestinationAmount{{Account: "name:ben", Amount: "all"}}}}})
	followAnn(cursor, post(&api.Payment{Id: "name:refund-17", Action: &api.Payment_Refund_{Refund: &api.Payment_Refund{Payment: order.Id, Destinations: []*api.Payment_DestinationAmount{{Account: "name:ann", Amount: "20.00"}}}}}))
	for _, seller := range must(service.GetPayment(ctx, &api.GetPaymentRequest{Id: order.Id})).Destinations {
		fmt.Println(seller.Name, "posted", seller.Posted, "released", seller.Released, "refundable", seller.Refundable)
	}
	for statement := (&api.ListStatementLinesRequest{Account: "name:buyer", OneLinePerPayment: true, PageSize: 2}); ; {
		page := must(service.ListStatementLines(ctx, statement))
		for _, line := range page.Lines {
			fmt.Println(line.Amount, line.Balance, line.Reference+line.CounterAccountName)
		}
		if statement.PageToken = page.NextPageToken; page.NextPageToken == "" {
			break
		}
	}
	for _, payment := range must(service.ListPayments(ctx, &api.ListPaymentsRequest{Account: "name:buyer", Status: api.PaymentStatus_PAYMENT_STATUS_RESERVED})).Payments {
		fmt.Println("open:", payment.Reference, payment.Reserved)
	}
	buyer := must(service.GetAccount(ctx, &api.GetAccountRequest{Id: "name:buyer"}))
	fmt.Println(buyer.Settings.GetName(), "has", buyer.Balance, "and can spend", buyer.Available)
}

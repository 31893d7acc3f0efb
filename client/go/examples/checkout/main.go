// Checkout reserves 30.00 EUR of Alice's money for an order, and charges 24.90 EUR when the order ships.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	pe "postingengine"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err) // Running the program again is safe, because it sends the same ids.
	}
	return value
}

func main() {
	ctx, id := context.Background(), pe.MustIDFromName
	client := must(pe.NewClient(pe.Config{Routers: os.Args[1:]}))
	defer client.Close()
	hold := pe.Transfer{ID: id("go-order-1:hold"), Debit: id("go-alice"), Credit: id("go-shop"), Amount: pe.Decimal("30.00"), Ledger: "EUR", ExpiresAfter: time.Hour}
	must(client.Reserve(ctx, hold))
	must(client.Commit(ctx, id("go-order-1:charge"), hold, pe.Decimal("24.90")))
	fmt.Println("the shop has", must(client.GetAccount(ctx, id("go-shop"))).Balance)
}

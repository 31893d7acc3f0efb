package main

import (
	"context"
	"errors"

	"postingengine"
	api "postingengine/v1"
)

// clientPayments sends payments and reads through the Go client, which merges concurrent requests.
type clientPayments struct {
	payments
	client *postingengine.Client
}

func connectClient(settings connection) clientPayments {
	config := postingengine.Config{Routers: []string{settings.Address}, Timeout: callTimeout}
	if settings.CA != "" {
		config.TLS = must(postingengine.LoadTLS(settings.CA, settings.Cert, settings.Key))
	}
	client := must(postingengine.NewClient(config))
	send := func(payment *api.Payment) []*api.PaymentLeg {
		result, err := client.PostPayment(context.Background(), payment, postingengine.PaymentOptions{})
		if errors.Is(err, postingengine.ErrRefused) {
			return nil
		}
		return must(result, err).Legs
	}
	return clientPayments{payments{engine: &engine{connection: settings}, sendInstead: send}, client}
}

func (c clientPayments) readBalance(owner *account) int64 {
	return must(c.client.GetBalance(context.Background(), owner.id)).Posted.MinorUnits.Int64()
}

func (c clientPayments) readAmount(payment id) int64 {
	return must(c.client.GetTransfer(context.Background(), payment)).Moved.MinorUnits.Int64()
}

func (c clientPayments) countRecent(owner *account, limit int) int {
	query := postingengine.TransferQuery{Account: owner.id, NewestFirst: true, PageSize: int32(limit)}
	return len(must(c.client.FindTransfers(context.Background(), query).NextPage()).Rows)
}

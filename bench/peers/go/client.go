package main

import (
	"context"

	"postingengine"
)

// clientPayments sends payments and reads through the Go client, which merges concurrent requests.
type clientPayments struct{ payments }

func connectClient(settings connection) clientPayments {
	config := postingengine.Config{Routers: []string{settings.Address}, Timeout: callTimeout}
	if settings.CA != "" {
		config.TLS = must(postingengine.LoadTLS(settings.CA, settings.Cert, settings.Key))
	}
	return clientPayments{payments{engine: &engine{connection: settings}, client: must(postingengine.NewClient(config))}}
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

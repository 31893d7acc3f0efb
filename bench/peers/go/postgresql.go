package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgconn"
	"github.com/jackc/pgx/v4/pgxpool"
)

const checkViolation = "23514"

// postgreSQL runs one of STATEMENTS in bench/peers/postgres_flows.py per request, as a prepared statement.
type postgreSQL struct {
	pool       *pgxpool.Pool
	statements map[string]string
	// turns admits the callers in order, because the pool alone would starve some of them for seconds.
	turns chan struct{}
}

func connectPostgreSQL(settings connection) postgreSQL {
	text := fmt.Sprintf("%s pool_min_conns=%[2]d pool_max_conns=%[2]d", settings.Address, settings.Connections)
	pool := must(pgxpool.Connect(context.Background(), text))
	return postgreSQL{pool, settings.Statements, make(chan struct{}, settings.Connections)}
}

// query decodes the first column of each row into `first`. It returns the number of rows, which is 0 after a refusal.
func (p postgreSQL) query(statement string, first any, arguments ...any) (count int) {
	p.turns <- struct{}{}
	defer func() { <-p.turns }()
	rows, err := p.pool.Query(context.Background(), p.statements[statement], arguments...)
	if err == nil {
		for ; rows.Next(); count++ {
			columns := make([]any, len(rows.FieldDescriptions()))
			columns[0] = first
			check(rows.Scan(columns...))
		}
		err = rows.Err()
	}
	if refusal := (*pgconn.PgError)(nil); errors.As(err, &refusal) && refusal.Code == checkViolation {
		return 0
	}
	return must(count, err)
}

func (p postgreSQL) confirm(statement string, arguments ...any) (isPosted bool) {
	return p.query(statement, &isPosted, arguments...) == 1 && isPosted
}

func (p postgreSQL) queryCents(statement string, arguments ...any) (cents int64) {
	require(p.query(statement, &cents, arguments...) == 1, "a statement was refused or found no row")
	return cents
}

func (l leg) columns(others ...any) []any {
	return append([]any{l.id, l.debit.id, l.credit.id, l.cents}, others...)
}

func (p postgreSQL) postChain(originals []id, legs ...leg) bool {
	var ids, debits, credits []id
	var cents []int64
	for _, leg := range legs {
		ids, debits = append(ids, leg.id), append(debits, leg.debit.id)
		credits, cents = append(credits, leg.credit.id), append(cents, leg.cents)
	}
	return p.confirm("chain", ids, debits, credits, cents, originals)
}

func (p postgreSQL) post(purchase leg, details *texts) bool {
	if details == nil {
		return p.query("post", nil, purchase.columns()...) == 1
	}
	metadata := fmt.Sprintf("{%q: %q}", details.metadataKey, details.order)
	return p.query("described", nil, purchase.columns("order-"+details.order, details.description, metadata)...) == 1
}

func (p postgreSQL) postWithFee(sale, fee leg) bool { return p.postChain([]id{}, sale, fee) }

func (p postgreSQL) postBasket(sales []leg) bool { return p.postChain([]id{}, sales...) }

func (p postgreSQL) reserve(hold leg) bool { return p.confirm("reserve", hold.columns()...) }

func (p postgreSQL) commit(hold, capture leg) bool {
	return p.confirm("commit", capture.columns(hold.id)...)
}

func (p postgreSQL) payFrom(first *account, payment leg, reserves bool) int64 {
	return p.queryCents("pay_from", payment.columns(first.id, reserves)...)
}

func (p postgreSQL) commitFrom(first *account, _ int64, hold, capture leg) bool {
	return p.confirm("commit_from", capture.columns(hold.id, first.id)...)
}

func (p postgreSQL) refund(sale, fee, saleReversal, feeReversal leg) bool {
	return p.postChain([]id{fee.id, sale.id}, feeReversal, saleReversal)
}

func (p postgreSQL) readBalance(owner *account) int64 { return p.queryCents("balance", owner.id) }

func (p postgreSQL) readAmount(payment id) int64 { return p.queryCents("lookup", payment) }

func (p postgreSQL) countRecent(owner *account, _ int) int {
	return p.query("recent", new(int64), owner.id)
}

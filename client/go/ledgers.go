package postingengine

import (
	"context"
	"fmt"
	"strings"
	"time"

	pb "postingengine/v1"
)

// Ledger is a currency or an asset.
type Ledger struct {
	// Number is the ledger's number in the gRPC API.
	Number uint32
	// Code is the ledger's name in this package, such as "EUR".
	Code string
	// Scale is the number of decimal places.
	Scale int
}

// ledgersAgeMax is how long cached ledgers are used. A ledger can be renamed, and another can then take its code.
const ledgersAgeMax = 10 * time.Second

type ledgerCache struct {
	ledgers []Ledger
	readAt  time.Time
}

// Ledgers reads the cluster's ledgers.
func (c *Client) Ledgers(ctx context.Context) ([]Ledger, error) {
	var ledgers []Ledger
	err := c.read(ctx, func(ctx context.Context, service services) (err error) {
		ledgers, err = c.refreshLedgers(ctx, service)
		return err
	})
	return append([]Ledger(nil), ledgers...), err
}

func (c *Client) refreshLedgers(ctx context.Context, service services) ([]Ledger, error) {
	var ledgers []Ledger
	for request := new(pb.ListLedgersRequest); ; {
		response, err := service.ListLedgers(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, ledger := range response.Ledgers {
			ledgers = append(ledgers, Ledger{ledger.Ledger, ledger.Code, int(ledger.Scale)})
		}
		if request.PageToken = response.NextPageToken; request.PageToken == "" {
			c.ledgers.Store(&ledgerCache{ledgers, time.Now()})
			return ledgers, nil
		}
	}
}

// cachedLedgers returns the cached ledgers, and first reads them again if they have expired. If that read fails, they
// stay in use for another period, so that the request or event stream reports or survives the outage as usual.
func (c *Client) cachedLedgers(ctx context.Context) []Ledger {
	cache := c.ledgers.Load()
	if cache == nil {
		return nil
	}
	if time.Since(cache.readAt) > ledgersAgeMax {
		readCtx, cancel := context.WithTimeout(ctx, 2*attemptTimeoutFirst)
		defer cancel()
		if _, err := c.Ledgers(readCtx); err != nil && ctx.Err() == nil {
			c.ledgers.CompareAndSwap(cache, &ledgerCache{cache.ledgers, time.Now()})
		}
	}
	return c.ledgers.Load().ledgers
}

func findLedger(ledgers []Ledger, matches func(Ledger) bool) (Ledger, bool) {
	for _, ledger := range ledgers {
		if matches(ledger) {
			return ledger, true
		}
	}
	return Ledger{}, false
}

// ledgerByCode resolves the ledger of a request. It reads the ledgers again for an unknown code, which may be new.
func (c *Client) ledgerByCode(ctx context.Context, code string) (Ledger, error) {
	hasCode := func(ledger Ledger) bool { return ledger.Code == code }
	if ledger, isKnown := findLedger(c.cachedLedgers(ctx), hasCode); isKnown {
		return ledger, nil
	}
	ledgers, err := c.Ledgers(ctx)
	if ledger, isKnown := findLedger(ledgers, hasCode); isKnown || err != nil {
		return ledger, err
	}
	codes := make([]string, len(ledgers))
	for index, ledger := range ledgers {
		codes[index] = ledger.Code
	}
	return Ledger{}, invalid("ledger", "ledger must be one of %s; got %q", strings.Join(codes, ", "), code)
}

// ledgerByNumber resolves the ledger of a record in a response.
//
// A refused request can name a ledger that does not exist, and then gets a Ledger without a code. For other records the
// lookup is retried until the router knows the ledger, because a guessed scale would misstate the amounts.
func (c *Client) ledgerByNumber(ctx context.Context, number uint32, isRefusal bool) (Ledger, error) {
	hasNumber := func(ledger Ledger) bool { return ledger.Number == number }
	ledger, isKnown := findLedger(c.cachedLedgers(ctx), hasNumber)
	if isKnown || number == 0 {
		return ledger, nil
	}
	err := c.read(ctx, func(ctx context.Context, service services) error {
		ledgers, err := c.refreshLedgers(ctx, service)
		if ledger, isKnown = findLedger(ledgers, hasNumber); err == nil && !isKnown && !isRefusal {
			return malformed(fmt.Sprintf("does not list ledger %d", number))
		}
		return err
	})
	return ledger, err
}

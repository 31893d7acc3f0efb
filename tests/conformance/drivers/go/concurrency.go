package main

import (
	"context"
	"sync"
	"time"

	pe "postingengine"
)

func runInParallel(count int, work func(index int)) {
	var group sync.WaitGroup
	group.Add(count)
	for index := 0; index < count; index++ {
		go func(index int) {
			defer group.Done()
			work(index)
		}(index)
	}
	group.Wait()
}

func (c command) runTogether() object {
	responses := make([]object, len(c.Commands))
	runInParallel(len(responses), func(index int) {
		time.Sleep(time.Duration(c.Commands[index].DelayMs) * time.Millisecond)
		responses[index] = c.Commands[index].respond()
	})
	return object{"responses": responses}
}

func (c command) load(ctx context.Context) (object, error) {
	errs := make([]error, c.Callers)
	runInParallel(c.Callers, func(caller int) {
		for round := 0; round < c.Count && errs[caller] == nil; round++ {
			first := 2 * (round*c.Callers + caller) % len(c.Sources)
			if c.Kind == "balance" {
				_, errs[caller] = client.GetBalance(ctx, c.Sources[first])
				continue
			}
			payment := pe.Transfer{ID: pe.NewID(), Debit: c.Sources[first], Credit: c.Sources[first+1], Amount: pe.MinorUnits(1), Ledger: "EUR"}
			_, errs[caller] = client.Post(ctx, payment)
		}
	})
	for _, err := range errs {
		if err != nil {
			return nil, err
		}
	}
	return object{}, nil
}

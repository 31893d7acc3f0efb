// Command go sends a wallet's flows as a service does, with one unary call or one prepared statement per request.
//
// It is a load process of `make bench-peers`, which starts it from bench/peers/go_process.py. The benchmark owns the
// accounts, the mix and the SQL, and exchanges lines of JSON with this program:
//
//  1. The benchmark sends a job. The program reads one balance, and reports that it is ready.
//  2. The benchmark sends any number of turns, and the program responds to each with a tally.
//  3. The benchmark sends null. The program responds with the balance changes that it has caused, and exits.
//
// A wrong response, or an error that a retry does not fix, ends the program with a message.
package main

import (
	"encoding/json"
	"log"
	"math/rand"
	"os"
	"runtime/debug"
	"sort"
	"sync"
	"sync/atomic"
	"time"
)

// A connection has the settings with which the program reaches one system.
type connection struct {
	Interface     string
	Address       string
	Connections   int
	LedgerCode    string
	Ledger        uint32
	CA, Cert, Key string
	Statements    map[string]string
}

// A turn is one measurement. Its times are seconds from its arrival.
type turn struct {
	Flows        []string
	Thresholds   []float64 // The cumulative shares of all flows but the last.
	Callers      int
	BeginS, EndS float64
	DueS         []float64 // The start times of a fixed rate, or nil for full speed.
}

// A tally has the counts of one turn, like Tally in bench/harness/flows/callers.py.
type tally struct {
	Completed   map[string]int           `json:"completed"`
	BySecond    map[int]int              `json:"by_second"`
	LatenciesUs map[string]map[int64]int `json:"latencies_us"`
	Failures    map[string]int           `json:"failures"`
	Total       int                      `json:"total"`
}

type sample struct {
	flow           int
	beganS, endedS float64
}

func main() {
	log.SetFlags(0)
	debug.SetGCPercent(400) // The callers share their cores with the servers.
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	var job struct {
		Connection connection
		Wallet     wallet
	}
	check(input.Decode(&job))
	w := &job.Wallet
	w.connect(job.Connection)
	w.ledger.readBalance(w.Fees)
	check(output.Encode("ready"))
	for {
		var next *turn
		if check(input.Decode(&next)); next == nil {
			break
		}
		check(output.Encode(next.count(next.run(w))))
	}
	check(output.Encode(w.listChanges()))
}

// run returns the samples of each caller.
func (t *turn) run(w *wallet) [][]sample {
	var flows []flow
	for _, name := range t.Flows {
		flows = append(flows, w.findFlow(name))
	}
	var started atomic.Int64
	var running sync.WaitGroup
	samples, arrival := make([][]sample, t.Callers), time.Now()
	now := func() float64 { return time.Since(arrival).Seconds() }
	for caller := range samples {
		running.Add(1)
		go func(own *[]sample, random *rand.Rand) {
			defer running.Done()
			for beganS := now(); beganS < t.EndS; beganS = now() {
				if t.DueS != nil {
					index := int(started.Add(1)) - 1
					if index >= len(t.DueS) {
						return
					}
					// A wait for a free caller counts as latency. A late timer does not.
					if waitS := t.DueS[index] - beganS; waitS > 0 {
						time.Sleep(time.Duration(waitS * float64(time.Second)))
						beganS = now()
					} else {
						beganS = t.DueS[index]
					}
				}
				index := sort.SearchFloat64s(t.Thresholds, random.Float64())
				flows[index](random)
				*own = append(*own, sample{index, beganS, now()})
			}
		}(&samples[caller], rand.New(rand.NewSource(w.seeds.Int63())))
	}
	running.Wait()
	return samples
}

func (t *turn) count(samples [][]sample) tally {
	result := tally{map[string]int{}, map[int]int{}, map[string]map[int64]int{}, takeRetries(), 0}
	for _, name := range t.Flows {
		result.LatenciesUs[name] = map[int64]int{}
	}
	for _, own := range samples {
		result.Total += len(own)
		for _, sample := range own {
			if sample.endedS < t.BeginS {
				continue
			}
			result.LatenciesUs[t.Flows[sample.flow]][int64((sample.endedS-sample.beganS)*1e6)]++
			if sample.endedS <= t.EndS {
				result.Completed[t.Flows[sample.flow]]++
				result.BySecond[int(sample.endedS-t.BeginS)]++
			}
		}
	}
	return result
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func require(isTrue bool, problem string) {
	if !isTrue {
		log.Fatal(problem)
	}
}

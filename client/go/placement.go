package postingengine

// This file finds the group of an id. The Python client's sending/routes.py has the same hashes, and its wire package
// gives the format of the headers.

import (
	"context"
	"encoding/binary"
	"fmt"
	"log"
	"math/bits"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/metadata"
)

const (
	slotBits = 12
	// idAttemptsMax bounds the search for an id in a group with very few slots.
	idAttemptsMax   = 256
	placementAgeMax = 30 * time.Second
	mix1, mix2      = 0x9E3779B97F4A7C15, 0xC2B2AE3D27D4EB4F
	mix3, mix4      = 0xA0761D6478BD642F, 0xE7037ED1A0B428DB
)

// NewIDFor is like NewID, but the id is cheap to check for a transfer from the account debit. With unique_ids and several
// groups, it usually saves a round trip. For every leg of a chain, pass the first leg's debit account.
//
// Every 30 seconds, one call reads the placement of accounts from a router, and waits for at most three seconds. If that
// read fails, the id is random and has the placement key of debit. If debit has no key either, the client logs a warning
// and returns an ordinary id, which is valid for any transfer.
func (c *Client) NewIDFor(ctx context.Context, debit ID) ID {
	p := c.loadPlacement(ctx)
	if p == nil && debit.hasPlacementKey() {
		return newKeyedID(debit)
	}
	id := NewID()
	if p == nil {
		c.placement.warning.Do(func() {
			log.Print("postingengine: NewIDFor returns ordinary ids, which may need another group, until a router reports the placement of accounts")
		})
		return id
	}
	for attempt, group := 0, p.locate(debit); attempt < idAttemptsMax && p.locate(id) != group; attempt++ {
		id = NewID()
	}
	return id
}

// placementCache holds the placement, which is nil if it is unknown. If the cluster claims no ids, it has one group.
type placementCache struct {
	sync.Mutex
	current   *placement
	expiresAt time.Time
	// firstRead is closed after the first attempt to read the placement.
	firstRead chan struct{}
	warning   sync.Once
}

func (c *Client) loadPlacement(ctx context.Context) *placement {
	cache := &c.placement
	cache.Lock()
	defer cache.Unlock()
	if ctx.Err() != nil || time.Now().Before(cache.expiresAt) {
		if firstRead := cache.firstRead; cache.current == nil && firstRead != nil {
			cache.Unlock()
			select {
			case <-firstRead:
			case <-ctx.Done():
			}
			cache.Lock()
		}
		return cache.current
	}
	if cache.firstRead == nil {
		cache.firstRead = make(chan struct{})
		defer close(cache.firstRead)
	}
	cache.expiresAt = time.Now().Add(placementAgeMax)
	cache.Unlock() // Other callers use the old placement instead of waiting.
	ctx, cancel := context.WithTimeout(ctx, attemptTimeoutFirst)
	defer cancel()
	var headers metadata.MD
	f := c.attemptAt(ctx, c.routers.choose(), false, func(ctx context.Context, service services) error {
		stream, err := service.StreamTransfers(ctx)
		if err == nil {
			_ = stream.CloseSend() // Header reports a failure.
			headers, err = stream.Header()
		}
		if err == nil && len(headers) == 0 {
			err = malformed("has no headers")
		}
		return err
	})
	cache.Lock()
	if f == nil {
		cache.current = parsePlacement(headers)
	}
	return cache.current
}

// placement maps ids to groups.
type placement struct {
	seed                   uint64
	usesFirstHash, hasKeys bool
	groupOfSlot            [1 << slotBits]uint16
}

// parsePlacement returns nil if the headers announce a placement that this client cannot use.
func parsePlacement(headers metadata.MD) *placement {
	fields := strings.Fields(strings.Join(headers.Get("postingengine-claim-routes"), " "))
	if len(fields) == 0 {
		return &placement{}
	}
	if len(fields) < 5 || fields[3] != "1" && fields[3] != "2" {
		return nil
	}
	seed, err := strconv.ParseUint(fields[2], 10, 64)
	if err != nil {
		return nil
	}
	p := &placement{seed: seed, usesFirstHash: fields[3] == "1", hasKeys: len(headers.Get("postingengine-placement-keys")) > 0}
	for group, entry := range fields[4:] {
		_, ranges, _ := strings.Cut(entry, "/")
		ranges, _, _ = strings.Cut(ranges, "/")
		for _, slots := range strings.Split(ranges, ",") {
			var first, last uint
			if _, err := fmt.Sscanf(slots, "%d-%d", &first, &last); err != nil || last >= 1<<slotBits {
				return nil
			}
			for slot := first; slot <= last; slot++ {
				p.groupOfSlot[slot] = uint16(group)
			}
		}
	}
	return p
}

// locate returns the position of an id's group in the header.
func (p *placement) locate(id ID) uint16 {
	low, high, seed := binary.LittleEndian.Uint64(id[:]), binary.LittleEndian.Uint64(id[8:]), p.seed
	if p.hasKeys && id.hasPlacementKey() {
		low, high = low>>32, high&0xFF
	}
	if p.usesFirstHash {
		hash := (low ^ seed ^ (high^seed>>32)*mix2) * mix1
		hash = (hash ^ hash>>32) * mix2
		return p.groupOfSlot[(hash^hash>>29)*mix1>>(64-slotBits)]
	}
	hash := multiplyAndFold(low^seed^mix3, high^seed*mix1^mix4)
	return p.groupOfSlot[multiplyAndFold(hash^seed, mix2)>>(64-slotBits)]
}

func multiplyAndFold(first, second uint64) uint64 {
	high, low := bits.Mul64(first, second)
	return high ^ low
}

package main

import (
	secureRandom "crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"encoding/hex"
	"log"
	"math/rand"
	"sort"
	"strings"
	"sync/atomic"
)

const basketSellers = 5

type id = [16]byte

type account struct {
	id     id
	text   string
	change atomic.Int64 // The change of the balance that the flows so far must have caused.
}

// UnmarshalText reads an account from its UUID.
func (a *account) UnmarshalText(text []byte) error {
	a.text = string(text)
	_, err := hex.Decode(a.id[:], []byte(strings.ReplaceAll(a.text, "-", "")))
	return err
}

// A leg is one transfer. A commit or a reversal has the accounts of its original.
type leg struct {
	id            id
	debit, credit *account
	cents         int64
}

// The texts of a described payment.
type texts struct{ order, description, metadataKey string }

// A ledger sends each request as one call. A write returns whether it took effect.
type ledger interface {
	post(payment leg, details *texts) bool
	postWithFee(sale, fee leg) bool
	postBasket(sales []leg) bool
	reserve(hold leg) bool
	commit(hold, capture leg) bool
	// payFrom posts or reserves from the first account as far as possible, and then from the leg's payer.
	payFrom(first *account, payment leg, reserves bool) (centsOfFirst int64)
	commitFrom(first *account, centsOfFirst int64, hold, capture leg) bool
	refund(sale, fee, saleReversal, feeReversal leg) bool
	readBalance(owner *account) int64
	readAmount(payment id) int64
	countRecent(owner *account, limit int) int
}

type flow func(*rand.Rand)

// A wallet has the accounts that the benchmark has preloaded, and the flows between them.
type wallet struct {
	Cash, Promo, Shops, Empty []*account
	Fees                      *account
	ShopWeights               []float64 // They are cumulative.
	Preloaded                 []struct {
		ID    []byte
		Cents int64
	}
	PriceMin, PriceCount, FeePercent, Seed int64
	PageItems                              int
	Description, MetadataKey               string

	ledger   ledger
	seeds    *rand.Rand
	idPrefix id
	idCount  atomic.Uint64
}

func (w *wallet) connect(settings connection) {
	w.seeds = rand.New(rand.NewSource(w.Seed))
	must(secureRandom.Read(w.idPrefix[:])) // Several processes post to the same system.
	switch settings.Interface {
	case "postgresql":
		w.ledger = connectPostgreSQL(settings)
	case "grpc":
		w.ledger = payments{engine: connectEngine(settings)}
	case "grpc-posting":
		w.ledger = payments{engine: connectEngine(settings), usesPostingService: true}
	case "go-payments":
		w.ledger = connectClient(settings)
	case "go-http":
		w.ledger = connectGateway(settings)
	case "grpc-transfers":
		w.ledger = transfers{connectEngine(settings)}
	default:
		log.Fatalf("unknown interface %q", settings.Interface)
	}
}

func (w *wallet) listChanges() map[string]int64 {
	changes := map[string]int64{}
	for _, accounts := range [][]*account{w.Cash, w.Promo, w.Shops, w.Empty, {w.Fees}} {
		for _, account := range accounts {
			changes[account.text] = account.change.Load()
		}
	}
	return changes
}

// newLeg returns a leg whose id is spread like an id that is made from a name.
func (w *wallet) newLeg(debit, credit *account, cents int64) leg {
	hash := sha256.Sum256(binary.BigEndian.AppendUint64(w.idPrefix[:], w.idCount.Add(1)))
	hash[6], hash[8] = hash[6]&0x0f|0x40, hash[8]&0x3f|0x80
	return leg{*(*id)(hash[:16]), debit, credit, cents}
}

func (w *wallet) drawShop(random *rand.Rand) int {
	return sort.SearchFloat64s(w.ShopWeights, random.Float64()*w.ShopWeights[len(w.Shops)-1])
}

func (w *wallet) newPurchase(random *rand.Rand, customer, shop int) leg {
	return w.newLeg(w.Cash[customer], w.Shops[shop], w.PriceMin+random.Int63n(w.PriceCount))
}

func (w *wallet) drawPurchase(random *rand.Rand) (purchase leg, promo *account) {
	customer := random.Intn(len(w.Cash))
	return w.newPurchase(random, customer, w.drawShop(random)), w.Promo[customer]
}

func (w *wallet) newCapture(hold leg) leg {
	return w.newLeg(hold.debit, hold.credit, hold.cents*9/10)
}

func (w *wallet) payWithFee(random *rand.Rand) (sale, fee leg) {
	sale, _ = w.drawPurchase(random)
	fee = w.newLeg(sale.credit, w.Fees, sale.cents*w.FeePercent/100)
	require(w.ledger.postWithFee(sale, fee), "a payment with a fee was refused")
	book(1, sale, fee)
	return sale, fee
}

// book records posted legs, or reversed legs if the sign is -1.
func book(sign int64, legs ...leg) {
	for _, leg := range legs {
		leg.debit.change.Add(-sign * leg.cents)
		leg.credit.change.Add(sign * leg.cents)
	}
}

// divide returns the two legs of a payment from two sources.
func divide(first *account, centsOfFirst int64, payment leg) (firstLeg, secondLeg leg) {
	firstLeg, secondLeg = leg{payment.id, first, payment.credit, centsOfFirst}, payment
	secondLeg.id[15] ^= 1
	secondLeg.cents -= centsOfFirst
	return firstLeg, secondLeg
}

func bookDivided(first *account, centsOfFirst int64, payment leg) {
	firstLeg, secondLeg := divide(first, centsOfFirst, payment)
	book(1, firstLeg, secondLeg)
}

// findFlow returns one of GO_FLOWS in bench/peers/go_process.py.
func (w *wallet) findFlow(name string) flow {
	switch name {
	case "post", "described":
		return func(random *rand.Rand) {
			payment, _ := w.drawPurchase(random)
			var details *texts
			if name == "described" {
				details = &texts{hex.EncodeToString(payment.id[:]), w.Description, w.MetadataKey}
			}
			require(w.ledger.post(payment, details), "a funded payment was refused")
			book(1, payment)
		}
	case "declined":
		return func(random *rand.Rand) {
			payment, _ := w.drawPurchase(random)
			payment.debit = w.Empty[random.Intn(len(w.Empty))]
			require(!w.ledger.post(payment, nil), "an empty account paid")
		}
	case "fee":
		return func(random *rand.Rand) { w.payWithFee(random) }
	case "basket":
		return func(random *rand.Rand) {
			customer, firstShop, sales := random.Intn(len(w.Cash)), w.drawShop(random), make([]leg, basketSellers)
			for index := range sales {
				sales[index] = w.newPurchase(random, customer, (firstShop+index)%len(w.Shops))
			}
			require(w.ledger.postBasket(sales), "a basket was refused")
			book(1, sales...)
		}
	case "card":
		return func(random *rand.Rand) {
			hold, _ := w.drawPurchase(random)
			capture := w.newCapture(hold)
			require(w.ledger.reserve(hold) && w.ledger.commit(hold, capture), "a card payment was refused")
			book(1, capture)
		}
	case "promo":
		return func(random *rand.Rand) {
			payment, promo := w.drawPurchase(random)
			bookDivided(promo, w.ledger.payFrom(promo, payment, false), payment)
		}
	case "promo-card":
		return func(random *rand.Rand) {
			hold, promo := w.drawPurchase(random)
			// The promotional credit is less than any capture, so all of its part is committed.
			centsOfPromo, capture := w.ledger.payFrom(promo, hold, true), w.newCapture(hold)
			require(w.ledger.commitFrom(promo, centsOfPromo, hold, capture), "a commit from two sources was refused")
			bookDivided(promo, centsOfPromo, capture)
		}
	case "refund":
		return func(random *rand.Rand) {
			sale, fee := w.payWithFee(random)
			saleReversal := w.newLeg(sale.debit, sale.credit, sale.cents)
			feeReversal := w.newLeg(fee.debit, fee.credit, fee.cents)
			require(w.ledger.refund(sale, fee, saleReversal, feeReversal), "a refund was refused")
			book(-1, saleReversal, feeReversal)
		}
	case "balance":
		return func(random *rand.Rand) {
			require(w.ledger.readBalance(w.Cash[random.Intn(len(w.Cash))]) > 0, "a customer has no money")
		}
	case "lookup":
		return func(random *rand.Rand) {
			transfer := w.Preloaded[random.Intn(len(w.Preloaded))]
			require(w.ledger.readAmount(*(*id)(transfer.ID)) == transfer.Cents, "a transfer has another amount")
		}
	case "recent":
		return func(random *rand.Rand) {
			count := w.ledger.countRecent(w.Cash[random.Intn(len(w.Cash))], w.PageItems)
			require(1 <= count && count <= w.PageItems, "a page of transfers is empty or too long")
		}
	}
	log.Fatalf("unknown flow %q", name)
	return nil
}

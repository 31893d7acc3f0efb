package postingengine

import (
	"math/big"
	"sort"
)

// shareScale is the most decimal places that a Decimal can have, so every weight is a whole number at this scale.
const shareScale = 80

// Share is the weight or the percentage of one key, such as an account.
type Share[Key comparable] struct {
	Key    Key
	Weight Decimal
}

// Part is the amount that a split gives to one key.
type Part[Key comparable] struct {
	Key    Key
	Amount Money
}

// SplitByShares divides an amount in proportion to shares, and returns the parts in the order of the shares. scale is
// the ledger's number of decimal places.
//
// The parts add up to the amount. Each is rounded down, and the remaining minor units go to the parts that lost the
// most, or to the earlier key if two lost the same. Keys whose part is zero are omitted, because a transfer of zero is
// invalid. Every client of the engine rounds the same way.
func SplitByShares[Key comparable](amount Amount, scale int, shares []Share[Key]) ([]Part[Key], error) {
	keys, weights, err := parseShares("shares", shares)
	if err != nil {
		return nil, err
	}
	return divide(amount, scale, keys, weights)
}

// SplitByPercentages divides an amount by percentages, and rounds as SplitByShares does.
//
// The percentages must add up to 100, unless remainderTo points to the key that receives the rest.
func SplitByPercentages[Key comparable](
	amount Amount, scale int, percentages []Share[Key], remainderTo *Key,
) ([]Part[Key], error) {
	keys, weights, err := parseShares("percentages", percentages)
	if err != nil {
		return nil, err
	}
	remainder := new(big.Int).Sub(powerOfTen(shareScale+2), sum(weights))
	if remainder.Sign() < 0 || remainder.Sign() > 0 && remainderTo == nil {
		return nil, invalid("percentages", "percentages must add up to 100, or to less if remainderTo is given")
	}
	if remainderTo != nil {
		index := 0
		for index < len(keys) && keys[index] != *remainderTo {
			index++
		}
		if index == len(keys) {
			keys, weights = append(keys, *remainderTo), append(weights, new(big.Int))
		}
		weights[index].Add(weights[index], remainder)
	}
	return divide(amount, scale, keys, weights)
}

func parseShares[Key comparable](field string, shares []Share[Key]) (keys []Key, weights []*big.Int, err error) {
	isSeen := map[Key]bool{}
	for _, share := range shares {
		weight, problem := share.Weight.toMinorUnits(shareScale)
		if problem != "" {
			return nil, nil, invalid(field, "%s %s; got %q", field, problem, share.Weight)
		}
		if isSeen[share.Key] {
			return nil, nil, invalid(field, "%s must name each key once; got %v twice", field, share.Key)
		}
		isSeen[share.Key] = true
		keys, weights = append(keys, share.Key), append(weights, weight)
	}
	return keys, weights, nil
}

func divide[Key comparable](amount Amount, scale int, keys []Key, weights []*big.Int) (parts []Part[Key], err error) {
	total, err := exactUnits("amount", amount, scale)
	if err != nil {
		return nil, err
	}
	totalWeight := sum(weights)
	if totalWeight.Sign() == 0 {
		return nil, invalid("shares", "shares must have at least one value above zero")
	}
	units, losses, byLoss := make([]*big.Int, len(keys)), make([]big.Int, len(keys)), make([]int, len(keys))
	for index, weight := range weights {
		units[index], byLoss[index] = new(big.Int).Mul(total, weight), index
		units[index].QuoRem(units[index], totalWeight, &losses[index])
	}
	sort.SliceStable(byLoss, func(a, b int) bool { return losses[byLoss[a]].Cmp(&losses[byLoss[b]]) > 0 })
	for _, index := range byLoss[:new(big.Int).Sub(total, sum(units)).Int64()] {
		units[index].Add(units[index], big.NewInt(1))
	}
	for index, key := range keys {
		if units[index].Sign() > 0 {
			parts = append(parts, Part[Key]{key, Money{units[index], scale}})
		}
	}
	return parts, nil
}

// exactUnits converts an amount that must be a number, and not All, to minor units.
func exactUnits(field string, amount Amount, scale int) (*big.Int, error) {
	if amount == nil || amount == All || scale < 0 || scale > scaleMax {
		return nil, invalid(field, "%s must be a number with a scale from 0 to 38; got %v with scale %d", field, amount, scale)
	}
	ledger := Ledger{Code: "the ledger", Scale: scale}
	encoded, err := ledger.encodeAmount(field, amount)
	return ledger.decodeAmount(encoded).MinorUnits, err
}

func sum(numbers []*big.Int) *big.Int {
	total := new(big.Int)
	for _, number := range numbers {
		total.Add(total, number)
	}
	return total
}

package postingengine

import (
	"math"

	pb "postingengine/v1"
)

// NoLimit removes the maximum balance or a velocity limit in an AccountChange.
var NoLimit Amount = noLimit{}

type noLimit struct{ allRemaining }

func (noLimit) String() string { return "no limit" }

// ControlChanges holds the controls that one creation or update of an account sets. A nil field is unchanged.
type ControlChanges struct {
	// DebitBlock and CreditBlock hold the reason for a block, or "" if the block was lifted.
	DebitBlock, CreditBlock *string
	// BalanceMax is the new maximum balance as a Money, or NoLimit if the maximum was removed.
	BalanceMax Amount
	// AddedBalanceLimit is the balance rule that an update added, or zero.
	AddedBalanceLimit AccountFlags
	// Redacted reports that the account's name, description, metadata and blocks were removed. Delete your copies.
	Redacted bool
}

func (ledger Ledger) decodeControls(changes *pb.ControlChanges) ControlChanges {
	if changes == nil {
		return ControlChanges{}
	}
	return ControlChanges{
		DebitBlock:        changes.DebitBlock,
		CreditBlock:       changes.CreditBlock,
		BalanceMax:        ledger.decodeLimit(changes.BalanceMax),
		AddedBalanceLimit: AccountFlags(changes.AddedBalanceLimit),
		Redacted:          changes.Redacted,
	}
}

// decodeLimit returns a Money, NoLimit, or nil if the limit is omitted.
func (ledger Ledger) decodeLimit(limit *pb.Uint128) Amount {
	if limit == nil {
		return nil
	}
	if limit.High == math.MaxUint64 && limit.Low == math.MaxUint64 {
		return NoLimit
	}
	return ledger.decodeAmount(limit)
}

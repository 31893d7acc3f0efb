package postingengine

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "postingengine/v1"
)

// The outcomes of an AnnotationChange.
const (
	AnnotationApplied          Outcome = "APPLIED"
	AnnotationVersionDiffers   Outcome = "VERSION_DIFFERS"
	AnnotationTooLarge         Outcome = "TOO_LARGE"
	AnnotationTransferRedacted Outcome = "TRANSFER_REDACTED"
	AnnotationIDConflict       Outcome = "ID_CONFLICT"
)

// AnnotationChange changes the annotations of a stored transfer, or redacts the transfer. It moves no money.
type AnnotationChange struct {
	// ID is the change's own id, which makes it safe to send again. It is required.
	ID ID
	// Transfer is the id of the transfer. It is required.
	Transfer ID
	// Set holds the pairs to add or replace. Other pairs stay.
	Set Metadata
	// Remove lists the keys to remove. They need not exist.
	Remove []string
	// ExpectedVersion is the AnnotationsVersion that the transfer must still have, or nil for any version.
	ExpectedVersion *uint32
	// Redact removes the transfer's description, metadata and annotations permanently from all reads and searches. The
	// reference stays, and those texts are erased. It cannot be combined with Set or Remove.
	Redact bool
}

// AnnotationResult is the permanent outcome of one AnnotationChange.
type AnnotationResult struct {
	// ID is the id of the change.
	ID      ID
	Outcome Outcome
	// Replayed reports that an earlier, identical change produced the outcome.
	Replayed bool
	// Version is the transfer's AnnotationsVersion right after the outcome, or 0 for a conflict.
	Version   uint32
	ChangedAt time.Time
	// Err is nil if the change took effect, and an *Error otherwise.
	Err error
}

// AnnotationRevision is an AnnotationChange that took effect.
type AnnotationRevision struct {
	// ID is the id of the change.
	ID ID
	// Version is the transfer's AnnotationsVersion after the change.
	Version   uint32
	ChangedAt time.Time
	// Caller is the caller's name, or a network address if the cluster is not secure. It is empty if unknown.
	Caller string
	// Set and Remove are empty if the transfer is redacted by now.
	Set    Metadata
	Remove []string
	Redact bool
}

// Annotate applies one change, which needs the role "annotate". The error is nil only if the change took effect, now or
// earlier. It is ErrNotFound if the transfer does not exist.
func (c *Client) Annotate(ctx context.Context, change AnnotationChange) (AnnotationResult, error) {
	results, err := c.AnnotateBatch(ctx, []AnnotationChange{change})
	if err != nil {
		return AnnotationResult{ID: change.ID, Err: err}, err
	}
	return results[0], results[0].Err
}

// AnnotateBatch applies up to 1000 changes, and returns one result per change, in order. Check the Err of each result.
//
// If a change is invalid or its transfer does not exist, no change is applied, and the error's Item names that change.
func (c *Client) AnnotateBatch(ctx context.Context, changes []AnnotationChange) ([]AnnotationResult, error) {
	request, ids := new(pb.AnnotateTransfersRequest), make([]ID, len(changes))
	for index, change := range changes {
		encoded, err := change.encode()
		if err != nil {
			return nil, withItem(err, index)
		}
		request.Changes, ids[index] = append(request.Changes, encoded), change.ID
	}
	var response *pb.AnnotateTransfersResponse
	var unknownIDs []ID
	f := c.retry(ctx, func(ctx context.Context, service services) (err error) {
		var server peer.Peer
		response, err = service.AnnotateTransfers(ctx, request, grpc.Peer(&server))
		if err == nil && len(response.Results) != len(changes) {
			err = malformed("does not have one result per change")
		}
		if err != nil && server.Addr != nil && !faultFromError(err).hadNoEffect {
			unknownIDs = ids
		}
		return err
	})
	if f != nil {
		return nil, f.toError(unknownIDs...)
	}
	results := make([]AnnotationResult, len(changes))
	for index, result := range response.Results {
		results[index] = decodeAnnotationResult(ids[index], index, result)
	}
	return results, nil
}

// AnnotationHistory reads the latest 1000 changes of a transfer's annotations, and its redaction, oldest first. It returns
// ErrNotFound for an unused id.
func (c *Client) AnnotationHistory(ctx context.Context, transfer ID) (revisions []AnnotationRevision, err error) {
	var e encoder
	request := &pb.GetTransferHistoryRequest{Id: e.requiredID("id", transfer), Consistency: c.consistency.encode()}
	if e.err != nil {
		return nil, e.err
	}
	err = c.read(ctx, func(ctx context.Context, service services) error {
		response, err := service.GetTransferHistory(ctx, request)
		for _, change := range response.GetAnnotationChanges() {
			revisions = append(revisions, *decodeAnnotationRevision(change))
		}
		return err
	})
	return revisions, err
}

func (change AnnotationChange) encode() (*pb.AnnotationChange, error) {
	var e encoder
	for _, key := range change.Remove {
		e.text("remove", key)
	}
	encoded := &pb.AnnotationChange{
		Id:              e.requiredID("id", change.ID),
		Transfer:        e.requiredID("transfer", change.Transfer),
		Set:             e.metadata(change.Set),
		Remove:          change.Remove,
		ExpectedVersion: change.ExpectedVersion,
		Redact:          change.Redact,
	}
	return encoded, e.err
}

func decodeAnnotationResult(id ID, index int, encoded *pb.AnnotationResult) AnnotationResult {
	result := AnnotationResult{
		ID:        id,
		Outcome:   Outcome(trimEnum(encoded.Outcome, "ANNOTATION_OUTCOME_")),
		Replayed:  encoded.Replayed,
		Version:   encoded.Version,
		ChangedAt: decodeTime(encoded.Timestamp),
	}
	if result.Outcome != AnnotationApplied {
		message := fmt.Sprintf("%v: %s", id, result.Outcome)
		err := &Error{Kind: ErrRefused, Message: message, Outcome: result.Outcome, Item: index, IDs: []ID{id}}
		if result.Outcome == AnnotationIDConflict {
			err.Kind = ErrConflict
		}
		result.Err = err
	}
	return result
}

func decodeAnnotationRevision(encoded *pb.AnnotationRevision) *AnnotationRevision {
	return &AnnotationRevision{
		ID:        decodeID(encoded.GetId()),
		Version:   encoded.GetVersion(),
		ChangedAt: decodeTime(encoded.GetTimestamp()),
		Caller:    encoded.GetAskedBy(),
		Set:       NewMetadata(encoded.GetSet()),
		Remove:    encoded.GetRemove(),
		Redact:    encoded.GetRedact(),
	}
}

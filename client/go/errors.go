package postingengine

import (
	"errors"
	"fmt"
	"strings"

	"google.golang.org/grpc/codes"
)

// Every *Error matches exactly one of these errors under errors.Is.
var (
	// ErrRefused means that the engine refused the request, for example for insufficient funds. No money moved. The
	// refusal is permanent for the id, so another try needs a new id.
	ErrRefused = errors.New("refused")
	// ErrConflict means that the id was already used for a request with different fields. This request changed nothing,
	// but the first use of the id may have moved money.
	ErrConflict = errors.New("conflict")
	// ErrInvalidRequest means that the request moved no money and cannot succeed unchanged.
	ErrInvalidRequest = errors.New("invalid request")
	// ErrOutcomeUnknown means that the money may have moved. Send the same request with the same id again, and the
	// money moves at most once.
	ErrOutcomeUnknown = errors.New("outcome unknown")
	// ErrUnavailable means that this call had no effect, because no server handled it in time. Retry with the same id.
	ErrUnavailable = errors.New("unavailable")
	// ErrNotAllowed means that the caller is not authenticated or is missing a role. This call had no effect.
	ErrNotAllowed = errors.New("not allowed")
	// ErrNotFound means that the account or transfer to read does not exist.
	ErrNotFound = errors.New("not found")
)

// Error describes a request that did not succeed. Classify it with errors.Is, and get its details with errors.As.
type Error struct {
	// Kind is one of the Err variables of this package.
	Kind error
	// Message explains the error.
	Message string
	// Outcome is the reason for ErrRefused or ErrConflict, and empty otherwise.
	Outcome Outcome
	// Code is the gRPC status code of a request that has no outcome.
	Code codes.Code
	// Reason is the engine's error reason in UPPER_SNAKE_CASE, or empty if the error did not come from the engine.
	Reason string
	// Field names the invalid field as the gRPC API does, or is empty.
	Field string
	// Item is the index of the failed item in its batch or chain, or -1 if the error is not about one item.
	Item int
	// IDs lists the requests that were refused, are in conflict, or have an unknown outcome.
	IDs []ID

	cause error
}

const idsInMessageMax = 3

func (e *Error) Error() string {
	var text strings.Builder
	fmt.Fprintf(&text, "postingengine: %v: ", e.Kind)
	if e.Item > 0 {
		fmt.Fprintf(&text, "item %d: ", e.Item)
	}
	text.WriteString(e.Message)
	if e.Kind == ErrOutcomeUnknown {
		text.WriteString("; the request may have taken effect: send it again with the same id")
		for index, id := range e.IDs {
			if index == idsInMessageMax {
				fmt.Fprintf(&text, " and %d more", len(e.IDs)-index)
				break
			}
			fmt.Fprintf(&text, " %v", id)
		}
	}
	return text.String()
}

// Is reports whether target is the error's Kind.
func (e *Error) Is(target error) bool { return target == e.Kind }

// Unwrap returns the context's error if the context ended the call, or the error of Config.Token.
func (e *Error) Unwrap() error { return e.cause }

// invalid builds the error for an argument that the client rejects without sending it.
func invalid(field, format string, arguments ...any) error {
	message := fmt.Sprintf(format, arguments...)
	return &Error{Kind: ErrInvalidRequest, Message: message, Code: codes.InvalidArgument, Field: field, Item: -1}
}

func notFound(noun string, id ID) error {
	message := fmt.Sprintf("the %s %v does not exist", noun, id)
	return &Error{Kind: ErrNotFound, Message: message, Code: codes.NotFound, Item: -1}
}

// withItem records which item of a batch was invalid.
func withItem(err error, item int) error {
	var details *Error
	if errors.As(err, &details) && details.Kind == ErrInvalidRequest {
		details.Item = item
	}
	return err
}

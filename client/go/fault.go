package postingengine

import (
	"errors"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	statuspb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// fault is the parsed status of a failed attempt, or of one item that has no outcome.
type fault struct {
	code                   codes.Code
	message, reason, field string
	item                   int
	// hadNoEffect is set only if it is certain that the attempt was not logged.
	hadNoEffect bool
	isTransient bool
	// retryAfter is the pause that the server requested, or 0.
	retryAfter time.Duration
	cause      error
	// isShared marks the fault of a shared call. The request either wasQueued and never sent, or isDeclined and needs its
	// own call, or has failed like any other.
	isShared, wasQueued, isDeclined bool
}

const (
	groupUnreachable = "GROUP_UNREACHABLE"
	queueFull        = "QUEUE_FULL"
	// outageRetryDelay distinguishes a group that is known to be down from a group that has missed one deadline.
	outageRetryDelay = 500 * time.Millisecond
)

func (f *fault) isOutage() bool {
	return f.reason == groupUnreachable && f.retryAfter == outageRetryDelay
}

// sizeLimitPattern matches gRPC's error for an oversized message, which has the same status code as overload.
var sizeLimitPattern = regexp.MustCompile(`larger than max|exceeds maximum size`)

func (f *fault) Error() string { return f.message }

// faultFromError converts the error of an attempt.
func faultFromError(err error) *fault {
	var parsed *fault
	if errors.As(err, &parsed) {
		return parsed
	}
	return faultFromStatus(status.Convert(err).Proto())
}

// faultFromStatus parses a status. A status without the engine's ErrorInfo came from gRPC or a proxy, so the request
// may have taken effect.
func faultFromStatus(encoded *statuspb.Status) *fault {
	f := &fault{code: codes.Code(encoded.GetCode()), message: encoded.GetMessage(), item: -1}
	for _, detail := range status.FromProto(encoded).Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "postingengine" {
				f.reason, f.field, f.hadNoEffect = detail.Reason, detail.Metadata["field"], detail.Metadata["logged"] == "no"
				if item, err := strconv.Atoi(detail.Metadata["item"]); err == nil {
					f.item = item
				}
			}
		case *errdetails.RetryInfo:
			f.retryAfter, f.isTransient = detail.RetryDelay.AsDuration(), true
		}
	}
	switch f.code {
	case codes.Unauthenticated, codes.PermissionDenied, codes.Unimplemented:
		f.isTransient = false
	case codes.ResourceExhausted:
		f.isTransient = f.reason != "" || !sizeLimitPattern.MatchString(f.message)
		if !f.isTransient {
			// An oversized response, unlike an oversized request, can belong to a request that took effect.
			f.hadNoEffect = strings.Contains(f.message, "SERVER: Received message")
			f.message += ": send or request fewer items per call"
		}
	case codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.Canceled, codes.Unknown, codes.Internal:
		f.isTransient = true
	default:
		f.isTransient = f.isTransient || f.reason == ""
	}
	return f
}

// malformed builds the fault for a response that breaks the contract. The request may have taken effect.
func malformed(problem string) *fault {
	return &fault{code: codes.Unknown, message: "the server's response " + problem, item: -1, isTransient: true}
}

// toError builds the caller's error. unknownIDs lists the requests that any attempt of the call may have applied.
func (f *fault) toError(unknownIDs ...ID) *Error {
	err := &Error{Message: f.message, Code: f.code, Reason: f.reason, Field: f.field, Item: f.item, cause: f.cause}
	switch {
	case f.code == codes.InvalidArgument && f.hadNoEffect:
		err.Kind = ErrInvalidRequest // Every earlier attempt was equally invalid.
	case len(unknownIDs) > 0:
		err.Kind, err.IDs = ErrOutcomeUnknown, unknownIDs
	case f.code == codes.Unauthenticated || f.code == codes.PermissionDenied:
		err.Kind = ErrNotAllowed
	case f.isTransient || f.code == codes.Canceled || f.reason == queueFull:
		err.Kind = ErrUnavailable
	case f.code == codes.NotFound:
		err.Kind = ErrNotFound
	default:
		err.Kind = ErrInvalidRequest
	}
	return err
}

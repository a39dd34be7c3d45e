package quorate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Effect is the effect of a failed request on the data.
type Effect string

const (
	EffectNone    Effect = "none"    // Nothing was changed, and nothing will be.
	EffectApplied Effect = "applied" // The request took effect despite the error.
	EffectUnknown Effect = "unknown" // It may have taken effect, or may still do so.
)

// ErrClosed is returned by the requests and watches of a closed client, and by reads from a closed watch.
var ErrClosed = errors.New("the client or the watch is closed")

// RequestID identifies a write. Retries with the same ID are applied at most once.
type RequestID struct {
	Client   uint64
	Sequence uint64
	// FirstTried is the time of the first attempt, in microseconds since the Unix epoch.
	FirstTried uint64
}

// Error describes a failed request. It wraps context.Canceled or context.DeadlineExceeded if the request was canceled
// or timed out.
type Error struct {
	// Reason is a machine-readable reason such as NO_MAJORITY, or empty if no server returned one. FIELD_INVALID means
	// that an argument is invalid and nothing was sent.
	Reason string
	// Effect is the combined effect of all attempts. It is always EffectNone for reads.
	Effect Effect
	// Retryable reports whether the same request may succeed later. If the effect is unknown, retry a write with
	// As(err.Request) so that it is applied at most once.
	Retryable bool
	// Message is a human-readable description.
	Message string
	// Code is the gRPC status code of the server's response, or codes.OK if there was no response.
	Code codes.Code
	// Metadata has details of the error, such as the field, limit, revision, ranges, replicas or levels.
	Metadata map[string]string
	// Request is the request ID that all attempts of a write shared. It is zero for reads.
	Request RequestID
	// Attempts is the number of attempts made.
	Attempts int

	cause error
}

func (e *Error) Error() string { return e.Message }

// Unwrap returns the client-side cause, or nil if a server's response ended the request.
func (e *Error) Unwrap() error { return e.cause }

func invalid(field, format string, arguments ...any) *Error {
	return &Error{
		Reason:   "FIELD_INVALID",
		Effect:   EffectNone,
		Message:  field + ": " + fmt.Sprintf(format, arguments...),
		Metadata: map[string]string{"field": field},
	}
}

// Transient errors: the same request may succeed later.
var passingReasons = []string{
	"NO_LEADER", "NO_MAJORITY", "NOT_CAUGHT_UP", "NOT_CONVERGED", "STALENESS_EXCEEDED", "TIMED_OUT", "OVERLOADED",
	"CLOCK_OFFSET", "NODE_STOPPING", "HOLDERS_MISSING", "RANGE_MOVED",
}

var lastingReasons = []string{
	"KEY_EMPTY", "KEY_TOO_LONG", "VALUE_TOO_LONG", "FIELD_INVALID", "KEYSPACE_NOT_FOUND", "KEYSPACE_EXISTS",
	"LEVEL_NOT_SERVED", "COMPARE_FAILED", "ALREADY_EXISTS", "RANGES_SPANNED", "REVISION_COLLECTED",
	"REVISION_FUTURE", "PAGE_TOKEN_MISMATCH", "QUOTA_EXCEEDED", "SCHEMA_VIOLATED", "BELOW_WINDOW", "DATA_LOSS",
	"TOKEN_INVALID", "CONTEXT_INVALID", "POLICY_MISMATCH", "TOO_MANY_SIBLINGS", "COUNTER_OVERFLOW",
	"LEASE_NOT_FOUND", "LEASE_LIMIT", "UNAUTHENTICATED", "PERMISSION_DENIED", "INTERNAL", "NOT_IMPLEMENTED",
	"REQUEST_ID_REUSED",
}

var (
	passingCodes = []codes.Code{
		codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Aborted,
	}
	// Without error details, these mean a broken connection or a timeout, so the outcome is unknown.
	lostCodes = []codes.Code{
		codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.Canceled, codes.Unknown, codes.Internal,
	}
	// Without error details, these mean that the request was rejected before it was processed.
	harmlessCodes = []codes.Code{
		codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated,
		codes.FailedPrecondition, codes.AlreadyExists, codes.Unimplemented,
	}
)

// failure describes a failed attempt.
type failure struct {
	problem string
	// The error that the server returned, or nil if there was no response.
	refusal *Error
	// False if the request never left this machine.
	isSent bool
	// Whether the attempt might have succeeded with more time.
	isTimeout bool
	// The retry delay suggested by the server, or 0.
	retryAfter time.Duration
}

func readFailure(err error, isSent bool) *failure {
	answer := status.Convert(err)
	it := &failure{problem: answer.Message(), isSent: isSent}
	refusal := &Error{Message: answer.Message(), Code: answer.Code(), Effect: EffectUnknown}
	refusal.Retryable = slices.Contains(passingCodes, answer.Code())
	for _, detail := range answer.Details() {
		switch detail := detail.(type) {
		case *errdetails.RetryInfo:
			it.retryAfter = detail.RetryDelay.AsDuration()
		case *errdetails.ErrorInfo:
			refusal.Reason = detail.Reason
			refusal.Metadata = detail.Metadata
			// Treat a missing or unrecognized effect as unknown.
			if effect := Effect(detail.Metadata["effect"]); effect == EffectNone || effect == EffectApplied {
				refusal.Effect = effect
			}
			delete(refusal.Metadata, "effect")
			// For a reason added by a later version, fall back to the status code.
			if slices.Contains(passingReasons, detail.Reason) || slices.Contains(lastingReasons, detail.Reason) {
				refusal.Retryable = slices.Contains(passingReasons, detail.Reason)
			}
		}
	}
	farewell := farewellIn(answer.Message())
	switch {
	case farewell != nil:
		it.refusal = farewell
	case refusal.Reason != "":
		it.refusal, it.isTimeout = refusal, refusal.Reason == "TIMED_OUT"
	case slices.Contains(lostCodes, answer.Code()):
		it.isTimeout = answer.Code() == codes.DeadlineExceeded || answer.Code() == codes.Canceled
	default: // From a proxy, or from the gRPC library on either side.
		if !isSent || slices.Contains(harmlessCodes, answer.Code()) {
			refusal.Effect = EffectNone
		}
		it.refusal = refusal
	}
	return it
}

// effect returns the effect of this attempt alone on the data.
func (it *failure) effect() Effect {
	switch {
	case it.refusal != nil:
		return it.refusal.Effect
	case it.isSent:
		return EffectUnknown
	}
	return EffectNone
}

// isNodeSpecific reports whether another node might succeed: this one does not know the keyspace yet, or runs an older
// version.
func (it *failure) isOneNodesView() bool {
	return it.refusal != nil && it.refusal.Effect == EffectNone && (it.refusal.Reason == "KEYSPACE_NOT_FOUND" ||
		it.refusal.Reason == "NOT_IMPLEMENTED" || it.refusal.Code == codes.Unimplemented)
}

// priority ranks failures for reporting. An error from a server is more informative than no response.
func (it *failure) weight() int {
	switch {
	case it.refusal == nil && !it.isSent:
		return 0
	case it.refusal == nil:
		return 1
	case it.isOneNodesView():
		return 4
	case it.isTimeout:
		return 2
	}
	return 3
}

// toError converts the failure into the error returned to the caller.
func (it *failure) toError(attempts int, waited time.Duration, endpoints string) *Error {
	if it.refusal != nil {
		err := *it.refusal
		err.Attempts = attempts
		return &err
	}
	return &Error{
		Message: fmt.Sprintf("no response within %.1f s in %d attempt(s) at %s: %s",
			waited.Seconds(), attempts, endpoints, it.problem),
		Retryable: true,
		Effect:    EffectNone,
		Attempts:  attempts,
		cause:     context.DeadlineExceeded,
	}
}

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

// Effect is what a failed request did to the data.
type Effect string

const (
	EffectNone    Effect = "none"    // Nothing was changed, and nothing will be.
	EffectApplied Effect = "applied" // It took effect, though it failed.
	EffectUnknown Effect = "unknown" // It may have taken effect, or may still do so.
)

// ErrClosed is what requests and watches of a closed client end with, and reading a closed watch.
var ErrClosed = errors.New("the client or the watch is closed")

// RequestID names a write. Sent again under the same name, it is applied once.
type RequestID struct {
	Client   uint64
	Sequence uint64
	// FirstTried is when the first attempt was made, microseconds since the epoch.
	FirstTried uint64
}

// Error is any failure of a request. It wraps context.Canceled or context.DeadlineExceeded where the
// request's context or time has ended it.
type Error struct {
	// Reason is for programs, as NO_MAJORITY. FIELD_INVALID: an argument is not valid, and nothing was sent.
	// Empty: no server has given one.
	Reason string
	// Effect says what became of a write, over all its attempts. Of reads it is EffectNone.
	Effect Effect
	// Retryable: the same request may succeed later. If its effect is unknown, send a write with
	// As(err.Request), and it is still applied once.
	Retryable bool
	// Message is for people.
	Message string
	// Code is the gRPC status of a server's answer; codes.OK: there was none.
	Code codes.Code
	// Metadata has what the reason is about: field, limit, revision, ranges, replicas, levels.
	Metadata map[string]string
	// Request is the name that all attempts of a write carried; zero: of reads.
	Request RequestID
	// Attempts that were made.
	Attempts int

	cause error
}

func (e *Error) Error() string { return e.Message }

// Unwrap returns what ended the request on this side; nil: a server's answer did.
func (e *Error) Unwrap() error { return e.cause }

func invalid(field, format string, arguments ...any) *Error {
	return &Error{
		Reason:   "FIELD_INVALID",
		Effect:   EffectNone,
		Message:  field + ": " + fmt.Sprintf(format, arguments...),
		Metadata: map[string]string{"field": field},
	}
}

// What may pass by itself, so that the same request may succeed later.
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
	// Without details: the connection broke, or time was up, and nobody knows what became of the request.
	lostCodes = []codes.Code{
		codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.Canceled, codes.Unknown, codes.Internal,
	}
	// Without details: these are told before a request is looked at.
	harmlessCodes = []codes.Code{
		codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated,
		codes.FailedPrecondition, codes.AlreadyExists, codes.Unimplemented,
	}
)

// failure is how one attempt failed.
type failure struct {
	problem string
	// A server answered with this error; nil: there was no answer.
	refusal *Error
	// False: the request never left this machine.
	isSent bool
	// It might have succeeded with more time.
	isTimeout bool
	// When the server suggests to try again; 0: it does not.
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
			// An effect that is missing, or not known to this version, counts as unknown.
			if effect := Effect(detail.Metadata["effect"]); effect == EffectNone || effect == EffectApplied {
				refusal.Effect = effect
			}
			delete(refusal.Metadata, "effect")
			// Of a reason of a later version the code must do.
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

// effect is what this attempt did to the data, as far as it alone can tell.
func (it *failure) effect() Effect {
	switch {
	case it.refusal != nil:
		return it.refusal.Effect
	case it.isSent:
		return EffectUnknown
	}
	return EffectNone
}

// isOneNodesView says whether another node may know better, though this one will not: it has not heard of a
// keyspace, or is of an older version.
func (it *failure) isOneNodesView() bool {
	return it.refusal != nil && it.refusal.Effect == EffectNone && (it.refusal.Reason == "KEYSPACE_NOT_FOUND" ||
		it.refusal.Reason == "NOT_IMPLEMENTED" || it.refusal.Code == codes.Unimplemented)
}

// weight is how much it tells: a node that says why it cannot serve tells more than one that is silent.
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

// told is what the caller is to hear of it, after so many attempts at these endpoints.
func (it *failure) told(attempts int, waited time.Duration, endpoints string) *Error {
	if it.refusal != nil {
		told := *it.refusal
		told.Attempts = attempts
		return &told
	}
	return &Error{
		Message: fmt.Sprintf("no answer within %.1f s (attempts: %d) from %s: %s",
			waited.Seconds(), attempts, endpoints, it.problem),
		Retryable: true,
		Effect:    EffectNone,
		Attempts:  attempts,
		cause:     context.DeadlineExceeded,
	}
}

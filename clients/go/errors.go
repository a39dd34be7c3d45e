package quorate

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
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
var transientReasons = []string{
	"NO_LEADER", "NO_MAJORITY", "NOT_CAUGHT_UP", "NOT_CONVERGED", "STALENESS_EXCEEDED", "TIMED_OUT", "OVERLOADED",
	"CLOCK_OFFSET", "CLOCK_SKEW", "NODE_STOPPING", "HOLDERS_MISSING", "RANGE_MOVED", "INDEX_BUILDING",
}

var permanentReasons = []string{
	"KEY_EMPTY", "KEY_TOO_LONG", "VALUE_TOO_LONG", "FIELD_INVALID", "KEYSPACE_NOT_FOUND", "KEYSPACE_EXISTS",
	"LEVEL_NOT_SERVED", "COMPARE_FAILED", "ALREADY_EXISTS", "RANGES_SPANNED", "REVISION_COLLECTED",
	"REVISION_FUTURE", "PAGE_TOKEN_MISMATCH", "QUOTA_EXCEEDED", "SCHEMA_VIOLATED", "BELOW_WINDOW", "DATA_LOSS",
	"TOKEN_INVALID", "CONTEXT_INVALID", "POLICY_MISMATCH", "TOO_MANY_SIBLINGS", "COUNTER_OVERFLOW",
	"LEASE_NOT_FOUND", "LEASE_LIMIT", "UNAUTHENTICATED", "PERMISSION_DENIED", "INTERNAL", "NOT_IMPLEMENTED",
	"REQUEST_ID_REUSED", "DISK_FULL", "KEY_NOT_FOUND",
}

var (
	transientCodes = []codes.Code{
		codes.Unavailable, codes.DeadlineExceeded, codes.ResourceExhausted, codes.Aborted,
	}
	// Without error details, these mean a broken connection or a timeout, so the outcome is unknown.
	lostCodes = []codes.Code{
		codes.Unavailable, codes.DeadlineExceeded, codes.Aborted, codes.Canceled, codes.Unknown, codes.Internal,
	}
	// Without error details, these mean that the request was rejected before it was processed.
	noEffectCodes = []codes.Code{
		codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated,
		codes.FailedPrecondition, codes.AlreadyExists, codes.Unimplemented,
	}
)

// failure describes a failed attempt.
type failure struct {
	problem string
	// The error that the server returned, or nil if there was no response.
	rejection *Error
	// False if the request never left this machine.
	isSent bool
	// Whether the attempt might have succeeded with more time.
	isTimeout bool
	// Whether its endpoint did not respond to a health check.
	isFrozen bool
	// Whether it is still in flight: it is overdue, or its endpoint seems frozen.
	isStalled bool
	// The retry delay suggested by the server, or 0.
	retryAfter time.Duration
}

func readFailure(err error, isSent bool) *failure {
	st := status.Convert(err)
	f := &failure{problem: st.Message(), isSent: isSent}
	rejection := &Error{Message: st.Message(), Code: st.Code(), Effect: EffectUnknown}
	rejection.Retryable = slices.Contains(transientCodes, st.Code())
	for _, detail := range st.Details() {
		switch detail := detail.(type) {
		case *errdetails.RetryInfo:
			f.retryAfter = detail.RetryDelay.AsDuration()
		case *errdetails.ErrorInfo:
			rejection.Reason = detail.Reason
			rejection.Metadata = detail.Metadata
			// Treat a missing or unrecognized effect as unknown.
			if effect := Effect(detail.Metadata["effect"]); effect == EffectNone || effect == EffectApplied {
				rejection.Effect = effect
			}
			delete(rejection.Metadata, "effect")
			// For a reason added by a later version, fall back to the status code.
			if slices.Contains(transientReasons, detail.Reason) || slices.Contains(permanentReasons, detail.Reason) {
				rejection.Retryable = slices.Contains(transientReasons, detail.Reason)
			}
		}
	}
	switch {
	case rejection.Reason != "":
		f.rejection, f.isTimeout = rejection, rejection.Reason == "TIMED_OUT"
	case slices.Contains(lostCodes, st.Code()):
		f.isTimeout = st.Code() == codes.DeadlineExceeded || st.Code() == codes.Canceled
	default: // From a proxy, or from the gRPC library on either side.
		if !isSent || slices.Contains(noEffectCodes, st.Code()) {
			rejection.Effect = EffectNone
		}
		f.rejection = rejection
	}
	return f
}

// effect returns the effect of this attempt alone on the data.
func (f *failure) effect() Effect {
	switch {
	case f.rejection != nil:
		return f.rejection.Effect
	case f.isSent:
		return EffectUnknown
	}
	return EffectNone
}

// isOverdue reports whether the attempt has merely outlasted its hedge delay.
func (f *failure) isOverdue() bool { return f.isStalled && !f.isFrozen }

// isNodeSpecific reports whether another node might succeed: this one does not know the keyspace yet, or runs an older
// version.
func (f *failure) isNodeSpecific() bool {
	return f.rejection != nil && f.rejection.Effect == EffectNone && (f.rejection.Reason == "KEYSPACE_NOT_FOUND" ||
		f.rejection.Reason == "NOT_IMPLEMENTED" || f.rejection.Code == codes.Unimplemented)
}

// Errors of a node that is failing, or that may be cut off from the others.
var reconnectReasons = []string{
	"NODE_STOPPING", "CLOCK_OFFSET", "NO_MAJORITY", "NO_LEADER", "TIMED_OUT", "HOLDERS_MISSING", "NOT_CAUGHT_UP",
	"STALENESS_EXCEEDED",
}

// needsNewConnection reports whether another node behind the same endpoint might succeed.
func (f *failure) needsNewConnection() bool {
	return f.rejection == nil || slices.Contains(reconnectReasons, f.rejection.Reason)
}

// clusterTimeMicros returns the node's time, if it rejected the attempt because the time in the request ID is off.
func (f *failure) clusterTimeMicros() (int64, bool) {
	if f.rejection == nil || f.rejection.Reason != "CLOCK_SKEW" || f.rejection.Effect != EffectNone {
		return 0, false
	}
	micros, err := strconv.ParseUint(f.rejection.Metadata["cluster_time"], 10, 63)
	return int64(micros), err == nil
}

// priority ranks failures for reporting. An error from a server is more informative than no response.
func (f *failure) priority() int {
	switch {
	case f.rejection == nil && !f.isSent:
		return 0
	case f.rejection == nil:
		return 1
	case f.isNodeSpecific():
		return 4
	case f.isTimeout:
		return 2
	}
	return 3
}

// toError converts the failure into the error returned to the caller.
func (f *failure) toError(attempts int, waited time.Duration, endpoints string) *Error {
	if f.rejection != nil {
		err := *f.rejection
		err.Attempts = attempts
		return &err
	}
	return &Error{
		Message: fmt.Sprintf("no response within %.1f s in %d attempt(s) at %s: %s",
			waited.Seconds(), attempts, endpoints, f.problem),
		Retryable: true,
		Effect:    EffectNone,
		Attempts:  attempts,
		cause:     context.DeadlineExceeded,
	}
}

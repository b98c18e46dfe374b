package portwarden

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"
)

// These errors are no refusals. Test for them with [errors.Is].
var (
	// ErrUnavailable means that no node has served the request, and that nothing was changed.
	ErrUnavailable = errors.New("portwarden: cluster unavailable")
	// ErrOutcomeUnknown means that the change may or may not have been made.
	ErrOutcomeUnknown = errors.New("portwarden: outcome unknown")
	// ErrOldNode accompanies one of the errors above if a node does not implement the method.
	ErrOldNode = errors.New("upgrade all nodes that are older than this client")
	// ErrLeaseLost means that a [Lease] has ended, or may have ended.
	ErrLeaseLost = errors.New("portwarden: lease lost")
)

// These errors match the common kinds of an [*Error] in [errors.Is].
var (
	// ErrNoCapacity means that the claim does not fit now, or exceeds a quota.
	ErrNoCapacity = errors.New("portwarden: no capacity")
	// ErrNameTaken means that another request has the name or the slot.
	ErrNameTaken = errors.New("portwarden: name taken")
	// ErrStaleToken means that the allocation has ended, or has another holder. Stop its instance,
	// unless the error also matches [ErrTakenOver].
	ErrStaleToken = errors.New("portwarden: stale fencing token")
	// ErrTakenOver means that another holder is responsible for the instance now. Leave it running.
	ErrTakenOver = errors.New("portwarden: taken over")
	// ErrWorkerNotReady means that the named worker accepts no new allocations now.
	ErrWorkerNotReady = errors.New("portwarden: worker not ready")
	// ErrNotFound means that an allocation, a worker or a lease does not exist.
	ErrNotFound = errors.New("portwarden: not found")
	// ErrDenied means that the credentials are missing, or do not allow the request.
	ErrDenied = errors.New("portwarden: permission denied")
	// ErrInvalid means that a field of the request is outside its limits.
	ErrInvalid = errors.New("portwarden: invalid request")
)

// These keys of [Error.Metadata] are the ones that the client reads.
const (
	keyEndpoint        = "endpoint"
	keyKeptFor         = "kept_for"
	keyOtherCluster    = "other_cluster"
	keyReplacedCluster = "replaced_cluster"
	keyRevision        = "revision"
	keySeen            = "seen"
)

// Error is a refusal by the cluster. The request has changed nothing.
//
// docs/reference/api.md lists the reasons, their metadata and the preconditions.
type Error struct {
	// Code is the gRPC code in lower case, such as "already_exists".
	Code string
	// Message is for people. Its wording can change.
	Message string
	// Reason is a value such as "NAME_TAKEN", or empty if the code says everything.
	Reason   string
	Metadata map[string]string
	// Preconditions lists the failed ones, such as "WORKER_NOT_READY".
	Preconditions []string
	// RetryAfter is the time after which the same request may succeed, or 0 if that is unknown.
	RetryAfter time.Duration

	// resourceType is the kind of the object that is missing or taken.
	resourceType string
	// hasToken is true if the request had a fencing token.
	hasToken bool
}

func (e *Error) Error() string {
	return "portwarden: " + e.Message
}

// Is reports whether the refusal is of a kind such as [ErrNoCapacity].
func (e *Error) Is(kind error) bool {
	switch kind {
	case ErrNoCapacity:
		return slices.Contains([]string{"CAPACITY", "PORTS_CLOSING", "LOW_SPACE"}, e.Reason)
	case ErrNameTaken:
		return e.Reason == "NAME_TAKEN"
	case ErrStaleToken:
		hasEnded := e.hasToken && e.Code == "not_found" && e.resourceType == "allocation"
		return hasEnded || slices.Contains(e.Preconditions, "TOKEN") || e.Reason == "UID_EXPIRED"
	case ErrTakenOver:
		return e.Reason == "TAKEN_OVER"
	case ErrWorkerNotReady:
		return slices.Contains(e.Preconditions, "WORKER_NOT_READY")
	case ErrNotFound:
		return e.Code == "not_found"
	case ErrDenied:
		return e.Code == "permission_denied" || e.Code == "unauthenticated"
	case ErrInvalid:
		return e.Code == "invalid_argument" || (e.Code == "out_of_range" && e.Reason == "")
	}
	return false
}

// invalid returns a refusal that the client finds itself.
func invalid(format string, values ...any) *Error {
	return &Error{Code: "invalid_argument", Message: fmt.Sprintf(format, values...)}
}

// refusal returns the refusal in an error, or nil.
func refusal(err error) *Error {
	var refused *Error
	errors.As(err, &refused)
	return refused
}

func hasReason(err error, reason string) bool {
	refused := refusal(err)
	return refused != nil && refused.Reason == reason
}

// outcome is the effect of a failed attempt on the cluster.
type outcome int

const (
	// unknown attempts may have made the change, or may still make it.
	unknown outcome = iota
	// notDone attempts have changed nothing, and a retry can succeed.
	notDone
	// refused attempts have changed nothing, and end the call.
	refused
)

// failure describes one failed attempt.
type failure struct {
	outcome outcome
	cause   error
	// status is the error that the node has sent, if any.
	status Error
}

func (f *failure) isFromNode() bool {
	return f.status.Code != ""
}

// classify reads an error response, by the table of docs/guides/grpc.md.
func classify(httpStatus int, body []byte) *failure {
	var response struct {
		Code, Message string
		Details       []struct {
			Type  string
			Debug struct {
				Domain, Reason, RetryDelay, ResourceType string
				Metadata                                 map[string]string
				Violations                               []struct{ Type string }
			}
		}
	}
	// A node always sends the list of details, even if it is empty.
	if json.Unmarshal(body, &response) != nil || response.Code == "" || response.Details == nil {
		return &failure{outcome: unknown, cause: fmt.Errorf("HTTP status %d without an error of a node", httpStatus)}
	}

	status := Error{Code: response.Code, Message: response.Message}
	for _, detail := range response.Details {
		switch detail.Type {
		case "google.rpc.ErrorInfo":
			if detail.Debug.Domain == "portwarden" {
				status.Reason, status.Metadata = detail.Debug.Reason, detail.Debug.Metadata
			}
		case "google.rpc.RetryInfo":
			// A malformed delay counts as none.
			status.RetryAfter, _ = time.ParseDuration(detail.Debug.RetryDelay)
		case "google.rpc.ResourceInfo":
			status.resourceType = detail.Debug.ResourceType
		case "google.rpc.PreconditionFailure":
			for _, violation := range detail.Debug.Violations {
				status.Preconditions = append(status.Preconditions, violation.Type)
			}
		}
	}

	cause := errors.New(status.Message)
	if status.Code == "unimplemented" {
		cause = fmt.Errorf("%w; %w", cause, ErrOldNode)
	}
	return &failure{outcomeOf(status), cause, status}
}

func outcomeOf(status Error) outcome {
	switch status.Reason {
	case "NOT_READY", "NOT_LEADER", "NOT_EXECUTED", "OVERLOADED":
		return notDone
	case "PORTS_CLOSING":
		if status.Metadata[keyKeptFor] == "" {
			return notDone
		}
		return refused
	case "CAPACITY", "LOW_SPACE", "PAGE_EXPIRED", "OUTDATED_SETTING":
		return refused
	}

	switch status.Code {
	case "unimplemented":
		return notDone
	case "invalid_argument", "failed_precondition", "out_of_range", "permission_denied", "unauthenticated":
		return refused
	case "not_found", "already_exists":
		// A node names the object. A gateway that has no route does not.
		if status.resourceType != "" || status.Reason != "" {
			return refused
		}
	}
	// A proxy can send any other code after the node has made the change.
	return unknown
}

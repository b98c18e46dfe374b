package portwarden

// This file runs one call: the same request at one node after the other, until a response, a
// refusal or the deadline.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"
)

const (
	attemptTimeout = 3 * time.Second
	retryDelay     = 100 * time.Millisecond
	// shortestAttempt is the time that an attempt needs after a failure or a wait. If the deadline
	// cut it short, it would turn "not done" into "outcome unknown".
	shortestAttempt = 250 * time.Millisecond
	// A node that has had less than shortestSilence for its response does not count as hanging.
	shortestSilence = 50 * time.Millisecond
)

// effect decides what follows from an attempt with an unknown outcome.
type effect int

const (
	// A read leaves nothing behind that matters to its caller.
	read effect = iota
	// An idempotent write can be retried.
	idempotent
	// A fenced write is idempotent by its fencing token. A stale token also stops earlier attempts.
	fenced
	// A write that is sent once could take effect twice.
	once
)

// Call calls any unary method of docs/reference/api.md, such as "Workers/List".
//
// The request and the response are values for [encoding/json]. The response can be nil. Its 64-bit
// numbers are JSON strings, so their fields need the option `,string`.
//
// Call retries the request unchanged, unless it is a batch or a stop, or has the field `force`. It
// chooses no uids and withdraws nothing, so use [Client.Allocate] and [Client.Ensure] for claims.
// A delayed attempt of a setting, such as "Queue/SetQuota", never undoes a later one.
func (c *Client) Call(ctx context.Context, method string, request, response any) error {
	body, err := json.Marshal(request)
	if err != nil {
		return invalid("cannot encode the request for %s: %v", method, err)
	}
	var fields map[string]json.RawMessage
	if json.Unmarshal(body, &fields) != nil || fields == nil {
		return invalid("the request for %s must be a JSON object, such as struct{}{}", method)
	}

	// These requests can lack a fencing token, so a retry could reach the next holder of the name.
	_, hasForce := fields["force"]
	effect := effectOf(method)
	if hasForce || method == "Allocator/Stop" {
		effect = once
	}

	text, _, err := call[json.RawMessage](ctx, c, method, effect, fields)
	if err != nil || response == nil {
		return err
	}
	if err := json.Unmarshal(text, response); err != nil {
		return fmt.Errorf("portwarden: %s has succeeded, but its response does not fit %T: %w", method, response, err)
	}
	return nil
}

func effectOf(method string) effect {
	_, verb, _ := strings.Cut(method, "/")
	switch {
	case verb == "Batch":
		return once
	case strings.HasPrefix(verb, "List"), slices.Contains([]string{"Get", "Explain", "Await", "Sum", "Status"}, verb):
		return read
	default:
		return idempotent
	}
}

// call makes all attempts of a call. With `inDoubt`, one of them has had an unknown outcome, and
// may still be in flight.
func call[T any](ctx context.Context, c *Client, method string, effect effect, request any) (response T, inDoubt bool, err error) {
	return callInLane[T](ctx, c, laneOf(method), method, effect, request)
}

func callInLane[T any](ctx context.Context, c *Client, lane lane, method string, effect effect, request any) (response T, inDoubt bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()

	body, err := json.Marshal(request)
	if err != nil {
		return response, false, invalid("cannot encode the request for %s: %v", method, err)
	}

	guard := c.newGuard(method)
	// Each endpoint keeps only its last error.
	causes := make([]error, len(c.endpoints))
	var last *failure
	for number := 0; ctx.Err() == nil; number++ {
		if err := c.waitForTurn(ctx, lane); err != nil {
			return response, inDoubt, callError(last, inDoubt, errors.Join(append(causes, err)...))
		}

		index := c.preferred.Load()
		var failed *failure
		for {
			response, failed = attempt[T](ctx, c, index, lane, method, body, guard, c.shares(effect, number))
			if !c.renewGuard(guard, failed) {
				break
			}
		}
		<-c.inFlight[lane]
		if failed == nil {
			return response, inDoubt, nil
		}

		last = failed
		causes[index] = fmt.Errorf("%s: %w", c.endpoints[index].name, last.cause)
		last.status.hasToken = effect == fenced
		inDoubt = inDoubt || (last.outcome == unknown && effect != read)

		isRoundOver := (number+1)%len(c.endpoints) == 0
		if last.outcome == refused || (inDoubt && effect == once) || !waitToRetry(ctx, last.status.RetryAfter, isRoundOver) {
			break
		}
		if isRoundOver {
			c.switchIfGone(ctx)
		}
	}
	return response, inDoubt, callError(last, inDoubt, errors.Join(append(causes, ctx.Err())...))
}

// waitForTurn takes a place among the requests in flight. It waits only while there is time for an attempt.
func (c *Client) waitForTurn(ctx context.Context, lane lane) error {
	select {
	case c.inFlight[lane] <- struct{}{}:
		return nil
	default:
	}

	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithDeadline(ctx, deadline.Add(-shortestAttempt))
	defer cancel()
	select {
	case c.inFlight[lane] <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("the call was still waiting behind other calls of this client: %w", ctx.Err())
	}
}

// shares returns the number of attempts that divide the remaining time, because a node can hang
// without closing its connections. With three endpoints and 2 s, the first attempt gets 0.67 s.
func (c *Client) shares(effect effect, earlierAttempts int) int {
	if effect == once {
		return 1
	}
	// A new connection to the only endpoint may reach another node.
	if len(c.endpoints) == 1 && earlierAttempts == 0 && !c.endpoints[0].isSocket() {
		return 2
	}
	return len(c.endpoints) - earlierAttempts%len(c.endpoints)
}

// attempt sends the request to one endpoint. If that fails, this and all later calls avoid the node.
func attempt[T any](ctx context.Context, c *Client, index int64, lane lane, method string, body []byte, guard *guard, shares int) (T, *failure) {
	deadline, _ := ctx.Deadline()
	left := time.Until(deadline)
	attemptCtx, cancel := context.WithTimeout(ctx, min(max(left/time.Duration(shares), shortestAttempt), attemptTimeout))
	defer cancel()

	pool := c.endpoints[index].connections()
	response, failed := decode[T](c.postToOwnCluster(attemptCtx, pool, lane, method, body, guard))
	isCutShort := errors.Is(ctx.Err(), context.Canceled) || left < shortestSilence
	if failed == nil || failed.outcome == refused || isCutShort {
		return response, failed
	}

	c.preferred.CompareAndSwap(index, (index+1)%int64(len(c.endpoints)))
	// A node that requests a pause is only busy, and new connections would add to its load.
	if failed.status.RetryAfter == 0 {
		c.endpoints[index].recordFailure(pool, failed.isFromNode())
	}
	return response, failed
}

// checked is a response that can be valid JSON, and still not be that of a current node.
type checked interface {
	check() error
}

func decode[T any](text []byte, failed *failure) (T, *failure) {
	var response, none T
	if failed != nil {
		return none, failed
	}

	err := json.Unmarshal(text, &response)
	if response, ok := any(response).(checked); ok && err == nil {
		err = response.check()
	}
	if err != nil {
		return none, &failure{outcome: unknown, cause: fmt.Errorf("cannot use the response: %w", err)}
	}
	return response, nil
}

// waitToRetry pauses before the next attempt, and returns false if there is no time for one. Within a
// round over the endpoints, it pauses only on request.
func waitToRetry(ctx context.Context, requested time.Duration, isRoundOver bool) bool {
	var pause time.Duration
	if requested > 0 || isRoundOver {
		// The random part keeps the retries of many clients apart.
		pause = cmp.Or(requested, retryDelay) + rand.N(retryDelay)
	}
	if deadline, _ := ctx.Deadline(); time.Until(deadline) < pause+shortestAttempt {
		return false
	}
	return sleep(ctx, pause)
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, duration time.Duration) bool {
	timer := time.NewTimer(duration)
	defer timer.Stop()

	select {
	case <-timer.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// callError returns the error of a call. `last` is its last attempt, or nil if it has made none.
func callError(last *failure, inDoubt bool, causes error) error {
	if last != nil && (last.outcome == refused || last.status.Is(ErrNoCapacity)) {
		// Most refusals say nothing about an earlier attempt, which can still arrive and succeed.
		status := &last.status
		stopsAllAttempts := status.Is(ErrInvalid) || status.Reason == "UID_EXPIRED" ||
			(status.hasToken && status.Is(ErrStaleToken))
		if !inDoubt || stopsAllAttempts {
			return status
		}
	}

	if inDoubt {
		return fmt.Errorf("%w: %w", ErrOutcomeUnknown, causes)
	}
	return fmt.Errorf("%w: %w", ErrUnavailable, causes)
}

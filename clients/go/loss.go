package portwarden

import (
	"context"
	"errors"
	"fmt"
	"time"
)

const (
	// A holder that notices an expiry this late has been paused.
	shortestPause = 250 * time.Millisecond
	// lateCheckTimeout limits the read by which such a holder looks for a takeover.
	lateCheckTimeout = time.Second
)

// WaitForLoss blocks for as long as an allocation on this lease keeps its ports and GPUs. Stop the
// instance when it returns one of these errors:
//
//   - [ErrStaleToken]: the allocation has ended, for example because an operator has released it.
//     The call notices that within the time to live of the lease.
//   - [ErrLeaseLost]: the lease has ended or may have ended, and the allocation with it.
//
// Otherwise it returns only with the error of the context.
//
// A takeover is no loss, because the instance must keep running. The allocation then no longer
// depends on this lease, and counts as lost if the call cannot read it for one time to live.
func (l *Lease) WaitForLoss(ctx context.Context, held Allocation) error {
	// takenOverAt is the start of the last read that has shown another holder.
	var takenOverAt time.Time
	for {
		leaseErr := l.Err()
		readAt := time.Now()
		deadline := *l.validUntil.Load()
		if !takenOverAt.IsZero() {
			deadline = takenOverAt.Add(l.ttl)
		}
		// Another replica may have taken over during a pause. A holder that is only cut off gets no
		// extra time, because it must stop its instance before the cluster ends the lease.
		if readAt.Sub(deadline) > shortestPause {
			deadline = readAt.Add(lateCheckTimeout)
		}

		found, err := l.client.findAgain(ctx, held, deadline)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, ErrStaleToken):
			return err
		case err == nil && found.Token != held.Token && found.Lease != l.ID:
			takenOverAt = readAt
		case takenOverAt.IsZero() && leaseErr != nil:
			return leaseErr
		case !takenOverAt.IsZero() && readAt.Sub(takenOverAt) >= l.ttl:
			return fmt.Errorf("%w: %s was taken over, and may have ended since: %v", ErrLeaseLost, held.Name, err)
		}

		// The end of the lease needs one more read, because a takeover may have preceded it.
		leaseEnds, pause := l.Lost(), l.ttl/renewalsPerTTL
		if !takenOverAt.IsZero() {
			leaseEnds, pause = nil, min(pause, time.Until(takenOverAt.Add(l.ttl)))
		}
		select {
		case <-time.After(pause):
		case <-leaseEnds:
		case <-ctx.Done():
		}
	}
}

// findAgain returns the current state of an allocation, or [ErrStaleToken] if it has ended.
func (c *Client) findAgain(ctx context.Context, held Allocation, deadline time.Time) (Allocation, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	response, _, err := callInLane[allocationResponse](ctx, c, lossCheckLane, "Allocator/Get", read, getRequest{held.Name})
	if err != nil && !errors.Is(err, ErrNotFound) {
		return Allocation{}, err
	}

	// A released allocation can linger until its GPUs are unused.
	found := response.Allocation
	isReleased := found.Stop != nil && (found.Stop.Cause == "RELEASED" || found.Stop.Cause == "FORCED")
	if err != nil || found.UID != held.UID || isReleased {
		return Allocation{}, fmt.Errorf("%w: %s has ended", ErrStaleToken, held.Name)
	}
	return found, nil
}

package portwarden

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

// renewalsPerTTL leaves two thirds of the time to live for retries.
const renewalsPerTTL = 3

// Lease lets the cluster clean up after this process has died. The client renews it in the
// background. When it ends, its waiting requests leave the queue. Its allocations end too, or
// linger until the worker's agent has seen their instances end.
//
// The lease counts time on Go's monotonic clock, which may stop while the machine is suspended.
type Lease struct {
	// ID is the value for [Claim.Lease] and [GrantOptions.WaitLease].
	ID uint64

	client *Client
	ttl    time.Duration
	// validUntil counts from the moment at which the last acknowledged request was sent. The cluster
	// starts to count later, so the lease does not end earlier.
	validUntil atomic.Pointer[time.Time]
	// held ends when the holder can no longer rely on the lease.
	held context.Context
	end  context.CancelCauseFunc
}

// NewLease creates a lease with a time to live of 1 s to 24 h, and keeps it alive until
// [Lease.Revoke] or [Client.Close]. The context limits only this call.
func (c *Client) NewLease(ctx context.Context, ttl time.Duration) (*Lease, error) {
	// A lease whose response is lost expires unused, so this write can be treated like a read.
	sentAt := time.Now()
	response, _, err := call[grantResponse](ctx, c, "Leases/Grant", read, grantRequest{uint64(max(0, ttl.Milliseconds()))})
	if err != nil {
		return nil, err
	}

	ttl = time.Duration(response.Lease.TTLMs) * time.Millisecond
	lease := &Lease{ID: response.Lease.ID, client: c, ttl: ttl}
	lease.held, lease.end = context.WithCancelCause(c.background)

	// The call may have taken most of the TTL, for example during an election.
	if time.Since(sentAt) > ttl/renewalsPerTTL {
		sentAt, err = lease.waitForRenewal(ctx, time.Now().Add(c.timeout))
		if err != nil {
			lease.end(err)
			return nil, fmt.Errorf("%w: %w", ErrUnavailable, err)
		}
	}

	lease.extend(sentAt)
	go lease.keepAlive(sentAt)
	return lease, nil
}

// Lost returns a channel that is closed once the lease has ended, or may have ended because no
// renewal has succeeded in time. That is final, so create a new lease then.
//
// On a worker without an agent, the cluster may now grant the ports and GPUs of the lease again.
// An allocation can also end while its lease lives on: see [Lease.WaitForLoss].
func (l *Lease) Lost() <-chan struct{} {
	return l.held.Done()
}

// Err returns nil while the lease certainly exists, and else an error that matches [ErrLeaseLost].
// Check it between a grant and the start of its instance, because this process may have been paused.
func (l *Lease) Err() error {
	if time.Now().After(*l.validUntil.Load()) {
		l.end(context.DeadlineExceeded)
	}
	if cause := context.Cause(l.held); cause != nil {
		return fmt.Errorf("%w: lease %d: %v", ErrLeaseLost, l.ID, cause)
	}
	return nil
}

// Revoke ends the lease at once. If the call fails, the lease expires after its time to live.
func (l *Lease) Revoke(ctx context.Context) error {
	l.end(errors.New("it was revoked"))
	_, _, err := call[revised](ctx, l.client, "Leases/Revoke", idempotent, revokeRequest{l.ID})
	return err
}

func (l *Lease) extend(renewedAt time.Time) {
	validUntil := renewedAt.Add(l.ttl)
	l.validUntil.Store(&validUntil)
}

func (l *Lease) keepAlive(renewedAt time.Time) {
	for sleep(l.held, time.Until(renewedAt.Add(l.ttl/renewalsPerTTL))) {
		var err error
		if renewedAt, err = l.waitForRenewal(l.held, renewedAt.Add(l.ttl)); err != nil {
			l.end(err)
			return
		}
		l.extend(renewedAt)
	}
}

// waitForRenewal retries until the deadline, and returns the start of the call that has succeeded.
func (l *Lease) waitForRenewal(ctx context.Context, deadline time.Time) (time.Time, error) {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()

	for {
		// A short call leaves time for another node if this one hangs, and its start is still recent.
		callCtx, cancelCall := context.WithTimeout(ctx, l.ttl/renewalsPerTTL)
		sentAt := time.Now()
		response, _, err := call[keepAliveResponse](callCtx, l.client, "Leases/KeepAlive", read, keepAliveRequest{[]uint64{l.ID}})
		cancelCall()

		if len(response.Renewals) == 1 {
			if response.Renewals[0].TTLMs == 0 {
				return time.Time{}, errors.New("the cluster has ended the lease")
			}
			return sentAt, nil
		}
		if !sleep(ctx, retryDelay) {
			return time.Time{}, fmt.Errorf("no renewal has succeeded in time: %w", errors.Join(err, ctx.Err()))
		}
	}
}

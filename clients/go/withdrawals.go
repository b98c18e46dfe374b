package portwarden

// A request may be granted although its call was cancelled, or its response was lost. Nobody would
// start that instance, so the client cancels the request in the background. That also refuses a
// copy that is still in flight. A new request for the same slot or name first completes the
// withdrawal, so that it does not find the abandoned grant.

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"
)

const (
	// After withdrawalTimeout, the cluster reclaims a grant like that of a holder that has died.
	withdrawalTimeout    = 10 * time.Minute
	withdrawalRetryDelay = time.Second
	closeTimeout         = 2 * time.Second
)

// withdrawal is an abandoned request.
type withdrawal struct {
	claims []sentClaim
}

// withdrawals are those that the cluster has not acknowledged yet.
type withdrawals struct {
	mutex   sync.Mutex
	pending []*withdrawal
}

func (w *withdrawals) add(added *withdrawal) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.pending = append(w.pending, added)
}

func (w *withdrawals) remove(removed *withdrawal) {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	w.pending = slices.DeleteFunc(w.pending, func(other *withdrawal) bool { return other == removed })
}

func (w *withdrawals) all() []*withdrawal {
	w.mutex.Lock()
	defer w.mutex.Unlock()
	return slices.Clone(w.pending)
}

// inTheWayOf returns the withdrawals that have a slot or a name in common with these claims.
func (w *withdrawals) inTheWayOf(claims []Claim) []*withdrawal {
	competes := func(abandoned sentClaim) bool {
		return slices.ContainsFunc(claims, func(claim Claim) bool {
			return claim.Name == abandoned.Name || (claim.Slot != "" && claim.Slot == abandoned.Slot)
		})
	}
	return slices.DeleteFunc(w.all(), func(other *withdrawal) bool {
		return !slices.ContainsFunc(other.claims, competes)
	})
}

// withdraw cancels these claims in the background.
func (c *Client) withdraw(claims []sentClaim) {
	abandoned := &withdrawal{claims}
	c.withdrawals.add(abandoned)

	go func() {
		ctx, cancel := context.WithTimeout(c.background, withdrawalTimeout)
		defer cancel()

		for {
			err := c.finishWithdrawals(ctx, []*withdrawal{abandoned})
			// Close makes the last attempt itself.
			if err == nil || c.background.Err() != nil {
				return
			}
			if ctx.Err() != nil {
				slog.Warn("portwarden: giving up on an abandoned request", "error", err)
				c.withdrawals.remove(abandoned)
				return
			}
			sleep(ctx, withdrawalRetryDelay)
		}
	}()
}

func (c *Client) finishWithdrawals(ctx context.Context, pending []*withdrawal) error {
	for _, abandoned := range pending {
		var request cancelRequest
		for _, claim := range abandoned.claims {
			request.Claims = append(request.Claims, claimID{claim.Name, claim.UID})
		}

		// A refusal is final, for example if the name belongs to another user.
		_, _, err := call[revised](ctx, c, "Queue/Cancel", idempotent, request)
		if err != nil && refusal(err) == nil {
			// The caller has not sent its own request yet, so its outcome is not unknown.
			cause := fmt.Errorf("cannot withdraw the earlier request for %s: %v", request.Claims[0].Name, err)
			return fmt.Errorf("%w: %w", ErrUnavailable, errors.Join(cause, ctx.Err()))
		}
		c.withdrawals.remove(abandoned)
	}
	return nil
}

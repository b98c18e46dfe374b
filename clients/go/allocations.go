package portwarden

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"strconv"
)

const (
	// nameSuffixLength is the number of characters of the uid that end a name in a slot.
	nameSuffixLength = 8
	// listRestartsMax limits how often a listing starts again because its revision is gone.
	listRestartsMax = 8
)

// List returns all allocations that match the filter, at one revision and in order of name.
func (c *Client) List(ctx context.Context, filter Filter) ([]Allocation, error) {
	var allocations []Allocation
	request := listRequest{Filter: filter}
	for restarts := 0; ; {
		page, _, err := call[listResponse](ctx, c, "Allocator/List", read, request)
		if hasReason(err, "PAGE_EXPIRED") && restarts < listRestartsMax {
			allocations, request.PageToken = nil, ""
			restarts++
			continue
		}
		if err != nil {
			return nil, err
		}

		allocations = append(allocations, page.Allocations...)
		if page.NextPageToken == "" {
			c.recordRevision(*page.Revision)
			return allocations, nil
		}
		request.PageToken = page.NextPageToken
	}
}

// Ensure returns the allocation that fills the slot or has the name of the claim, or creates it.
// Of several racing callers, only one gets [Ensured.Created]. The options can be nil.
//
// If the claim does not fit, the call fails with [ErrNoCapacity]. With [GrantOptions.WaitLease],
// the request joins the queue instead, and the call returns it at once. Its grant later appears in
// [Client.List] as [Allocation.Uncollected], and any replica can start it. So a claim that waits
// needs a slot and a [Handover].
//
// If the call fails or is cancelled, the client withdraws its request in the background.
func (c *Client) Ensure(ctx context.Context, claim Claim, options *GrantOptions) (Ensured, error) {
	if options.waits() && (claim.Holder == nil || claim.Holder.Handover == nil) {
		return Ensured{}, invalid("the claim for slot %q needs a handover to wait: set Holder to Handover()", claim.Slot)
	}

	var ensured Ensured
	err := c.requestGrant(ctx, []Claim{claim}, options, func(ctx context.Context, request allocateRequest) (bool, error) {
		response, inDoubt, err := call[ensureResponse](ctx, c, "Allocator/Ensure", idempotent, request)
		if err != nil {
			return inDoubt, err
		}
		if response.Allocation == nil && response.Waiting == nil {
			return true, fmt.Errorf("%w: the response has neither an allocation nor a request", ErrOutcomeUnknown)
		}

		c.recordRevision(*response.Revision)
		ensured = response.Ensured

		// A delayed copy of the request would be granted once the other allocation has ended.
		isOwn := ensured.Created || (ensured.Waiting != nil && ensured.Waiting.UID == request.Claims[0].UID)
		return inDoubt && !isOwn, nil
	})
	return ensured, err
}

// Allocate grants all claims or none, and returns the allocations in the same order. The options
// can be nil. It fails with [ErrNoCapacity] or [ErrNameTaken], and does not wait in the queue.
//
// If the call fails or is cancelled, the client withdraws its request in the background.
func (c *Client) Allocate(ctx context.Context, claims []Claim, options *GrantOptions) ([]Allocation, error) {
	if options.waits() {
		return nil, invalid("Allocate cannot wait: use Ensure, or set WaitLease to 0")
	}
	if len(claims) == 0 {
		return nil, invalid("Allocate needs at least one claim")
	}

	var allocations []Allocation
	err := c.requestGrant(ctx, claims, options, func(ctx context.Context, request allocateRequest) (bool, error) {
		response, inDoubt, err := call[allocateResponse](ctx, c, "Allocator/Allocate", idempotent, request)
		if err != nil {
			return inDoubt, err
		}
		if len(response.Allocations) != len(claims) {
			return true, fmt.Errorf("%w: the response lacks the allocation of a claim", ErrOutcomeUnknown)
		}

		c.recordRevision(*response.Revision)
		allocations = response.Allocations
		return false, nil
	})
	return allocations, err
}

// Stop asks an instance to end, and does not wait for that. It also removes a waiting request from
// the queue. The call succeeds if the allocation has already ended.
func (c *Client) Stop(ctx context.Context, request StopRequest) error {
	if request.Token == 0 {
		return invalid("the stop of %s needs the token of its allocation, or the ticket of its request", request.Name)
	}
	_, _, err := call[revised](ctx, c, "Allocator/Stop", fenced, request)
	return err
}

// Confirm reports that the instance of an allocation runs. After [ErrStaleToken], its ports and
// GPUs may belong to another instance. A handover needs neither Confirm nor Release.
func (c *Client) Confirm(ctx context.Context, request ConfirmRequest) (Allocation, error) {
	response, _, err := call[allocationResponse](ctx, c, "Allocator/Confirm", fenced, request)
	return response.Allocation, err
}

// Release ends an allocation. Call it after the instance has ended, or set [ReleaseRequest.MayRun].
// The call succeeds if the allocation has already ended.
func (c *Client) Release(ctx context.Context, request ReleaseRequest) error {
	_, _, err := call[revised](ctx, c, "Allocator/Release", fenced, request)
	return err
}

// sendClaims calls Allocate or Ensure. With `isAbandoned`, the cluster may grant the request, and
// the caller would not receive that grant.
type sendClaims func(context.Context, allocateRequest) (isAbandoned bool, err error)

// requestGrant gives the claims their uids, sends them, and withdraws them if they are abandoned.
func (c *Client) requestGrant(ctx context.Context, claims []Claim, options *GrantOptions, send sendClaims) error {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()

	if err := c.finishWithdrawals(ctx, c.withdrawals.inTheWayOf(claims)); err != nil {
		return err
	}
	revision, err := c.knownRevision(ctx)
	if err != nil {
		return err
	}

	sendWithNewUIDs := func(revision uint64) error {
		request := allocateRequest{Claims: withUIDs(claims, revision), GrantOptions: options}
		isAbandoned, err := send(ctx, request)
		// A refusal settles all attempts.
		if isAbandoned && refusal(err) == nil {
			c.withdraw(request.Claims)
		}
		return err
	}
	if err = sendWithNewUIDs(revision); !hasReason(err, "UID_EXPIRED") {
		return err
	}

	// The cluster never grants the expired uids, so new ones are safe.
	revision, parseErr := strconv.ParseUint(refusal(err).Metadata[keyRevision], 10, 64)
	if parseErr != nil {
		return err
	}
	c.recordRevision(revision)
	return sendWithNewUIDs(revision)
}

// withUIDs gives each claim a new uid. A claim that has only a slot also gets a name.
func withUIDs(claims []Claim, knownRevision uint64) []sentClaim {
	var sent []sentClaim
	for _, claim := range claims {
		uid := newUID()
		if claim.Name == "" && claim.Slot != "" {
			claim.Name = claim.Slot + "." + uid[:nameSuffixLength]
		}
		sent = append(sent, sentClaim{claim.withDefaults(), uid, knownRevision})
	}
	return sent
}

func newUID() string {
	var random [16]byte
	if _, err := rand.Read(random[:]); err != nil {
		panic(fmt.Sprintf("portwarden: the system has no random numbers: %v", err))
	}
	return hex.EncodeToString(random[:])
}

// knownRevision returns a revision from before the next uid is chosen. With it, the cluster can
// refuse a copy of the request that arrives after the allocation has ended.
func (c *Client) knownRevision(ctx context.Context) (uint64, error) {
	if c.revision.Load() == 0 {
		page, _, err := call[listResponse](ctx, c, "Allocator/List", read, listRequest{PageSize: 1})
		if err != nil {
			return 0, err
		}
		c.recordRevision(*page.Revision)
	}
	return c.revision.Load(), nil
}

func (c *Client) recordRevision(revision uint64) {
	for {
		known := c.revision.Load()
		if revision <= known || c.revision.CompareAndSwap(known, revision) {
			return
		}
	}
}

package portwarden

// This file guards a write against its own late attempts, as in "Guard a setting" of
// docs/guides/http.md.
//
// A call sets a quota to 4, and the network delays its first attempt until another call has set the
// quota to 8. The cluster numbers its settings, and refuses that attempt because it has an older
// number. Only a call that still runs can send the newer one.

import (
	"net/http"
	"slices"
	"strconv"
)

// unguarded lists the frequent writes. A uid or a token fences their late attempts, and a late
// renewal undoes nothing.
var unguarded = []string{"Allocator/Allocate", "Allocator/Ensure", "Allocator/Release", "Allocator/Batch", "Leases/KeepAlive"}

// guard identifies the attempts of one call.
type guard struct {
	requestID string
	// seen is the last number of a setting that this call has received, or its client before it.
	seen uint64
}

// newGuard returns nil if the method needs no guard.
func (c *Client) newGuard(method string) *guard {
	if effectOf(method) == read || slices.Contains(unguarded, method) {
		return nil
	}
	return &guard{requestID: newUID(), seen: c.seenSetting.Load()}
}

// renewGuard returns true if the request must be sent again, because its guard was outdated. The
// cluster then refuses the earlier attempts too.
func (c *Client) renewGuard(guard *guard, failed *failure) bool {
	if guard == nil || failed == nil || failed.status.Reason != "OUTDATED_SETTING" {
		return false
	}
	seen, err := strconv.ParseUint(failed.status.Metadata[keySeen], 10, 64)
	if err != nil {
		return false
	}

	guard.seen = seen
	c.seenSetting.Store(seen)
	return true
}

func (g *guard) addHeaders(header http.Header) {
	if g != nil {
		header.Set("X-Request-Id", g.requestID)
		header.Set("Portwarden-Seen", strconv.FormatUint(g.seen, 10))
	}
}

package portwarden

// These tests cover responses that a real node sends only rarely. tests/clients has the cases that
// all libraries share, with real nodes.

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

const (
	facts   = `"state": "STARTING", "fillsSlot": true, "discovery": "HIDDEN"`
	granted = `{"allocations": [{"name": "web", "token": "7", ` + facts + `}], "revision": "7"}`
	found   = `{"allocation": {"name": "other", ` + facts + `}, "created": false, "revision": "7"}`
	// lost closes the connection without a response.
	lost = "lost"
	// hangs sends no response until the client closes the connection.
	hangs = "hangs"
)

var (
	background = context.Background()
	web        = []Claim{{Name: "web"}}
)

// problem returns an error response.
func problem(code, reason, metadata string) string {
	return fmt.Sprintf(`{"code": %q, "message": "no", "details": [{"type": "google.rpc.ErrorInfo",
		"debug": {"domain": "portwarden", "reason": %q, "metadata": {%s}}}]}`, code, reason, metadata)
}

// script is a node that sends the given responses in turn, and an empty success after them.
type script struct {
	mutex     sync.Mutex
	responses []string
	requests  []received
}

type received struct {
	method, body, authorization, requestID, seen string
}

func (s *script) ServeHTTP(response http.ResponseWriter, request *http.Request) {
	s.mutex.Lock()
	defer s.mutex.Unlock()

	body, _ := io.ReadAll(request.Body)
	method := strings.TrimPrefix(request.URL.Path, "/portwarden.v1.")
	header := request.Header.Get
	s.requests = append(s.requests,
		received{method, string(body), header("Authorization"), header("X-Request-Id"), header("Portwarden-Seen")})

	next := `{"revision": "7"}`
	if len(s.responses) > 0 {
		next, s.responses = s.responses[0], s.responses[1:]
	}
	if next == hangs {
		<-request.Context().Done()
		return
	}
	if next == lost {
		panic(http.ErrAbortHandler)
	}
	if strings.HasPrefix(next, `{"code"`) {
		response.WriteHeader(http.StatusBadRequest)
	}
	io.WriteString(response, next)
}

func (s *script) received() []received {
	s.mutex.Lock()
	defer s.mutex.Unlock()
	return slices.Clone(s.requests)
}

func (s *script) hasReceived(method string) bool {
	return slices.ContainsFunc(s.received(), func(request received) bool { return request.method == method })
}

// connect returns a client of a scripted node, at a Unix socket. It already has a revision.
func connect(t *testing.T, config Config, responses ...string) (*Client, *script) {
	// The directory of the test has too long a path for a socket.
	directory, err := os.MkdirTemp("", "portwarden")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(directory) })
	listener, err := net.Listen("unix", filepath.Join(directory, "node"))
	check(t, err)

	node := &script{responses: responses}
	server := &httptest.Server{Listener: listener, Config: &http.Server{Handler: node}}
	server.Start()
	t.Cleanup(server.Close)

	config.Endpoints = []string{unixScheme + listener.Addr().String()}
	config.Timeout = time.Minute
	client, err := New(config)
	check(t, err)
	t.Cleanup(func() { client.Close() })
	client.recordRevision(5)
	return client, node
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestOutcomeOfAllocate(t *testing.T) {
	full := problem("resource_exhausted", "CAPACITY", "")
	for name, test := range map[string]struct {
		responses []string
		want      error
	}{
		"refusal":                      {[]string{full}, ErrNoCapacity},
		"refusal after not done":       {[]string{problem("unavailable", "NOT_READY", ""), full}, ErrNoCapacity},
		"refusal after a loss":         {[]string{lost, full}, ErrOutcomeUnknown},
		"refusal after a proxy's code": {[]string{problem("resource_exhausted", "", ""), full}, ErrOutcomeUnknown},
		"refusal after a new reason":   {[]string{problem("aborted", "of a later version", ""), full}, ErrOutcomeUnknown},
		"invalid after a loss":         {[]string{lost, problem("invalid_argument", "", "")}, ErrInvalid},
		"closing ports":                {[]string{problem("unavailable", "PORTS_CLOSING", ""), granted}, nil},
		"kept port":                    {[]string{problem("unavailable", "PORTS_CLOSING", `"kept_for": "db"`)}, ErrNoCapacity},
		"empty response":               {[]string{`{"revision": "7"}`}, ErrOutcomeUnknown},
		"refusal after other JSON":     {[]string{"{}", full}, ErrOutcomeUnknown},
	} {
		t.Run(name, func(t *testing.T) {
			client, node := connect(t, Config{}, test.responses...)
			_, err := client.Allocate(background, web, nil)
			check(t, client.finishWithdrawals(background, client.withdrawals.all()))

			isUnknown := test.want == ErrOutcomeUnknown
			if !errors.Is(err, test.want) || (isUnknown && refusal(err) != nil) {
				t.Errorf("got %v, want %v", err, test.want)
			}
			if node.hasReceived("Queue/Cancel") != isUnknown {
				t.Errorf("exactly an unknown outcome needs a withdrawal: %v", node.received())
			}
		})
	}
}

func TestOnlyAStaleTokenSettlesALostRelease(t *testing.T) {
	for precondition, want := range map[string]error{"TOKEN": ErrStaleToken, "LINGERING": ErrOutcomeUnknown} {
		client, _ := connect(t, Config{}, lost, fmt.Sprintf(`{"code": "failed_precondition", "details": [
			{"type": "google.rpc.PreconditionFailure", "debug": {"violations": [{"type": %q}]}}]}`, precondition))
		if err := client.Release(background, ReleaseRequest{Name: "web", Token: 7}); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", precondition, err, want)
		}
	}
}

func TestOutdatedSettingIsSentAgainWithTheSameID(t *testing.T) {
	client, node := connect(t, Config{}, lost, problem("aborted", "OUTDATED_SETTING", `"seen": "7"`))
	check(t, client.Call(background, "Queue/SetTeam", struct{}{}, nil))
	check(t, client.Call(background, "Queue/SetTeam", struct{}{}, nil))
	check(t, client.Release(background, ReleaseRequest{Name: "web", Token: 7}))

	var ids, seen []string
	for _, request := range node.received() {
		ids, seen = append(ids, request.requestID), append(seen, request.seen)
	}
	if !slices.Equal(seen, []string{"0", "0", "7", "7", ""}) || ids[0] != ids[1] || ids[1] != ids[2] || ids[2] == ids[3] {
		t.Errorf("sent the numbers %q with the ids %q", seen, ids)
	}
}

func TestExpiredUIDIsReplaced(t *testing.T) {
	client, node := connect(t, Config{}, problem("failed_precondition", "UID_EXPIRED", `"revision": "6"`), granted)
	_, err := client.Allocate(background, web, nil)
	check(t, err)

	var first, second allocateRequest
	check(t, json.Unmarshal([]byte(node.received()[0].body), &first))
	check(t, json.Unmarshal([]byte(node.received()[1].body), &second))
	old, renewed := first.Claims[0], second.Claims[0]
	if old.UID == renewed.UID || old.KnownRevision != 5 || renewed.KnownRevision != 6 {
		t.Errorf("sent %+v, and then %+v", old, renewed)
	}
}

func TestEnsureThatFindsARivalWithdrawsOnlyAfterALoss(t *testing.T) {
	for _, responses := range [][]string{{found}, {lost, found}} {
		client, node := connect(t, Config{}, responses...)
		_, err := client.Ensure(background, Claim{Slot: "web"}, nil)
		check(t, errors.Join(err, client.finishWithdrawals(background, client.withdrawals.all())))

		if node.hasReceived("Queue/Cancel") != (responses[0] == lost) {
			t.Errorf("after %v, the node has received %v", responses, node.received())
		}
	}
}

func TestStructThatEmbedsAnAllocationKeepsItsFields(t *testing.T) {
	var server struct {
		Allocation
		Model string
	}
	check(t, json.Unmarshal([]byte(`{"name": "web", "model": "qwen", `+facts+`}`), &server))
	if server.Name != "web" || server.Model != "qwen" {
		t.Errorf("got %+v", server)
	}
}

func TestDefaultsDoNotChangeTheClaimOfTheCaller(t *testing.T) {
	claim := Claim{Ports: []PortRequest{{}}, GPUs: &GPURequest{}}
	sent := claim.withDefaults()
	if sent.Ports[0].Count != 1 || !sent.GPUs.Exclusive || claim.Ports[0].Count != 0 || claim.GPUs.Exclusive {
		t.Errorf("%+v has become %+v", claim, sent)
	}
}

func TestCountOfZeroRequestsNoGPU(t *testing.T) {
	if sent := (Claim{GPUs: &GPURequest{}}).withDefaults(); sent.GPUs.Count != 0 {
		t.Errorf("sent %+v", sent.GPUs)
	}
}

func TestVariableWithoutAnEndpointIsAnError(t *testing.T) {
	t.Setenv("PORTWARDEN_ENDPOINTS", ",")
	if _, err := New(Config{}); err == nil {
		t.Error("the client has used the default endpoint")
	}
}

func TestErrorsOfANodeReplaceThePoolOncePerInterval(t *testing.T) {
	node := &endpoint{name: "node:7601"}
	isReplaced := func(hasResponded bool) bool {
		failed := node.connections()
		node.recordFailure(failed, hasResponded)
		return node.connections() != failed
	}

	if !isReplaced(true) {
		t.Error("the first error has kept the pool")
	}
	node.failedAt = node.failedAt.Add(time.Hour) // the interval must outlast a slow test
	if isReplaced(true) || !isReplaced(false) {
		t.Error("within the interval, exactly a missing response must replace the pool")
	}
}

// fillOrdinaryLane has the effect of a burst of calls that hang.
func fillOrdinaryLane(client *Client) {
	for range requestsMax[ordinaryLane] {
		client.inFlight[ordinaryLane] <- struct{}{}
	}
}

func TestCallDoesNotWaitForATurnThatIsTooShort(t *testing.T) {
	client, _ := connect(t, Config{})
	fillOrdinaryLane(client)

	// This context has a deadline that is too close, but it never ends.
	err := client.waitForTurn(closeDeadline{background}, ordinaryLane)
	if !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("got %v", err)
	}
}

type closeDeadline struct{ context.Context }

func (closeDeadline) Deadline() (time.Time, bool) { return time.Now().Add(shortestAttempt), true }

// leaseUntil returns a lease with a TTL of 3 s, which the client does not renew.
func leaseUntil(client *Client, validUntil time.Time) *Lease {
	lease := &Lease{ID: 1, client: client, ttl: 3 * time.Second}
	lease.held, lease.end = context.WithCancelCause(client.background)
	lease.validUntil.Store(&validUntil)
	return lease
}

func TestCheckForALossDoesNotWaitBehindABurst(t *testing.T) {
	client, _ := connect(t, Config{}, problem("not_found", "MISSING", ""))
	fillOrdinaryLane(client)

	lease := leaseUntil(client, time.Now().Add(time.Minute))
	if err := lease.WaitForLoss(background, Allocation{Name: "web"}); !errors.Is(err, ErrStaleToken) {
		t.Errorf("got %v", err)
	}
}

func TestTakeoverDuringAPauseIsNoLoss(t *testing.T) {
	taken := `{"allocation": {"name": "web", "token": "8", "lease": "2", ` + facts + `}, "revision": "8"}`
	client, _ := connect(t, Config{}, taken, problem("not_found", "MISSING", ""))

	// The call continues until the new holder has released the allocation.
	lease := leaseUntil(client, time.Now().Add(-time.Minute))
	if err := lease.WaitForLoss(background, Allocation{Name: "web", Token: 7}); !errors.Is(err, ErrStaleToken) {
		t.Errorf("got %v", err)
	}
}

func TestRenewalThatHangsEndsAfterAThirdOfTheTTL(t *testing.T) {
	client, _ := connect(t, Config{}, hangs, `{"renewals": [{"id": "1", "ttlMs": "3000"}]}`)
	began := time.Now()
	lease := leaseUntil(client, began)

	sentAt, err := lease.waitForRenewal(background, began.Add(time.Minute))
	check(t, err)
	if sentAt.Sub(began) < lease.ttl/renewalsPerTTL/2 {
		t.Errorf("the renewal counts from the request that hung, %v after the start", sentAt.Sub(began))
	}
}

func TestListingStartsAgainIfAPageHasExpired(t *testing.T) {
	page := func(name, next string) string {
		return fmt.Sprintf(`{"allocations": [{"name": %q, %s}], "nextPageToken": %q, "revision": "7"}`, name, facts, next)
	}
	client, node := connect(t, Config{}, page("old", "1"), problem("aborted", "PAGE_EXPIRED", ""), page("a", "2"), page("b", ""))
	all, err := client.List(background, Filter{})
	check(t, err)

	if len(all) != 2 || all[0].Name != "a" || all[1].Name != "b" || node.received()[2].body != "{}" {
		t.Errorf("got %+v after %v", all, node.received())
	}
}

func TestForcedCallIsNotRetried(t *testing.T) {
	client, node := connect(t, Config{}, lost)
	err := client.Call(background, "Allocator/Release", map[string]any{"name": "web", "force": struct{}{}}, nil)
	if !errors.Is(err, ErrOutcomeUnknown) || len(node.received()) != 1 {
		t.Errorf("got %v after %v", err, node.received())
	}
}

func TestTokenFileIsReadAgain(t *testing.T) {
	file := filepath.Join(t.TempDir(), "token")
	check(t, os.WriteFile(file, []byte("old\n"), 0o600))
	client, node := connect(t, Config{TokenFile: file})

	check(t, os.WriteFile(file, []byte("new\n"), 0o600))
	check(t, client.Call(background, "Workers/List", struct{}{}, nil))
	if sent := node.received()[0].authorization; sent != "Bearer new" {
		t.Errorf("sent %q", sent)
	}
}

func TestGivenEndpointsGetNoCredentialsOfTheEnvironment(t *testing.T) {
	t.Setenv("PORTWARDEN_TOKEN_FILE", filepath.Join(t.TempDir(), "missing"))
	if _, err := New(Config{}); !errors.Is(err, os.ErrNotExist) {
		t.Errorf("the default settings have ignored the variable: %v", err)
	}
	_, err := New(Config{Endpoints: []string{"other:7601"}})
	check(t, err)
}

func TestConcurrentCallsWithdrawEachAbandonedRequest(t *testing.T) {
	client, node := connect(t, Config{})
	var calls sync.WaitGroup
	for number := range 16 {
		calls.Add(1)
		go func() {
			defer calls.Done()
			client.Ensure(background, Claim{Slot: fmt.Sprint("web-", number%4)}, nil)
		}()
	}
	calls.Wait()
	check(t, client.finishWithdrawals(background, client.withdrawals.all()))

	cancelled := map[string]bool{}
	for _, request := range node.received() {
		if request.method == "Queue/Cancel" {
			cancelled[request.body] = true
		}
	}
	if len(cancelled) != 16 {
		t.Errorf("%d of 16 requests were withdrawn", len(cancelled))
	}
}

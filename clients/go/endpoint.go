package portwarden

// This file keeps the connections to the nodes.
//
// An endpoint can be a load balancer, or a name with several addresses. An open connection then
// stays with its node, even if that node hangs or has lost its peers. So a failed attempt replaces
// all connections of its endpoint, and the new ones try the other addresses of the name first.

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	unixScheme     = "unix:"
	connectTimeout = time.Second
	idleTimeout    = 30 * time.Second
	// reconnectInterval is the shortest time between two replacements of connections that still work.
	reconnectInterval = time.Second
	// failedAddressesMax is the number of addresses whose failure an endpoint remembers.
	failedAddressesMax = 16
)

// lane is a class of requests. Each has its own connections, so that it never waits for another one.
type lane int

const (
	ordinaryLane lane = iota
	renewalLane
	lossCheckLane
	longPollLane
	laneCount
)

// requestsMax is the number of requests that each lane can have in flight. Further ones wait. Without
// a limit, the TLS handshakes of a burst would take longer than its calls.
var requestsMax = [laneCount]int{ordinaryLane: 16, renewalLane: 4, lossCheckLane: 16, longPollLane: 64}

func laneOf(method string) lane {
	switch method {
	case "Leases/KeepAlive":
		return renewalLane
	case "Queue/Await":
		return longPollLane
	}
	return ordinaryLane
}

// endpoint is an address that the caller has configured.
type endpoint struct {
	// name is "host:port" or "unix:PATH".
	name string
	// tlsFiles is nil without TLS.
	tlsFiles *tlsFiles

	mutex sync.Mutex
	// pool is nil until the next attempt needs one.
	pool *pool
	// failedAt is the time at which a failure last replaced the pool.
	failedAt time.Time
	// failedAddresses ends with the most recent one.
	failedAddresses []string
}

// pool has the connections that an endpoint has opened since its last failure.
type pool struct {
	url        string
	isSocket   bool
	transports [laneCount]*http.Transport
	tls        *tls.Config
	// address is the IP address of the newest connection.
	address   atomic.Pointer[string]
	isRetired atomic.Bool
}

func newEndpoints(config Config) ([]*endpoint, error) {
	var endpoints []*endpoint
	var schemes []string
	for _, text := range withoutBlanks(config.Endpoints) {
		scheme, name, err := parseEndpoint(text)
		if err != nil {
			return nil, err
		}
		endpoints = append(endpoints, &endpoint{name: name})
		schemes = append(schemes, scheme)
	}
	if len(endpoints) == 0 {
		return nil, fmt.Errorf("portwarden: the endpoints %q must have at least one address", config.Endpoints)
	}

	if !config.usesTLS() && !slices.Contains(schemes, "https") {
		return endpoints, nil
	}
	if !config.usesTLS() && slices.Contains(schemes, "http") {
		return nil, fmt.Errorf("portwarden: the endpoints %q must all use https, or none of them", config.Endpoints)
	}

	files := &tlsFiles{config: config}
	for _, endpoint := range endpoints {
		if endpoint.isSocket() {
			continue
		}
		endpoint.tlsFiles = files
		if _, err := files.settings(); err != nil {
			return nil, err
		}
	}
	return endpoints, nil
}

// withoutBlanks trims each item of a list, and removes the empty ones.
func withoutBlanks(items []string) (kept []string) {
	for _, item := range items {
		if item = strings.TrimSpace(item); item != "" {
			kept = append(kept, item)
		}
	}
	return kept
}

// parseEndpoint returns "http", "https" or "unix", and the name of the endpoint.
func parseEndpoint(text string) (scheme, name string, err error) {
	if strings.HasPrefix(text, unixScheme) {
		return "unix", text, nil
	}

	scheme, name, hasScheme := strings.Cut(text, "://")
	if !hasScheme {
		scheme, name = "http", text
	}
	scheme, name = strings.ToLower(scheme), strings.TrimRight(name, "/")

	_, port, err := net.SplitHostPort(name)
	if err != nil || !isPort(port) || strings.ContainsAny(name, "/@ ") || (scheme != "http" && scheme != "https") {
		return "", "", fmt.Errorf("portwarden: endpoint %q must be host:port, http(s)://host:port or unix:PATH",
			hideSecrets(text))
	}
	return scheme, name, nil
}

func isPort(text string) bool {
	port, err := strconv.ParseUint(text, 10, 16)
	return err == nil && port != 0
}

func (e *endpoint) isSocket() bool {
	return strings.HasPrefix(e.name, unixScheme)
}

// connections returns the pool for the next attempt. Changed TLS files start a new one.
func (e *endpoint) connections() *pool {
	var settings *tls.Config
	if e.tlsFiles != nil {
		// Only the first call can fail, and newEndpoints has made it.
		settings, _ = e.tlsFiles.settings()
	}

	e.mutex.Lock()
	defer e.mutex.Unlock()
	if e.pool != nil && e.pool.tls != settings {
		e.retirePool()
	}
	if e.pool == nil {
		e.pool = e.newPool(settings)
	}
	return e.pool
}

// recordFailure replaces the pool of a failed attempt, unless another attempt has done so.
//
// During an election, a node responds to each attempt with an error. Replacing the pool each time
// would cost a TLS handshake for each attempt.
func (e *endpoint) recordFailure(failed *pool, hasResponded bool) {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if e.pool != failed || (hasResponded && time.Since(e.failedAt) < reconnectInterval) {
		return
	}

	e.failedAt = time.Now()
	e.retirePool()
	if address := failed.address.Load(); address != nil {
		others := slices.DeleteFunc(e.failedAddresses, func(other string) bool { return other == *address })
		e.failedAddresses = append(others[max(0, len(others)+1-failedAddressesMax):], *address)
	}
}

func (e *endpoint) close() {
	e.mutex.Lock()
	defer e.mutex.Unlock()
	if e.pool != nil {
		e.retirePool()
	}
}

// retirePool lets the requests in flight finish. The caller holds the mutex.
func (e *endpoint) retirePool() {
	e.pool.isRetired.Store(true)
	e.pool.closeIfRetired()
	e.pool = nil
}

func (p *pool) closeIfRetired() {
	if p.isRetired.Load() {
		for _, transport := range p.transports {
			transport.CloseIdleConnections()
		}
	}
}

func (e *endpoint) newPool(settings *tls.Config) *pool {
	p := &pool{url: "http://" + e.name, tls: settings}
	failed := slices.Clone(e.failedAddresses)
	dial := func(ctx context.Context, _, address string) (net.Conn, error) {
		return p.dial(ctx, address, failed)
	}

	if path, isSocket := strings.CutPrefix(e.name, unixScheme); isSocket {
		p.url, p.isSocket = "http://localhost", true
		dial = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return (&net.Dialer{Timeout: connectTimeout}).DialContext(ctx, "unix", path)
		}
	} else if settings != nil {
		p.url = "https://" + e.name
	}

	for lane, limit := range requestsMax {
		// The transport ignores HTTP_PROXY, and follows no redirects.
		p.transports[lane] = &http.Transport{
			DialContext:         dial,
			TLSClientConfig:     settings,
			TLSHandshakeTimeout: attemptTimeout,
			MaxConnsPerHost:     limit,
			MaxIdleConnsPerHost: limit,
			IdleConnTimeout:     idleTimeout,
		}
	}
	return p
}

// dial connects to the first address of a host that accepts. It tries the failed ones last.
func (p *pool) dial(ctx context.Context, hostAndPort string, failed []string) (net.Conn, error) {
	host, port, _ := net.SplitHostPort(hostAndPort)
	addresses, err := net.DefaultResolver.LookupHost(ctx, cmp.Or(host, "localhost"))
	slices.SortStableFunc(addresses, func(a, b string) int {
		return slices.Index(failed, a) - slices.Index(failed, b)
	})

	dialer := net.Dialer{Timeout: connectTimeout}
	for _, address := range addresses {
		p.address.Store(&address)
		connection, dialErr := dialer.DialContext(ctx, "tcp", net.JoinHostPort(address, port))
		if dialErr == nil {
			return connection, nil
		}
		err = errors.Join(err, dialErr)
	}
	return nil, err
}

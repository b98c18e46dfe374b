// Package portwarden is the Go client of portwarden, a replicated allocator of ports and GPUs.
//
// A scheduler calls [Client.Reconcile] in a loop, and starts the returned grants with
// `portwarden run`. A scheduler that supervises its servers itself uses [Client.Ensure],
// [Client.Allocate], [Client.Confirm], [Client.Release] and a [Lease].
//
// Each call retries at one node after the other, until its context or [Config.Timeout] ends it.
// A call that fails has one of three outcomes:
//
//   - An [*Error]: the cluster has refused the request, and nothing was changed.
//   - [ErrUnavailable]: no node has served the request, and nothing was changed.
//   - [ErrOutcomeUnknown]: the change may or may not have been made. It is safe to repeat any call
//     but [Client.Call].
//
// The package sends JSON over HTTP, and needs nodes of version 0.10.0 or later.
package portwarden

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"time"
)

const (
	defaultEndpoint = "127.0.0.1:7601"
	defaultTimeout  = 10 * time.Second
	// systemSocket is the socket of a `portwarden up` that root has started.
	systemSocket = "/run/portwarden/portwarden.sock"
)

// Config has the settings of a [Client]. The zero value reads them from the environment.
type Config struct {
	// Endpoints lists all nodes as "host:port" or "http(s)://host:port", or the socket of
	// `portwarden up` as "unix:PATH". One load balancer or DNS name for all nodes works too.
	//
	// If it is nil, the client reads PORTWARDEN_ENDPOINTS. Only then does it also take missing
	// credentials from PORTWARDEN_CA, PORTWARDEN_CERT, PORTWARDEN_KEY and PORTWARDEN_TOKEN_FILE, so
	// that they never reach another cluster. Without that variable, the client uses the socket
	// /run/portwarden/portwarden.sock if it exists and no credential is set, or else 127.0.0.1:7601.
	// An empty list or an empty variable is an error.
	Endpoints []string

	// CAFile has the certificate of the cluster's CA. A client with any of these four files uses
	// TLS, except at a socket. You can replace the files while it runs.
	CAFile string
	// CertFile and KeyFile have a client certificate and its key.
	CertFile, KeyFile string
	// TokenFile has an access token.
	TokenFile string

	// Timeout limits each call with all its attempts, and each page of a listing. The default is 10 s.
	Timeout time.Duration

	// StateDir is a directory on a persistent disk. The client stays with its cluster, and refuses
	// one that a restore has replaced. With this directory, it still does so after its own restart.
	StateDir string
}

// Client calls one cluster. It is safe for concurrent use, and a program needs only one.
type Client struct {
	endpoints []*endpoint
	// preferred is the index of the endpoint at which the next call begins.
	preferred atomic.Int64
	// inFlight has an item for each request in flight, by lane.
	inFlight  [laneCount]chan struct{}
	timeout   time.Duration
	tokenFile string
	replaced  *replacedClusters
	affinity  *affinity

	// revision is the newest revision that the client has recorded, or 0.
	revision atomic.Uint64
	// seenSetting is the last number of a setting that a node has sent, or 0.
	seenSetting atomic.Uint64
	withdrawals withdrawals

	// background ends with Close, and ends the renewals of leases and the withdrawals.
	background     context.Context
	stopBackground context.CancelFunc
}

// New checks the settings and returns a client. The first call opens a connection.
func New(config Config) (*Client, error) {
	if config.Endpoints == nil {
		if err := refuseEmptyVariables(); err != nil {
			return nil, err
		}
		config = config.withEnvironment()
	}

	endpoints, err := newEndpoints(config)
	if err != nil {
		return nil, err
	}
	if _, err := readToken(config.TokenFile); err != nil {
		return nil, err
	}
	replaced, err := loadReplacedClusters(config.StateDir)
	if err != nil {
		return nil, err
	}

	client := &Client{
		endpoints: endpoints,
		timeout:   cmp.Or(config.Timeout, defaultTimeout),
		tokenFile: config.TokenFile,
		replaced:  replaced,
		affinity:  loadAffinity(config.StateDir, endpoints),
	}
	for lane, limit := range requestsMax {
		client.inFlight[lane] = make(chan struct{}, limit)
	}
	client.background, client.stopBackground = context.WithCancel(context.Background())
	return client, nil
}

// Close stops renewing the leases, which then expire, and closes the idle connections.
//
// It first tries for up to 2 s to withdraw the requests of failed calls, and returns an error if
// one remains. The cluster reclaims such a grant like that of a holder that has died.
func (c *Client) Close() error {
	c.stopBackground()

	ctx, cancel := context.WithTimeout(context.Background(), closeTimeout)
	defer cancel()
	err := c.finishWithdrawals(ctx, c.withdrawals.all())

	for _, endpoint := range c.endpoints {
		endpoint.close()
	}
	return err
}

// Caller returns the identity of this client, as in [Allocation.GrantedBy]. It is empty without TLS.
func (c *Client) Caller(ctx context.Context) (string, error) {
	response, _, err := call[membersResponse](ctx, c, "Cluster/ListMembers", read, membersRequest{EndpointsOnly: true})
	return response.Caller, err
}

// refuseEmptyVariables keeps a mistake in a script from selecting the default cluster or identity.
func refuseEmptyVariables() error {
	for _, name := range []string{
		"PORTWARDEN_ENDPOINTS", "PORTWARDEN_CA", "PORTWARDEN_CERT", "PORTWARDEN_KEY",
		"PORTWARDEN_TOKEN_FILE",
	} {
		if value, isSet := os.LookupEnv(name); isSet && value == "" {
			return fmt.Errorf("portwarden: %s is empty: give it a value, or unset it", name)
		}
	}
	return nil
}

func (config Config) withEnvironment() Config {
	config.CAFile = cmp.Or(config.CAFile, os.Getenv("PORTWARDEN_CA"))
	// The parts of two identities are never mixed.
	if !config.hasIdentity() {
		config.CertFile = os.Getenv("PORTWARDEN_CERT")
		config.KeyFile = os.Getenv("PORTWARDEN_KEY")
		config.TokenFile = os.Getenv("PORTWARDEN_TOKEN_FILE")
	}

	fallback := defaultEndpoint
	if _, err := os.Stat(systemSocket); err == nil && !config.usesTLS() {
		fallback = unixScheme + systemSocket
	}
	config.Endpoints = strings.Split(cmp.Or(os.Getenv("PORTWARDEN_ENDPOINTS"), fallback), ",")
	return config
}

func (config Config) hasIdentity() bool {
	return config.CertFile != "" || config.KeyFile != "" || config.TokenFile != ""
}

func (config Config) usesTLS() bool {
	return config.CAFile != "" || config.hasIdentity()
}

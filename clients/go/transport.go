package portwarden

// This file sends one request to one node.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"
)

const (
	unixScheme     = "unix:"
	connectTimeout = time.Second
	// idleConnectionsMax is the number of unused connections that stay open to each node.
	idleConnectionsMax = 16
	idleTimeout        = 30 * time.Second
	// responseMaxBytes is more than any node sends.
	responseMaxBytes = 64 << 20
)

// endpoint is one node, with its pool of connections.
type endpoint struct {
	name      string
	url       string
	transport *http.Transport
}

func newEndpoints(config Config) ([]*endpoint, error) {
	var endpoints []*endpoint
	for _, name := range config.Endpoints {
		endpoint, err := newEndpoint(name, config)
		if err != nil {
			return nil, err
		}
		endpoints = append(endpoints, endpoint)
	}
	return endpoints, nil
}

func newEndpoint(name string, config Config) (*endpoint, error) {
	// The transport ignores HTTP_PROXY, and follows no redirects.
	transport := &http.Transport{MaxIdleConnsPerHost: idleConnectionsMax, IdleConnTimeout: idleTimeout}
	dialer := &net.Dialer{Timeout: connectTimeout}

	if path, isSocket := strings.CutPrefix(name, unixScheme); isSocket {
		transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dialer.DialContext(ctx, "unix", path)
		}
		return &endpoint{name, "http://localhost", transport}, nil
	}

	if _, port, err := net.SplitHostPort(name); err != nil || !isPort(port) {
		return nil, fmt.Errorf("portwarden: endpoint %q must be host:port or unix:PATH", name)
	}
	if !config.usesTLS() {
		transport.DialContext = dialer.DialContext
		return &endpoint{name, "http://" + name, transport}, nil
	}

	if _, err := loadTLS(config); err != nil {
		return nil, err
	}
	transport.DialTLSContext = func(ctx context.Context, network, address string) (net.Conn, error) {
		settings, err := loadTLS(config)
		if err != nil {
			return nil, err
		}
		// This timeout includes the handshake.
		secure := tls.Dialer{NetDialer: &net.Dialer{Timeout: attemptTimeout}, Config: settings}
		return secure.DialContext(ctx, network, address)
	}
	return &endpoint{name, "https://" + name, transport}, nil
}

func isPort(text string) bool {
	port, err := strconv.ParseUint(text, 10, 16)
	return err == nil && port != 0
}

// loadTLS reads the files. It runs for each new connection, which so gets renewed certificates.
func loadTLS(config Config) (*tls.Config, error) {
	settings := &tls.Config{NextProtos: []string{"http/1.1"}}

	if config.CAFile != "" {
		text, err := os.ReadFile(config.CAFile)
		if err != nil {
			return nil, fmt.Errorf("portwarden: cannot read the CA: %w", err)
		}
		settings.RootCAs = x509.NewCertPool()
		if !settings.RootCAs.AppendCertsFromPEM(text) {
			return nil, fmt.Errorf("portwarden: %s has no certificate in PEM format", config.CAFile)
		}
	}

	if config.CertFile != "" || config.KeyFile != "" {
		keyFile := cmp.Or(config.KeyFile, config.CertFile)
		pair, err := tls.LoadX509KeyPair(config.CertFile, keyFile)
		if err != nil {
			return nil, fmt.Errorf("portwarden: cannot load the certificate %q with the key %q: %w",
				config.CertFile, keyFile, err)
		}
		settings.Certificates = []tls.Certificate{pair}
	}
	return settings, nil
}

// readToken returns the access token in a file, or "" without a file. No error contains the token.
func readToken(file string) (string, error) {
	if file == "" {
		return "", nil
	}
	text, err := os.ReadFile(file)
	if err != nil {
		return "", fmt.Errorf("portwarden: cannot read the access token: %w", err)
	}

	words := strings.Fields(string(text))
	if len(words) != 1 {
		return "", fmt.Errorf("portwarden: %s must have one access token, and nothing else", file)
	}
	return words[0], nil
}

// post makes one attempt, and returns the body of a successful response.
func (c *Client) post(ctx context.Context, node *endpoint, method string, body []byte) ([]byte, *failure) {
	// A node can hang without closing its connections.
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()

	var hasConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { hasConnected.Store(true) }}
	request, err := c.newRequest(httptrace.WithClientTrace(ctx, trace), node, method, body)
	if err != nil {
		return nil, &failure{outcome: notDone, cause: err}
	}

	response, err := node.transport.RoundTrip(request)
	if err != nil && !hasConnected.Load() {
		return nil, &failure{outcome: notDone, cause: err}
	}
	if err != nil {
		return nil, &failure{outcome: unknown, cause: err}
	}
	defer response.Body.Close()
	c.replaced.record(response.Header.Get(replacedHeader))

	text, err := io.ReadAll(http.MaxBytesReader(nil, response.Body, responseMaxBytes))
	if err != nil {
		return nil, &failure{outcome: unknown, cause: err}
	}
	if response.StatusCode == http.StatusOK {
		return text, nil
	}

	failed := classify(response.StatusCode, text)
	if id := failed.status.Metadata["replaced_cluster"]; id != "" {
		failed.cause = errors.New(c.replaced.describeRefusal(id))
	}
	return nil, failed
}

func (c *Client) newRequest(ctx context.Context, node *endpoint, method string, body []byte) (*http.Request, error) {
	url := node.url + "/portwarden.v1." + method
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}

	deadline, _ := ctx.Deadline()
	timeoutMs := max(1, time.Until(deadline).Milliseconds())
	request.Header.Set("Connect-Timeout-Ms", strconv.FormatInt(timeoutMs, 10))
	request.Header.Set("Content-Type", "application/json")
	if ids := c.replaced.header(); ids != "" {
		request.Header.Set(replacedHeader, ids)
	}

	token, err := readToken(c.tokenFile)
	if token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	return request, err
}

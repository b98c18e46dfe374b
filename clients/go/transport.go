package portwarden

// This file sends one request to one node.

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptrace"
	"strconv"
	"sync/atomic"
	"time"
)

// responseMaxBytes is more than any node sends.
const responseMaxBytes = 64 << 20

// post makes one attempt, and returns the body of a successful response.
func (c *Client) post(ctx context.Context, node *pool, lane lane, method string, body []byte, guard *guard) ([]byte, *failure) {
	defer node.closeIfRetired()

	var hasConnected atomic.Bool
	trace := &httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) { hasConnected.Store(true) }}
	request, err := c.newRequest(httptrace.WithClientTrace(ctx, trace), node, method, body)
	if err != nil {
		return nil, &failure{outcome: notDone, cause: err}
	}
	guard.addHeaders(request.Header)

	response, err := node.transports[lane].RoundTrip(request)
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
	if id := failed.status.Metadata[keyReplacedCluster]; id != "" {
		failed.cause = errors.New(c.replaced.describeRefusal(id))
	}
	if id := failed.status.Metadata[keyOtherCluster]; id != "" {
		failed.cause = c.affinity.recordRefusal(id)
	}
	return nil, failed
}

func (c *Client) newRequest(ctx context.Context, node *pool, method string, body []byte) (*http.Request, error) {
	url := node.url + "/portwarden.v1." + method
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}

	deadline, _ := ctx.Deadline()
	timeoutMs := max(1, time.Until(deadline).Milliseconds())
	request.Header.Set("Connect-Timeout-Ms", strconv.FormatInt(timeoutMs, 10))
	request.Header.Set("Content-Type", "application/json")
	// Without this header, a node without TLS refuses host names that it does not recognize.
	request.Header.Set("Sec-Portwarden-Client", "1")
	if ids := c.replaced.header(); ids != "" {
		request.Header.Set(replacedHeader, ids)
	}
	if id := c.affinity.cluster().id; id != "" {
		request.Header.Set(clusterHeader, id)
	}

	token, err := readToken(c.tokenFile)
	if token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}
	return request, err
}

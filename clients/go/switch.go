package portwarden

// This file moves a client to an unrelated cluster, once its own cluster is certainly gone.
//
// Suppose that the client's cluster has the members A, B and C, and that a new cluster responds at
// the configured endpoint A. The client switches if B and C also respond as the new cluster, or are
// closed ports on loopback, as after a playground was deleted. Otherwise A may have lost its disk,
// and bootstrapped a second cluster. Silence proves nothing, and neither does a closed port on
// another machine, whose node may restart.

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"syscall"
	"time"
)

// probeTimeout limits all probes. After a timeout the client stays, and probes again in its next round.
const probeTimeout = time.Second

// finding is the result of probing one address. The zero value proves nothing.
type finding struct {
	isOwnCluster       bool
	isClosedOnLoopback bool
	// otherCluster is the id of an unrelated cluster, and advertised is the address of its node.
	otherCluster, advertised string
}

// switchIfGone probes the endpoints and the members, if an unrelated cluster has refused a request.
func (c *Client) switchIfGone(ctx context.Context) {
	if !c.affinity.hasMetOther.Swap(false) {
		return
	}
	// The refusals of the probes are no reason for further probes.
	defer c.affinity.hasMetOther.Store(false)

	// The attempt that follows needs time too.
	deadline, _ := ctx.Deadline()
	ctx, cancel := context.WithTimeout(ctx, min(probeTimeout, time.Until(deadline)/2))
	defer cancel()

	var addresses []string
	var files *tlsFiles
	for _, endpoint := range c.endpoints {
		if !endpoint.isSocket() {
			addresses, files = append(addresses, endpoint.name), endpoint.tlsFiles
		}
	}
	own, configured := c.affinity.cluster(), len(addresses)
	addresses = append(addresses, own.members...)

	findings := make([]finding, len(addresses))
	var probes sync.WaitGroup
	for index, address := range addresses {
		probes.Add(1)
		go func() {
			defer probes.Done()
			findings[index] = c.probe(ctx, &endpoint{name: address, tlsFiles: files})
		}()
	}
	probes.Wait()

	if id := chooseCluster(findings[:configured], findings[configured:], own.members); id != "" {
		slog.Info("portwarden: the cluster is gone; switching to the new one", "old", own.id, "new", id)
		c.affinity.replace(own.id, id)
	}
}

func (c *Client) probe(ctx context.Context, node *endpoint) finding {
	defer node.close()

	_, failed := c.listMembers(ctx, node.connections(), ordinaryLane)
	if failed == nil {
		return finding{isOwnCluster: true}
	}
	host, _, _ := net.SplitHostPort(node.name)
	isLoopback := host == "localhost" || net.ParseIP(host).IsLoopback()
	return finding{
		isClosedOnLoopback: isLoopback && errors.Is(failed.cause, syscall.ECONNREFUSED),
		otherCluster:       failed.status.Metadata[keyOtherCluster],
		advertised:         failed.status.Metadata[keyEndpoint],
	}
}

// chooseCluster returns the cluster to switch to, or "". It must respond at a configured endpoint,
// because anything can run at the address of a former member.
func chooseCluster(configured, members []finding, memberAddresses []string) string {
	// The member list may lack a node that was added recently.
	if slices.Contains(configured, finding{isOwnCluster: true}) {
		return ""
	}
	first := slices.IndexFunc(configured, func(found finding) bool { return found.otherCluster != "" })
	if first < 0 {
		return ""
	}

	id := configured[first].otherCluster
	for index, member := range members {
		// A member may be reachable only through a forwarded port.
		forwarded := finding{otherCluster: id, advertised: memberAddresses[index]}
		isForwarded := member == finding{} && slices.Contains(configured, forwarded)
		if member.otherCluster != id && !member.isClosedOnLoopback && !isForwarded {
			return ""
		}
	}
	return id
}

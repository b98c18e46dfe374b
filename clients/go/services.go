package portwarden

import (
	"context"
	"errors"
	"net"
	"slices"
	"strconv"
)

// Reconcile takes the next safe steps towards the requested number of ready servers of one version.
//
// Call it every few seconds, in any number of replicas with the same credentials. Start each grant
// in [Service.ToStart] on its worker, with `portwarden run NAME --grant TOKEN`. After any error,
// call again.
//
// Without [ReconcileRequest.StopAll], a count of 0 or an empty version fails with [ErrInvalid]. So a
// failed query of your database cannot stop a service.
func (c *Client) Reconcile(ctx context.Context, request ReconcileRequest) (Service, error) {
	if request.Claim != nil {
		claim := request.Claim.withDefaults()
		request.Claim = &claim
	}
	service, _, err := call[Service](ctx, c, "Allocator/Reconcile", idempotent, request)
	return service, err
}

// ReconcileRequest is the argument of [Client.Reconcile].
type ReconcileRequest struct {
	// Service begins the name of each server. Callers with other credentials have other services.
	Service string `json:"service"`
	// Count is the number of servers, 1 to 1000.
	Count uint32 `json:"count,omitempty"`
	// Version identifies the command of the servers. Change it to roll a new command out.
	Version string `json:"version,omitempty"`
	// Claim has the resources of one server. It has no name, slot or lease.
	Claim *Claim `json:"claim,omitempty"`
	// Priority is as in [GrantOptions].
	Priority int32 `json:"priority,omitempty"`
	// MinReadyMs is the time for which a new server must pass all its checks before it counts as a
	// replacement. The default is 60 s.
	MinReadyMs uint64 `json:"minReadyMs,string,omitempty"`
	// MaxSurge is the most servers above Count during a rollout or a drain. Nil means 1.
	MaxSurge *uint32 `json:"maxSurge,omitempty"`
	// MaxUnavailable is the most working servers that a rollout or a drain takes away below Count.
	// Nil means 1 here too. Only one of the two can be 0.
	MaxUnavailable *uint32 `json:"maxUnavailable,omitempty"`
	// StopAll stops all servers, and needs no other field than Service. Repeat the call until
	// [Progress.Complete] is true.
	StopAll bool `json:"stopAll,omitempty"`
}

// Service is the result of [Client.Reconcile].
type Service struct {
	// ToStart has the grants that this caller must start now. If no `run` collects a grant, a later
	// call returns it again.
	ToStart []Allocation `json:"toStart"`
	// Servers has the allocations of the service in any state, with one for each rank.
	Servers  []Allocation `json:"servers"`
	Progress Progress     `json:"progress"`
	Revision uint64       `json:"revision,string"`
}

// check keeps the JSON of a gateway from passing for a service without servers.
func (s Service) check() error {
	if s.Servers == nil {
		return errors.New("it has no list of servers, so it does not come from a node")
	}
	return nil
}

// Progress compares a service with the request of this caller. A server with ranks counts once.
type Progress struct {
	// Count is the highest count that any replica has sent recently.
	Count uint32 `json:"count"`
	// Ready is the number of active servers.
	Ready uint32 `json:"ready"`
	// UpToDate is the number of active servers with the version and the claim of this caller.
	UpToDate uint32 `json:"upToDate"`
	// Proven is the number of these that have passed all their checks for MinReadyMs. A deployment
	// has succeeded once it is Complete, and this equals Count.
	Proven uint32 `json:"proven"`
	// Complete is true if the service has exactly the requested servers, and none has to move.
	Complete  bool       `json:"complete"`
	Obstacles []Obstacle `json:"obstacles"`
	// Summary is for people. Its wording can change.
	Summary string `json:"summary"`
}

// Obstacle is a fact that keeps a service from being complete.
type Obstacle struct {
	// Kind is a value such as "START_FAILED", "QUEUED" or "SLOW_CALLER". docs/reference/api.md lists
	// them.
	Kind string `json:"kind"`
	// Name and Worker identify the server or the waiting request. They can be empty.
	Name   string `json:"name"`
	Worker string `json:"worker"`
	// ExitCode is set if a start has failed because the server has exited.
	ExitCode *int32 `json:"exitCode"`
	// Message is for people.
	Message string `json:"message"`
}

// Discover returns "host:port" of each server that should get requests, like `portwarden resolve`.
//
// Pass all allocations of one service, such as [Service.Servers]. An empty port name means the first
// port. The result has the listed servers. Without one, it has those with [DiscoveryFallback],
// because an empty list would fail every request.
func Discover(servers []Allocation, portName string) []string {
	hasName := func(port Port) bool { return portName == "" || port.Name == portName }

	endpoints := map[Discovery][]string{}
	for _, server := range servers {
		index := slices.IndexFunc(server.Ports, hasName)
		if index < 0 || slices.Contains(server.LoopbackPorts, server.Ports[index].Number) {
			continue
		}
		endpoint := net.JoinHostPort(server.Address, strconv.Itoa(int(server.Ports[index].Number)))
		endpoints[server.Discovery] = append(endpoints[server.Discovery], endpoint)
	}

	if listed := endpoints[DiscoveryListed]; len(listed) > 0 {
		return listed
	}
	return endpoints[DiscoveryFallback]
}

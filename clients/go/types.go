package portwarden

// These types have the fields of the API that this package needs. types_test.go compares them with
// the proto files, and docs/reference/api.md describes each field in full.

import (
	"errors"
	"slices"
)

// Claim requests the resources of one instance, all on one worker.
type Claim struct {
	// Name is unique in the cluster. With a slot it can be empty, and the client then chooses one.
	Name string `json:"name,omitempty"`
	// Slot is the place that the instance fills, such as "qwen-3" for the fourth server of a model.
	Slot string `json:"slot,omitempty"`
	// Holder is [Handover] if `portwarden run` will supervise the instance, and else nil.
	Holder *Holder `json:"holder,omitempty"`

	// Worker names a worker, and Select lets the cluster choose one. With neither, any worker fits.
	Worker  string      `json:"worker,omitempty"`
	Select  *Selection  `json:"select,omitempty"`
	Exclude []Exclusion `json:"exclude,omitempty"`
	// DistinctWorker gives different workers to all claims of a request that set it.
	DistinctWorker bool `json:"distinctWorker,omitempty"`
	// Nodes is the number of workers that each server of [Client.Reconcile] spans. The default is 1.
	// The other fields then describe one rank, and each rank is a grant in [Service.ToStart].
	Nodes uint32 `json:"nodes,omitempty"`
	// Prefer names the workers on which new servers of [Client.Reconcile] should start if they fit
	// there, for example because those have the weights. A change restarts nothing.
	Prefer []string `json:"prefer,omitempty"`

	Ports       []PortRequest `json:"ports,omitempty"`
	GPUs        *GPURequest   `json:"gpus,omitempty"`
	CPUs        uint32        `json:"cpus,omitempty"`
	MemoryBytes uint64        `json:"memoryBytes,string,omitempty"`

	Labels map[string]string `json:"labels,omitempty"`
	// Program is for display only.
	Program string `json:"program,omitempty"`
	// Lease is the id of a [Lease] with which the allocation ends. A handover cannot have one.
	Lease uint64 `json:"lease,string,omitempty"`
	// Bound grants the allocation as confirmed.
	Bound bool `json:"bound,omitempty"`
	// ConfirmWithinMs is the time that the instance has for its start. The default is 10 minutes.
	ConfirmWithinMs uint64 `json:"confirmWithinMs,string,omitempty"`
}

// withDefaults states the defaults of the other libraries, which the API itself does not have.
func (c Claim) withDefaults() Claim {
	c.Ports = slices.Clone(c.Ports)
	for index, ports := range c.Ports {
		if ports.Count == 0 && ports.Specific == 0 && ports.Contiguous == 0 {
			c.Ports[index].Count = 1
		}
	}

	if c.GPUs != nil {
		gpus := *c.GPUs
		gpus.Exclusive = gpus.Exclusive || gpus.MemoryBytes == 0
		c.GPUs = &gpus
	}
	return c
}

// Holder names the command of portwarden that supervises an instance.
type Holder struct {
	Handover *struct{} `json:"handover,omitempty"`
}

// Handover returns the holder for an instance that the scheduler starts with
// `portwarden run NAME --grant TOKEN` on the granted worker, and in no other way.
func Handover() *Holder {
	return &Holder{Handover: &struct{}{}}
}

// Selection chooses a worker by its labels.
type Selection struct {
	// Selector has the syntax of Kubernetes, such as "zone=a,tier in (b,c)".
	Selector string `json:"selector,omitempty"`
	Policy   Policy `json:"policy,omitempty"`
}

// Policy decides between several workers or GPUs that fit.
type Policy string

const (
	// PolicyBinpack chooses the one with the least free capacity. It is the default.
	PolicyBinpack Policy = "BINPACK"
	// PolicySpread chooses the one with the most free capacity.
	PolicySpread Policy = "SPREAD"
)

// Exclusion is a worker that a claim must not get. With GPUs, it excludes only those indexes.
type Exclusion struct {
	Worker string   `json:"worker"`
	GPUs   []uint32 `json:"gpus,omitempty"`
}

// PortRequest requests ports of one range. Set at most one of Count, Specific and Contiguous. The
// default is one port.
type PortRequest struct {
	// Name is returned in [Port.Name], such as "http".
	Name string `json:"name,omitempty"`
	// Range is by default the first one of the worker.
	Range      string `json:"range,omitempty"`
	Count      uint32 `json:"count,omitempty"`
	Specific   uint32 `json:"specific,omitempty"`
	Contiguous uint32 `json:"contiguous,omitempty"`
}

// GPURequest requests GPUs. Set either Count or Indexes. A claim without GPUs needs nil.
type GPURequest struct {
	Count   uint32   `json:"count,omitempty"`
	Indexes []uint32 `json:"indexes,omitempty"`
	// MemoryBytes is the share of each GPU. Without it, the instance gets whole GPUs.
	MemoryBytes uint64 `json:"memoryBytes,string,omitempty"`
	// Exclusive states that default.
	Exclusive bool `json:"exclusive,omitempty"`

	// Models lists the acceptable ones, such as "A100".
	Models []string `json:"models,omitempty"`
	// MinMemoryBytes is the smallest acceptable size of a GPU.
	MinMemoryBytes uint64 `json:"minMemoryBytes,string,omitempty"`
	// Linked requires NVLink between the GPUs.
	Linked bool   `json:"linked,omitempty"`
	Policy Policy `json:"policy,omitempty"`
}

// GrantOptions apply to all claims of a request.
type GrantOptions struct {
	// WaitLease is the id of a [Lease]. With it, a request of [Client.Ensure] that does not fit
	// waits in the queue, for as long as that lease exists.
	WaitLease uint64 `json:"waitLease,string,omitempty"`
	// Priority is -1000 to 1000. Higher ones go first.
	Priority int32 `json:"priority,omitempty"`
	// Preemptible instances use idle capacity, and are asked to end when another request needs it.
	Preemptible bool `json:"preemptible,omitempty"`
	// TimeMs is the time after which the instances are asked to end.
	TimeMs uint64 `json:"timeMs,string,omitempty"`
}

func (options *GrantOptions) waits() bool {
	return options != nil && options.WaitLease != 0
}

// Allocation has the ports and GPUs that an instance holds.
type Allocation struct {
	Name string `json:"name"`
	UID  string `json:"uid"`
	// Token is the fencing token, which each call about this allocation needs.
	Token  uint64            `json:"token,string"`
	Slot   string            `json:"slot"`
	Labels map[string]string `json:"labels"`
	// GrantedBy is the caller that has requested the allocation. It is empty without TLS.
	GrantedBy string `json:"grantedBy"`
	Owner     string `json:"owner"`
	Lease     uint64 `json:"lease,string"`

	Worker string `json:"worker"`
	// Address is the host at which clients reach the ports.
	Address     string `json:"address"`
	Ports       []Port `json:"ports"`
	GPUs        []GPU  `json:"gpus"`
	CPUs        uint32 `json:"cpus"`
	MemoryBytes uint64 `json:"memoryBytes,string"`
	// LoopbackPorts are those that clients cannot reach at Address.
	LoopbackPorts []uint32 `json:"loopbackPorts"`

	State State `json:"state"`
	// FillsSlot is true while the cluster refuses other claims for the slot.
	FillsSlot bool      `json:"fillsSlot"`
	Discovery Discovery `json:"discovery"`
	// Uncollected is true for a handover that still waits for its `portwarden run`.
	Uncollected bool `json:"uncollected"`
	// Unhealthy is set while the instance fails its health checks.
	Unhealthy *Unhealthy `json:"unhealthy"`
	// Stop is set once the instance was asked to end, or is shutting down.
	Stop *StopMark `json:"stop"`
	// Rank is set if the allocation is a part of a server with [Claim.Nodes].
	Rank *Rank `json:"rank"`
}

// Rank is one part of a server on several machines. Only rank 0 gets requests.
type Rank struct {
	// Number is from 0 to Nodes - 1.
	Number uint32 `json:"number"`
	Nodes  uint32 `json:"nodes"`
	// Server is the name of rank 0.
	Server string `json:"server"`
}

// MustEnd reports whether the instance was asked to end.
func (a *Allocation) MustEnd() bool {
	return a.Stop != nil && a.Stop.Cause != "UNLISTED"
}

// State is the condition of an instance. Treat the values of later versions like [StateUnknown].
type State string

const (
	// StateActive means that the instance is confirmed, and that no other state applies.
	StateActive State = "ACTIVE"
	// StateUnhealthy means that it fails its health checks.
	StateUnhealthy State = "UNHEALTHY"
	// StateStarting means that it is not ready yet.
	StateStarting State = "STARTING"
	// StateUnknown means that its holder has lost the lease or missed a deadline. It may still run.
	StateUnknown State = "UNKNOWN"
	// StateUnreachable means that its machine is dead or cut off.
	StateUnreachable State = "UNREACHABLE"
	// StateStopping means that it was asked to end, or is shutting down.
	StateStopping State = "STOPPING"
	// StateEnded means that the allocation no longer exists.
	StateEnded State = "ENDED"
)

// Discovery tells whether an instance should get requests. Treat the values of later versions like
// [DiscoveryHidden].
type Discovery string

const (
	// DiscoveryListed instances should get requests.
	DiscoveryListed Discovery = "LISTED"
	// DiscoveryFallback instances should get requests only if their service has no listed one.
	DiscoveryFallback Discovery = "FALLBACK"
	// DiscoveryHidden instances should get none.
	DiscoveryHidden Discovery = "HIDDEN"
)

// Port is a granted port.
type Port struct {
	Name   string `json:"name"`
	Range  string `json:"range"`
	Number uint32 `json:"number"`
}

// GPU is a granted GPU, or a share of one.
type GPU struct {
	Index       uint32 `json:"index"`
	UUID        string `json:"uuid"`
	Vendor      string `json:"vendor"`
	MemoryBytes uint64 `json:"memoryBytes,string"`
	Exclusive   bool   `json:"exclusive"`
}

// Unhealthy is the mark of an instance that fails its health checks.
type Unhealthy struct {
	Reason string `json:"reason"`
	// AtMs is the Unix time of the mark, by the clock of the leader.
	AtMs uint64 `json:"atMs,string"`
	// Starting is true if the instance has not been ready yet.
	Starting bool `json:"starting"`
}

// StopMark is the mark of an instance that should end.
type StopMark struct {
	// Cause is a value such as "REQUESTED" or "PREEMPTED". With "UNLISTED", the instance has only
	// left service discovery.
	Cause  string `json:"cause"`
	Reason string `json:"reason"`
	// GraceMs is the time that the holder has to end the instance. 0 means no deadline.
	GraceMs uint64 `json:"graceMs,string"`
}

// Ensured is the result of [Client.Ensure]. It has either an allocation or a waiting request.
type Ensured struct {
	// Allocation can have other ports and GPUs than the claim, unless Created is true.
	Allocation *Allocation `json:"allocation"`
	// Created is true if this call has created the allocation. The caller must start its instance.
	Created bool `json:"created"`
	// Waiting is the one request that waits for the slot. It can be that of another caller.
	Waiting *WaitingRequest `json:"waiting"`
}

// WaitingRequest is a request in the queue.
type WaitingRequest struct {
	// Names has the name of each claim.
	Names []string `json:"names"`
	UID   string   `json:"uid"`
	// Ticket takes the place of the token in a [StopRequest].
	Ticket uint64            `json:"ticket,string"`
	Slot   string            `json:"slot"`
	Labels map[string]string `json:"labels"`
	// Lease is the [GrantOptions.WaitLease] of the request.
	Lease uint64 `json:"lease,string"`
}

// Filter selects allocations. All fields that are set must match.
type Filter struct {
	NamePrefix string `json:"namePrefix,omitempty"`
	// Selector has conditions on the labels, such as "app=qwen".
	Selector string `json:"selector,omitempty"`
	Worker   string `json:"worker,omitempty"`
	// Mine selects the allocations that this caller has requested.
	Mine bool `json:"mine,omitempty"`
}

// StopRequest is the argument of [Client.Stop].
type StopRequest struct {
	Name  string `json:"name"`
	Token uint64 `json:"token,string"`
	// Reason is shown to the holder.
	Reason string `json:"reason,omitempty"`
	// ForGood states that the server will not restart, so its slot keeps no place for it.
	ForGood bool `json:"forGood,omitempty"`
}

// ConfirmRequest is the argument of [Client.Confirm].
type ConfirmRequest struct {
	Name  string `json:"name"`
	Token uint64 `json:"token,string"`
	// Liveness lets the worker's agent notice the end of the instance.
	Liveness *Liveness `json:"liveness,omitempty"`
	// Lease puts the allocation on this lease. An allocation that lingers has lost its former one.
	Lease uint64 `json:"lease,string,omitempty"`
	// Ready is false for a server that still loads, which keeps it out of service discovery.
	// Confirm again with true once it serves.
	Ready *bool `json:"ready,omitempty"`
}

// Liveness identifies an instance on its worker. Set one of Process, Cgroup and Container.
type Liveness struct {
	// BootID is the content of /proc/sys/kernel/random/boot_id on the worker.
	BootID    string   `json:"bootId"`
	Process   *Process `json:"process,omitempty"`
	Cgroup    string   `json:"cgroup,omitempty"`
	Container string   `json:"container,omitempty"`
}

// Process identifies a process.
type Process struct {
	PID uint32 `json:"pid"`
	// StartTicks is field 22 of /proc/PID/stat.
	StartTicks uint64 `json:"startTicks,string"`
}

// ReleaseRequest is the argument of [Client.Release].
type ReleaseRequest struct {
	Name  string `json:"name"`
	Token uint64 `json:"token,string"`
	// MayRun keeps the GPUs until the worker's agent has seen the instance end.
	MayRun bool `json:"mayRun,omitempty"`
	// Now states that all processes of the instance have ended, so its GPUs are free at once.
	Now bool `json:"now,omitempty"`
	// ForGood is as in [StopRequest].
	ForGood bool `json:"forGood,omitempty"`
}

// The remaining messages are internal.

type sentClaim struct {
	Claim
	UID           string `json:"uid"`
	KnownRevision uint64 `json:"knownRevision,string"`
}

type allocateRequest struct {
	Claims []sentClaim `json:"claims"`
	*GrantOptions
}

// revised is a response with a revision, by which it differs from the JSON of a gateway.
type revised struct {
	Revision *uint64 `json:"revision,string"`
}

func (r revised) check() error {
	if r.Revision == nil {
		return errors.New("it has no revision, so it does not come from a node")
	}
	return nil
}

type allocateResponse struct {
	Allocations []Allocation `json:"allocations"`
	revised
}

type ensureResponse struct {
	Ensured
	revised
}

type getRequest struct {
	Name string `json:"name"`
}

type allocationResponse struct {
	Allocation Allocation `json:"allocation"`
	revised
}

type listRequest struct {
	Filter
	PageSize  uint32 `json:"pageSize,omitempty"`
	PageToken string `json:"pageToken,omitempty"`
}

type listResponse struct {
	Allocations   []Allocation `json:"allocations"`
	NextPageToken string       `json:"nextPageToken"`
	revised
}

type cancelRequest struct {
	Claims []claimID `json:"claims"`
}

type claimID struct {
	Name string `json:"name"`
	UID  string `json:"uid"`
}

type grantRequest struct {
	TTLMs uint64 `json:"ttlMs,string"`
}

type grantResponse struct {
	Lease leaseTerm `json:"lease"`
	revised
}

type leaseTerm struct {
	ID    uint64 `json:"id,string"`
	TTLMs uint64 `json:"ttlMs,string"`
}

type keepAliveRequest struct {
	// The option `,string` does not reach into a slice. Nodes also accept numbers.
	IDs []uint64 `json:"ids"`
}

type keepAliveResponse struct {
	Renewals []leaseTerm `json:"renewals"`
}

func (r keepAliveResponse) check() error {
	if r.Renewals == nil {
		return errors.New("it has no list of renewals, so it does not come from a node")
	}
	return nil
}

type revokeRequest struct {
	ID uint64 `json:"id,string"`
}

type membersRequest struct {
	EndpointsOnly bool `json:"endpointsOnly"`
}

type membersResponse struct {
	Caller    string   `json:"caller"`
	ClusterID string   `json:"clusterId"`
	Members   []member `json:"members"`
}

type member struct {
	Endpoint string `json:"endpoint"`
}

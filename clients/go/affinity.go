package portwarden

// This file keeps a client with its cluster, by the same rules as the libraries for Rust and Python.
//
// Each request names the id of that cluster, and only the cluster and its successors serve it. The
// client moves to an unrelated cluster only if its own is certainly gone: see switch.go.

import (
	"context"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	clusterHeader = "Portwarden-Cluster"
	// membersTTL is the time after which the next attempt requests the members again.
	membersTTL       = 10 * time.Second
	fileNameMaxBytes = 200
)

var notInFileName = regexp.MustCompile(`[^A-Za-z0-9.,:\[\]-]`)

// cluster is the id of a cluster, with the last known addresses of its members.
type cluster struct {
	id      string
	members []string
}

// affinity has the cluster of a client. Its id is empty before the first member list.
type affinity struct {
	// configured has the sorted names of the endpoints, separated by commas.
	configured string
	// file has the lines `configured`, id and members, as in the other libraries. "" saves nothing.
	file string
	// hasMetOther is set when an unrelated cluster refuses a request.
	hasMetOther atomic.Bool

	mutex    sync.Mutex
	own      cluster
	listedAt time.Time
}

func loadAffinity(stateDir string, endpoints []*endpoint) *affinity {
	var names []string
	for _, endpoint := range endpoints {
		names = append(names, endpoint.name)
	}
	slices.Sort(names)

	a := &affinity{configured: strings.Join(names, ",")}
	if stateDir == "" {
		return a
	}
	name := notInFileName.ReplaceAllString(a.configured, "_")
	a.file = filepath.Join(stateDir, name[:min(len(name), fileNameMaxBytes)]+".members")

	// A missing or damaged file counts as a first start.
	text, _ := readText(a.file)
	lines := strings.Fields(text)
	if len(lines) >= 2 && lines[0] == a.configured && clusterID.FindString(lines[1]) == lines[1] {
		a.own = cluster{lines[1], lines[2:]}
	}
	return a
}

func (a *affinity) cluster() cluster {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	return a.own
}

func (a *affinity) isListDue() bool {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	return time.Since(a.listedAt) >= membersTTL
}

// accept records the member list from a request that began while the client had the id `expected`.
// If another request has chosen a cluster meanwhile, this list may be from an unrelated one.
func (a *affinity) accept(expected string, found cluster) {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if found.id == "" || a.own.id != expected {
		return
	}

	hasChanged := found.id != a.own.id || !slices.Equal(found.members, a.own.members)
	a.own, a.listedAt = found, time.Now()
	if hasChanged && a.file != "" {
		if err := a.save(); err != nil {
			slog.Warn("portwarden: cannot save the members of the cluster", "error", err)
		}
	}
}

// replace makes the client expect the cluster `id` in place of `old`, and request its members.
func (a *affinity) replace(old, id string) {
	a.mutex.Lock()
	defer a.mutex.Unlock()
	if a.own.id == old {
		a.own, a.listedAt = cluster{id: id}, time.Time{}
	}
}

// save replaces the file atomically. The caller holds the mutex.
func (a *affinity) save() error {
	directory := filepath.Dir(a.file)
	if err := os.MkdirAll(directory, 0o755); err != nil {
		return err
	}
	temporary, err := os.CreateTemp(directory, "*.members")
	if err != nil {
		return err
	}
	defer os.Remove(temporary.Name())
	defer temporary.Close()

	lines := append([]string{a.configured, a.own.id}, a.own.members...)
	if _, err := fmt.Fprintln(temporary, strings.Join(lines, "\n")); err != nil {
		return err
	}
	return os.Rename(temporary.Name(), a.file)
}

// recordRefusal returns an error that says how to use the cluster `other` on purpose.
func (a *affinity) recordRefusal(other string) error {
	a.hasMetOther.Store(true)

	own, steps := a.cluster(), "restart this program"
	if a.file != "" {
		steps = fmt.Sprintf("delete %s and %s", a.file, steps)
	}
	return fmt.Errorf(
		"the node belongs to another cluster, %s, while cluster %s of this client may still run at %s (to switch on purpose, %s)",
		other, own.id, strings.Join(own.members, ", "), steps)
}

// postToOwnCluster is like post, but first requests the members if they are unknown or outdated.
// The socket of `up` is exempt, because it finds the nodes of its cluster itself.
func (c *Client) postToOwnCluster(ctx context.Context, node *pool, lane lane, method string, body []byte, guard *guard) ([]byte, *failure) {
	if node.isSocket || !c.affinity.isListDue() {
		return c.post(ctx, node, lane, method, body, guard)
	}

	expected := c.affinity.cluster().id
	found, failed := c.listMembers(ctx, node, lane)
	// After a refusal, the request of the caller will show the reason.
	if failed != nil && failed.outcome != refused {
		failed.outcome = notDone
		return nil, failed
	}
	c.affinity.accept(expected, found)
	return c.post(ctx, node, lane, method, body, guard)
}

// listMembers makes one attempt. Every node responds to it without its leader.
func (c *Client) listMembers(ctx context.Context, node *pool, lane lane) (cluster, *failure) {
	request := []byte(`{"endpointsOnly": true}`)
	response, failed := decode[membersResponse](c.post(ctx, node, lane, "Cluster/ListMembers", request, nil))

	found := cluster{id: response.ClusterID}
	for _, member := range response.Members {
		if member.Endpoint != "" {
			found.members = append(found.members, member.Endpoint)
		}
	}
	return found, failed
}

package portwarden

import (
	"context"
	"errors"
	"slices"
	"testing"
	"time"
)

func TestReconcileAtAnOldNode(t *testing.T) {
	var responses []string
	for range 100 {
		responses = append(responses, problem("unimplemented", "", ""))
	}
	client, _ := connect(t, Config{}, responses...)

	ctx, cancel := context.WithTimeout(background, 2*time.Second)
	defer cancel()
	_, err := client.Reconcile(ctx, ReconcileRequest{Service: "llm", StopAll: true})
	if !errors.Is(err, ErrUnavailable) || !errors.Is(err, ErrOldNode) {
		t.Fatal(err)
	}
}

// An absent field selects the default, which differs from 0.
func TestBudgetIsSentOnlyIfItIsSet(t *testing.T) {
	zero, five := uint32(0), uint32(5)
	for want, request := range map[string]ReconcileRequest{
		`{"service":""}`:                                 {},
		`{"service":"","maxSurge":0}`:                    {MaxSurge: &zero},
		`{"service":"","maxSurge":5,"maxUnavailable":0}`: {MaxSurge: &five, MaxUnavailable: &zero},
	} {
		client, node := connect(t, Config{}, `{"servers": [], "revision": "7"}`)
		_, err := client.Reconcile(background, request)
		check(t, err)
		if sent := node.received()[0].body; sent != want {
			t.Errorf("sent %s instead of %s", sent, want)
		}
	}
}

func TestDiscover(t *testing.T) {
	ports := []Port{{Name: "metrics", Number: 1}, {Name: "http", Number: 2}}
	listed := Allocation{Address: "fd00::7", Ports: ports, Discovery: DiscoveryListed}
	fallback := Allocation{Address: "b", Ports: ports, Discovery: DiscoveryFallback}
	hidden := Allocation{Address: "c", Ports: ports, Discovery: DiscoveryHidden}
	loopback := Allocation{Address: "d", Ports: ports, Discovery: DiscoveryListed, LoopbackPorts: []uint32{2}}

	for _, test := range []struct {
		servers []Allocation
		port    string
		want    []string
	}{
		{[]Allocation{listed, fallback, hidden}, "http", []string{"[fd00::7]:2"}},
		{[]Allocation{loopback, fallback, hidden}, "http", []string{"b:2"}},
		{[]Allocation{loopback, fallback, hidden}, "", []string{"d:1"}},
		{[]Allocation{listed}, "grpc", nil},
	} {
		if found := Discover(test.servers, test.port); !slices.Equal(found, test.want) {
			t.Errorf("port %q: found %v instead of %v", test.port, found, test.want)
		}
	}
}

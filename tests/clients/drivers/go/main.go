// The driver of the Go library. tests/clients/driver.py describes its protocol.
package main

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"time"

	"portwarden"
)

type driver struct {
	client *portwarden.Client
	tokens map[string]uint64
	// lost is closed once the lease or the hold is lost.
	lost <-chan struct{}
}

var onePort = []portwarden.PortRequest{{Count: 1}}

var claims = map[string]portwarden.Claim{
	"port-name":   {Name: "web", Ports: []portwarden.PortRequest{{Name: "http"}}},
	"port-range":  {Name: "web", Ports: []portwarden.PortRequest{{Range: "web"}}},
	"gpu-count":   {Name: "web", GPUs: &portwarden.GPURequest{Count: 1}},
	"gpu-indexes": {Name: "web", GPUs: &portwarden.GPURequest{Indexes: []uint32{0}}},
	"gpu-memory":  {Name: "web", GPUs: &portwarden.GPURequest{Count: 1, MemoryBytes: 1 << 30}},
}

// outcomes has the word for each kind of error. The first match applies.
var outcomes = []struct {
	kind error
	word string
}{
	{context.Canceled, "cancelled"},
	{portwarden.ErrOutcomeUnknown, "unknown"},
	{portwarden.ErrUnavailable, "unavailable"},
	{portwarden.ErrTakenOver, "TakenOver"},
	{portwarden.ErrStaleToken, "StaleToken"},
	{portwarden.ErrWorkerNotReady, "WorkerNotReady"},
	{portwarden.ErrNoCapacity, "NoCapacity"},
	{portwarden.ErrNameTaken, "NameTaken"},
	{portwarden.ErrNotFound, "NotFound"},
	{portwarden.ErrDenied, "PermissionDenied"},
	{portwarden.ErrInvalid, "InvalidRequest"},
}

func main() {
	client, err := portwarden.New(portwarden.Config{StateDir: os.Args[1], Timeout: time.Hour})
	if err != nil {
		log.Fatal(err)
	}

	d := driver{client: client, tokens: map[string]uint64{}}
	lines := bufio.NewScanner(os.Stdin)
	lines.Buffer(nil, 4<<20)
	for lines.Scan() {
		words := strings.Split(lines.Text(), " ")
		interrupted, stop := signal.NotifyContext(context.Background(), os.Interrupt)
		ctx, cancel := context.WithTimeout(interrupted, seconds(words[0]))
		result, err := d.execute(ctx, words[1], words[2])
		cancel()
		stop()

		if err != nil {
			result = outcome(err) + " " + strconv.Quote(err.Error())
		}
		fmt.Println(result)
	}
}

func (d *driver) execute(ctx context.Context, command, argument string) (string, error) {
	switch command {
	case "allocate":
		_, result, err := d.allocate(ctx, portwarden.Claim{Name: argument, Ports: onePort, Worker: "gpu1"})
		return result, err
	case "claim":
		_, result, err := d.allocate(ctx, claims[argument])
		return result, err
	case "ensure":
		ensured, err := d.client.Ensure(ctx, portwarden.Claim{Slot: argument, Ports: onePort}, nil)
		if err != nil {
			return "", err
		}
		if ensured.Created {
			return fmt.Sprint("created ", ensured.Allocation.Token), nil
		}
		return fmt.Sprint("found ", ensured.Allocation.Token), nil
	case "confirm":
		_, err := d.client.Confirm(ctx, portwarden.ConfirmRequest{Name: argument, Token: d.tokens[argument]})
		return "confirmed", err
	case "release":
		return "released", d.client.Release(ctx, portwarden.ReleaseRequest{Name: argument, Token: d.tokens[argument]})
	case "burst":
		count, _ := strconv.Atoi(argument)
		return "done", d.burst(ctx, count)
	case "list":
		all, err := d.client.List(ctx, portwarden.Filter{})
		return fmt.Sprint("listed ", len(all)), err
	case "quota":
		request := map[string]any{"quota": map[string]string{"gpus": argument}}
		return "set", d.client.Call(ctx, "Queue/SetQuota", request, nil)
	case "lease":
		lease, err := d.client.NewLease(ctx, seconds(argument))
		if err != nil {
			return "", err
		}
		d.lost = lease.Lost()
		return fmt.Sprint("lease ", lease.ID), nil
	case "hold":
		return d.hold(ctx, seconds(argument))
	case "wait-for-loss":
		select {
		case <-d.lost:
			return "lost", nil
		case <-ctx.Done():
			return "held", nil
		}
	}
	return "", fmt.Errorf("unknown command %s", command)
}

func (d *driver) allocate(ctx context.Context, claim portwarden.Claim) (portwarden.Allocation, string, error) {
	granted, err := d.client.Allocate(ctx, []portwarden.Claim{claim}, nil)
	if err != nil {
		return portwarden.Allocation{}, "", err
	}
	d.tokens[claim.Name] = granted[0].Token
	return granted[0], fmt.Sprint("granted ", granted[0].Token), nil
}

func (d *driver) hold(ctx context.Context, ttl time.Duration) (string, error) {
	lease, err := d.client.NewLease(ctx, ttl)
	if err != nil {
		return "", err
	}
	held, result, err := d.allocate(ctx, portwarden.Claim{Name: "web", Ports: onePort, Lease: lease.ID})
	if err != nil {
		return "", err
	}

	lost := make(chan struct{})
	d.lost = lost
	go func() {
		lease.WaitForLoss(context.Background(), held)
		close(lost)
	}()
	return result, nil
}

// burst returns the first error.
func (d *driver) burst(ctx context.Context, count int) (first error) {
	results := make(chan error)
	for number := range count {
		go func() {
			ensured, err := d.client.Ensure(ctx, portwarden.Claim{Slot: fmt.Sprint("burst-", number), Ports: onePort}, nil)
			if err == nil {
				err = d.client.Release(ctx, portwarden.ReleaseRequest{Name: ensured.Allocation.Name, Token: ensured.Allocation.Token})
			}
			results <- err
		}()
	}

	for range count {
		first = cmp.Or(first, <-results)
	}
	return first
}

func outcome(err error) string {
	for _, outcome := range outcomes {
		if errors.Is(err, outcome.kind) {
			return outcome.word
		}
	}
	return "Refused"
}

func seconds(text string) time.Duration {
	duration, err := time.ParseDuration(text + "s")
	if err != nil {
		log.Fatal(err)
	}
	return duration
}

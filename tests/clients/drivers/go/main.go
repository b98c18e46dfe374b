// The driver of the Go library. tests/clients/driver.py describes its protocol.
package main

import (
	"bufio"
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
	lease  *portwarden.Lease
}

func main() {
	config := portwarden.Config{Endpoints: strings.Split(os.Args[1], ","), StateDir: os.Args[2], Timeout: time.Hour}
	client, err := portwarden.New(config)
	if err != nil {
		log.Fatal(err)
	}

	d := driver{client: client, tokens: map[string]uint64{}}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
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
	ports := []portwarden.PortRequest{{Count: 1}}
	switch command {
	case "allocate":
		granted, err := d.client.Allocate(ctx, []portwarden.Claim{{Name: argument, Ports: ports}}, nil)
		if err != nil {
			return "", err
		}
		d.tokens[argument] = granted[0].Token
		return fmt.Sprint("granted ", granted[0].Token), nil
	case "ensure":
		ensured, err := d.client.Ensure(ctx, portwarden.Claim{Slot: argument, Ports: ports}, nil)
		if err != nil {
			return "", err
		}
		if ensured.Created {
			return fmt.Sprint("created ", ensured.Allocation.Token), nil
		}
		return fmt.Sprint("found ", ensured.Allocation.Token), nil
	case "release":
		return "released", d.client.Release(ctx, portwarden.ReleaseRequest{Name: argument, Token: d.tokens[argument]})
	case "list":
		all, err := d.client.List(ctx, portwarden.Filter{})
		return fmt.Sprint("listed ", len(all)), err
	case "lease":
		lease, err := d.client.NewLease(ctx, seconds(argument))
		if err != nil {
			return "", err
		}
		d.lease = lease
		return fmt.Sprint("lease ", lease.ID), nil
	case "wait-for-loss":
		select {
		case <-d.lease.Lost():
			return "lost", nil
		case <-ctx.Done():
			return "held", nil
		}
	}
	return "", fmt.Errorf("unknown command %s", command)
}

func outcome(err error) string {
	var refused *portwarden.Error
	switch {
	case errors.Is(err, context.Canceled):
		return "cancelled"
	case errors.Is(err, portwarden.ErrOutcomeUnknown):
		return "unknown"
	case errors.Is(err, portwarden.ErrUnavailable):
		return "unavailable"
	case errors.As(err, &refused):
		return "refused"
	}
	return "failed"
}

func seconds(text string) time.Duration {
	duration, err := time.ParseDuration(text + "s")
	if err != nil {
		log.Fatal(err)
	}
	return duration
}

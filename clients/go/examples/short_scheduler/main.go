// Keeps COUNT servers running: `short_scheduler COUNT VERSION [FLAG OF RUN]... -- COMMAND...`.
//
// Start as many replicas as you like. docs/guides/schedulers.md explains this program.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"maps"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"portwarden"
)

const prefix = "llm-"

func main() {
	count, err := strconv.Atoi(os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	var slots []string
	for number := range count {
		slots = append(slots, fmt.Sprint(prefix, number))
	}

	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	for ; ; time.Sleep(2 * time.Second) {
		if err := reconcile(context.Background(), pw, slots); err != nil {
			log.Print(err)
		}
	}
}

func reconcile(ctx context.Context, pw *portwarden.Client, slots []string) error {
	caller, err := pw.Caller(ctx)
	if err != nil {
		return err
	}
	servers, err := pw.List(ctx, portwarden.Filter{NamePrefix: prefix, Selector: "app=llm"})
	if err != nil {
		return err
	}

	for _, server := range toStop(servers, slots) {
		stop := portwarden.StopRequest{Name: server.Name, Token: server.Token, ForGood: !slices.Contains(slots, server.Slot)}
		err = errors.Join(err, pw.Stop(ctx, stop))
	}
	for _, slot := range slots {
		err = errors.Join(err, fill(ctx, pw, slot, servers, caller))
	}
	return err
}

func fill(ctx context.Context, pw *portwarden.Client, slot string, servers []portwarden.Allocation, caller string) error {
	claim := portwarden.Claim{
		Slot:   slot,
		Holder: portwarden.Handover(),
		Select: &portwarden.Selection{Policy: portwarden.PolicySpread},
		Ports:  []portwarden.PortRequest{{Count: 1}},
		GPUs:   &portwarden.GPURequest{Count: 1, MemoryBytes: 2 << 30},
		Labels: map[string]string{"app": "llm", "version": os.Args[2]},
	}

	var server *portwarden.Allocation
	fillsSlot := func(found portwarden.Allocation) bool { return found.Slot == slot && found.FillsSlot }
	if index := slices.IndexFunc(servers, fillsSlot); index >= 0 {
		server = &servers[index]
	} else {
		ensured, err := pw.Ensure(ctx, claim, nil)
		if err != nil {
			return err
		}
		server = ensured.Allocation
	}

	if server.Uncollected && maps.Equal(server.Labels, claim.Labels) && server.GrantedBy == caller {
		go start(server)
	}
	return nil
}

func start(server *portwarden.Allocation) {
	line := "setsid --fork portwarden run"
	for _, word := range append([]string{server.Name, "--grant", fmt.Sprint(server.Token)}, os.Args[3:]...) {
		line += " '" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	line += " </dev/null >>llm.log 2>&1"

	command := exec.Command("ssh", "-n", "-o", "ConnectTimeout=5", "--", server.Address, line)
	if server.Address == "127.0.0.1" {
		command = exec.Command("sh", "-c", line)
	}
	if output, err := command.CombinedOutput(); err != nil {
		log.Printf("cannot start %s: %v: %s", server.Name, err, output)
	}
}

func toStop(servers []portwarden.Allocation, slots []string) (unwanted []portwarden.Allocation) {
	var newestUnhealthy portwarden.Allocation
	runningSlots := map[string]bool{}
	for _, server := range servers {
		if !slices.Contains(slots, server.Slot) {
			if !server.MustEnd() {
				unwanted = append(unwanted, server)
			}
		} else if server.State == portwarden.StateActive || server.State == portwarden.StateUnhealthy {
			runningSlots[server.Slot] = true
			if server.State == portwarden.StateUnhealthy && server.Token > newestUnhealthy.Token {
				newestUnhealthy = server
			}
		}
	}

	if newestUnhealthy.Token != 0 && len(runningSlots) == len(slots) {
		unwanted = append(unwanted, newestUnhealthy)
	}
	return unwanted
}

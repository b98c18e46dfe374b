// One replica of a scheduler: `scheduler service.json`. See docs/guides/schedulers.md.
package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"os/exec"
	"strings"
	"time"

	"portwarden"
)

// Model stands for a row of your database.
type Model struct {
	Name, Version                 string
	Command, Prefer               []string
	Count, Nodes                  uint32
	GPUMemoryMiB, MinReadySeconds uint64
}

func main() {
	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	for ; ; time.Sleep(2 * time.Second) {
		var model Model
		text, err := os.ReadFile(os.Args[1])
		if err == nil {
			err = json.Unmarshal(bytes.TrimPrefix(text, []byte("\ufeff")), &model)
		}
		if err != nil {
			log.Fatalf("%s must be JSON in UTF-8: %v", os.Args[1], err)
		}

		service, err := pw.Reconcile(context.Background(), portwarden.ReconcileRequest{
			Service: model.Name, Count: model.Count, Version: model.Version, MinReadyMs: model.MinReadySeconds * 1000,
			Claim: &portwarden.Claim{
				Ports: []portwarden.PortRequest{{Name: "http", Count: 1}},
				GPUs:  &portwarden.GPURequest{Count: 1, MemoryBytes: model.GPUMemoryMiB << 20},
				Nodes: model.Nodes, Prefer: model.Prefer,
			},
		})
		if err != nil {
			log.Print(err)
			continue
		}
		if !service.Progress.Complete {
			log.Print(service.Progress.Summary)
		}
		for _, grant := range service.ToStart {
			go launch(grant, model.Command)
		}
	}
}

func launch(grant portwarden.Allocation, command []string) {
	run := fmt.Sprintf("portwarden run %s --grant %d --ready /health --stop-delay 5s", quote(grant.Name), grant.Token)
	detached := fmt.Sprintf("setsid --fork %s -- %s </dev/null >>servers.log 2>&1", run, quote(command...))
	shell := exec.Command("timeout", "20", "ssh", "-n", "--", grant.Worker, detached) // a login can hang
	if grant.Address == "127.0.0.1" {
		shell = exec.Command("sh", "-c", detached)
	}
	if output, err := shell.CombinedOutput(); err != nil {
		log.Printf("cannot start %s: %v: %s", grant.Name, err, output)
	}
}

// quote joins words so that a shell reads none of them as syntax. ssh passes one string to a shell.
func quote(words ...string) string {
	quoted := make([]string, len(words))
	for i, word := range words {
		quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
	}
	return strings.Join(quoted, " ")
}

//go:build cluster

package portwarden_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"portwarden"
)

// The examples need a cluster. tests/clients/test_go.py starts one, and runs them.

func ExampleClient_Allocate() {
	ctx := context.Background()
	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer pw.Close()

	claim := portwarden.Claim{Name: "web", Ports: []portwarden.PortRequest{{Name: "http"}}}
	granted, err := pw.Allocate(ctx, []portwarden.Claim{claim}, nil)
	if err != nil {
		log.Fatal(err)
	}
	web := granted[0]
	fmt.Println(web.Address, web.Ports[0].Number, web.State)

	// Start the instance, and confirm once it listens.
	web, err = pw.Confirm(ctx, portwarden.ConfirmRequest{Name: web.Name, Token: web.Token})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(web.State)

	// End the instance, and then release.
	if err := pw.Release(ctx, portwarden.ReleaseRequest{Name: web.Name, Token: web.Token}); err != nil {
		log.Fatal(err)
	}
	// Output:
	// 10.0.0.7 40000 STARTING
	// ACTIVE
}

// The cluster has one GPU, so the request for the second slot waits.
func ExampleClient_Ensure() {
	ctx := context.Background()
	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer pw.Close()

	lease, err := pw.NewLease(ctx, 30*time.Second)
	if err != nil {
		log.Fatal(err)
	}
	defer lease.Revoke(ctx)

	claim := portwarden.Claim{Holder: portwarden.Handover(), GPUs: &portwarden.GPURequest{Count: 1}}
	for _, claim.Slot = range []string{"llm-0", "llm-1"} {
		ensured, err := pw.Ensure(ctx, claim, &portwarden.GrantOptions{WaitLease: lease.ID})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(claim.Slot, "created:", ensured.Created, "waits:", ensured.Waiting != nil)
	}
	// Output:
	// llm-0 created: true waits: false
	// llm-1 created: false waits: true
}

// Nothing starts this grant, so the service does not become ready.
func ExampleClient_Reconcile() {
	ctx := context.Background()
	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer pw.Close()

	claim := portwarden.Claim{Ports: []portwarden.PortRequest{{Count: 1}}}
	service, err := pw.Reconcile(ctx, portwarden.ReconcileRequest{Service: "api", Count: 1, Version: "v1", Claim: &claim})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(service.ToStart[0].Worker, service.Progress.Ready, "of", service.Progress.Count)

	// A forgotten count or version stops no server.
	_, err = pw.Reconcile(ctx, portwarden.ReconcileRequest{Service: "api", Version: "v1", Claim: &claim})
	fmt.Println("without a count:", errors.Is(err, portwarden.ErrInvalid))
	_, err = pw.Reconcile(ctx, portwarden.ReconcileRequest{Service: "api", Count: 1, Claim: &claim})
	fmt.Println("without a version:", errors.Is(err, portwarden.ErrInvalid))
	// Output:
	// gpu1 0 of 1
	// without a count: true
	// without a version: true
}

func ExampleClient_Call() {
	pw, err := portwarden.New(portwarden.Config{})
	if err != nil {
		log.Fatal(err)
	}
	defer pw.Close()

	var response struct {
		Worker struct{ Name, Phase string }
	}
	if err := pw.Call(context.Background(), "Workers/Get", map[string]any{"name": "gpu1"}, &response); err != nil {
		log.Fatal(err)
	}
	fmt.Println(response.Worker.Name, response.Worker.Phase)
	// Output: gpu1 READY
}

// The worker of docs/guides/tutorial.md: asks the bank about each held charge, and resolves its key.
package main

import (
	"context"
	"errors"
	"fmt"
	"log"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/examples/tutorial/bank"
	"holdfast.invalid/holdfast/holdfastv1"
)

func resolve(ctx context.Context, client *holdfast.Client, claim *holdfast.Grant) (string, error) {
	answer, err := bank.Post("/inquiries", bank.Request{Reference: claim.Key, Token: claim.Fencing.String()})
	switch {
	case err == nil && answer.State == "charged":
		response, _ := holdfast.JSON(201, bank.Answer{Charge: answer.Charge})
		_, err := claim.Complete(ctx, response)
		return "charged", err
	case err == nil && answer.State == "cancelled":
		if err := claim.Release(ctx); err != nil {
			return "", err
		}
		return "not charged", client.ResolveNotExecuted(ctx, claim.Attempt, "bank-check", "cancelled")
	default:
		return "unknown, stays held", claim.Release(ctx)
	}
}

func main() {
	ctx := context.Background()
	client, err := holdfast.NewClient(holdfast.Config{Nodes: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	for held, err := range client.Keys(ctx, "shop", holdfastv1.KeyState_KEY_STATE_OUTCOME_UNKNOWN) {
		if err != nil {
			log.Fatal(err)
		}
		if held.Endpoint != "POST /charges" {
			continue
		}
		var result string
		claim, err := client.Claim(ctx, "shop", held.Key, "bank-check")
		if err == nil {
			result, err = resolve(ctx, client, claim)
		}
		if err == nil {
			fmt.Printf("%s: %s\n", held.Key, result)
		} else if !errors.Is(err, holdfast.ErrNotClaimable) {
			log.Printf("%s: %v", held.Key, err)
		}
	}
}

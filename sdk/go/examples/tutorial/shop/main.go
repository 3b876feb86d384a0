// The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key.
package main

import (
	"encoding/json"
	"fmt"
	"log"
	"net"
	"net/http"
	"time"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/examples/tutorial/bank"
)

// A real service takes the user from its authentication, which runs before the middleware.
func userOf(r *http.Request) string { return r.Header.Get("X-User-Id") }

func charge(w http.ResponseWriter, r *http.Request) {
	var order struct{ Cents int }
	if err := json.NewDecoder(r.Body).Decode(&order); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	execution := holdfast.FromContext(r.Context())
	charge := bank.Request{Reference: execution.Key, Token: execution.Fencing.String(), Cents: order.Cents}
	answer, err := bank.Post("/charges", charge)
	if err != nil {
		// The bank may have charged, so a retry gets this 500 too, and does not run.
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusCreated)
	fmt.Fprintf(w, `{"charge":%q}`, answer.Charge)
}

func main() {
	client, err := holdfast.NewClient(holdfast.Config{Nodes: []string{"127.0.0.1:7400"}, Tenant: "shop"})
	if err != nil {
		log.Fatal(err)
	}
	idempotent, err := holdfast.NewMiddleware(client, holdfast.Options{Scope: userOf})
	if err != nil {
		log.Fatal(err)
	}
	mux := http.NewServeMux()
	mux.Handle("POST /charges", idempotent.Handler(http.HandlerFunc(charge)))

	listener, err := net.Listen("tcp", "127.0.0.1:8080")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the shop listens on 127.0.0.1:8080")
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	log.Fatal(server.Serve(listener))
}

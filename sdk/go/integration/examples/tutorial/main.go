// The shop of docs/guides/tutorial.md: charges a card at the bank, once for each user and key.
package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"time"

	standardwebhooks "github.com/standard-webhooks/standard-webhooks/libraries/go"

	"holdfast.invalid/holdfast"
)

type object = map[string]any

var (
	bank    = http.Client{Timeout: time.Minute}
	webhook = must(standardwebhooks.NewWebhook(os.Getenv("CHECK_SECRET")))
)

func main() {
	client := must(holdfast.NewClient(holdfast.Config{Nodes: []string{"127.0.0.1:7400"}, Tenant: "shop"}))
	idempotent := must(holdfast.NewMiddleware(client, holdfast.Options{Scope: userOf}))
	mux := http.NewServeMux()
	mux.Handle("POST /charges", idempotent.Handler(http.HandlerFunc(charge)))
	mux.Handle("POST /check", http.MaxBytesHandler(http.HandlerFunc(check), 1<<20))

	listener := must(net.Listen("tcp", "127.0.0.1:8080"))
	fmt.Println("the shop listens on 127.0.0.1:8080")
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	log.Fatal(server.Serve(listener))
}

// A real service takes the user from its authentication, which runs before the middleware.
func userOf(r *http.Request) string { return r.Header.Get("X-User-Id") }

func charge(w http.ResponseWriter, r *http.Request) {
	var order struct{ Cents int }
	if err := json.NewDecoder(r.Body).Decode(&order); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}
	execution := holdfast.FromContext(r.Context())
	payment := object{"reference": execution.Key, "token": execution.Fencing.String(), "cents": order.Cents}
	charged, err := callBank("/charges", payment)
	if err != nil {
		// The bank may have charged, so the key is held until the check answers.
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	respond(w, http.StatusCreated, charged)
}

// check tells the store whether a held key has charged.
func check(w http.ResponseWriter, r *http.Request) {
	var question object
	body, err := io.ReadAll(r.Body)
	if err != nil || webhook.Verify(body, r.Header) != nil || json.Unmarshal(body, &question) != nil {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	found, err := callBank("/inquiries", object{"reference": question["key"], "token": question["fencing_token"]})
	switch {
	case err == nil && found["state"] == "charged":
		response := object{"status": 201, "body": object{"charge": found["charge"]}}
		respond(w, http.StatusOK, object{"verdict": "executed", "response": response})
	case err == nil && found["state"] == "cancelled":
		respond(w, http.StatusOK, object{"verdict": "not_executed"})
	default:
		w.WriteHeader(http.StatusServiceUnavailable)
	}
}

// callBank posts JSON once, and returns the JSON of a success. After an error nobody knows what the bank has done.
func callBank(path string, request object) (answer object, err error) {
	body, err := json.Marshal(request)
	if err != nil {
		return nil, err
	}
	response, err := bank.Post("http://127.0.0.1:8082"+path, "application/json", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		return nil, fmt.Errorf("the bank answers %d", response.StatusCode)
	}
	err = json.NewDecoder(response.Body).Decode(&answer)
	return answer, err
}

func respond(w http.ResponseWriter, status int, answer object) {
	body, err := json.Marshal(answer)
	if err != nil {
		panic(err)
	}
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	w.Write(body)
}

// must ends the program after an error of its start.
func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

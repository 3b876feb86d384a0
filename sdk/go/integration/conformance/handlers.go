package main

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/receipts"
)

type object = map[string]any

type script struct {
	Checkpoint   *struct{ Name, Data string }
	Throw, Break bool
	Fate         string
	NotNow       string `json:"not_now"`
	Status       int
	Headers      [][2]string
	Body         []byte `json:"body_base64"`
	Chunks       []struct {
		Wait   string
		Base64 []byte
	}
}

var (
	dispositions = map[string]holdfast.Disposition{
		"stored": holdfast.Store, "released": holdfast.Release, "lapses": holdfast.Lapse,
		"release": holdfast.Release, "lapse": holdfast.Lapse,
	}
	padding      = randomHex(1_000_000)
	driverClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 2 * time.Minute}
)

func bare(w http.ResponseWriter, r *http.Request) {
	must(io.Copy(io.Discard, r.Body))
	must(bareResult(r)).ServeHTTP(w, r)
}

func bareJob(client *holdfast.Client, tenant string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		op := holdfast.Operation{Tenant: tenant, Key: r.Header.Get("Idempotency-Key"), Request: string(must(io.ReadAll(r.Body)))}
		result := must(client.Do(r.Context(), op, func(context.Context, *holdfast.Execution) (holdfast.Response, error) {
			return bareResult(r)
		}))
		w.Header().Set("Idempotency-Status", string(result.Verdict))
		result.ServeHTTP(w, r)
	}
}

func transaction(db *sql.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		must(io.Copy(io.Discard, r.Body))
		must(receipts.Transact(r.Context(), db, nil, func(tx *sql.Tx) (holdfast.Response, error) {
			must(tx.Exec("INSERT INTO orders (item) VALUES ($1)", "book"))
			return bareResult(r)
		})).ServeHTTP(w, r)
	}
}

func bareResult(r *http.Request) (holdfast.Response, error) {
	length := must(strconv.Atoi(cmp.Or(r.Header.Get("Conformance-Padding"), "0")))
	status := must(strconv.Atoi(cmp.Or(r.Header.Get("Conformance-Status"), "201")))
	return holdfast.JSON(status, object{"padding": padding[:length]})
}

func randomHex(length int) string {
	random := make([]byte, length/2)
	rand.Read(random)
	return hex.EncodeToString(random)
}

// scripted calls the driver with the context of its request, so a cancellation that reaches it fails the scenario.
func scripted(client *holdfast.Client, driver string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx := r.Context()
		execution := holdfast.FromContext(ctx)
		body, err := io.ReadAll(r.Body)
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		s := report(driver, r, body, execution)
		if s.Checkpoint != nil {
			check(execution.Checkpoint(ctx, s.Checkpoint.Name, []byte(s.Checkpoint.Data)))
		}
		if s.Fate != "" {
			execution.SetDisposition(dispositions[s.Fate])
		}
		switch {
		case s.NotNow == "own":
			panic(holdfast.ErrNotNow)
		case s.NotNow == "inner":
			_, err := client.Do(ctx, holdfast.Operation{Tenant: execution.Tenant, Key: execution.ChildKey("inner"), Request: 0}, notNow)
			panic(err)
		case s.Throw:
			panic("the script says so")
		}
		for _, line := range s.Headers {
			w.Header().Add(line[0], latin1(line[1]))
		}
		if s.Chunks == nil {
			w.Header().Set("Content-Length", fmt.Sprint(len(s.Body)))
		}
		w.WriteHeader(s.Status)
		w.Write(s.Body)
		for _, chunk := range s.Chunks {
			if chunk.Wait != "" {
				call(ctx, http.MethodGet, driver+chunk.Wait, nil)
			}
			w.Write(chunk.Base64)
			w.(http.Flusher).Flush()
		}
		if s.Break {
			panic(http.ErrAbortHandler)
		}
	}
}

// job runs the script of the driver with Do.
func job(client *holdfast.Client, c config) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		body := must(io.ReadAll(r.Body))
		op := holdfast.Operation{
			Tenant: cmp.Or(r.Header.Get("Conformance-Tenant"), c.Tenant), Key: r.Header.Get("Idempotency-Key"),
			Endpoint: "POST " + r.URL.Path, Request: string(body), Repeatable: r.Header.Get("Conformance-Repeatable") == "true",
		}
		result, err := client.Do(r.Context(), op, func(ctx context.Context, e *holdfast.Execution) (holdfast.Response, error) {
			s := report(c.Driver, r, body, e)
			e.SetDisposition(dispositions[s.Fate])
			switch {
			case s.NotNow == "own":
				return notNow(ctx, e)
			case s.NotNow == "inner":
				inner := op
				inner.Key += "-inner"
				result, err := client.Do(ctx, inner, notNow)
				return result.Response, err
			case s.Throw:
				return holdfast.Response{}, errors.New("the script says so")
			default:
				return holdfast.JSON(http.StatusOK, true)
			}
		})
		done := err == nil && (result.Verdict == holdfast.Executed || result.Verdict == holdfast.Replayed)
		must(holdfast.JSON(http.StatusOK, object{"done": done})).ServeHTTP(w, r)
	}
}

func notNow(context.Context, *holdfast.Execution) (holdfast.Response, error) {
	return holdfast.Response{}, holdfast.ErrNotNow
}

// report sends an execution to the driver, which answers with what to do.
func report(driver string, r *http.Request, body []byte, execution *holdfast.Execution) (s script) {
	effect := must(json.Marshal(object{
		"case": r.Header.Get("Conformance-Case"), "pid": os.Getpid(), "method": r.Method, "target": r.RequestURI,
		"body_sha256": fmt.Sprintf("%x", sha256.Sum256(body)), "execution": describe(execution),
	}))
	check(json.Unmarshal(call(r.Context(), http.MethodPost, driver+"/effect", effect), &s))
	return s
}

func describe(e *holdfast.Execution) object {
	if e == nil {
		return nil
	}
	var checkpoint object
	if last := e.LastCheckpoint; last != nil {
		checkpoint = object{"name": last.Name, "data": string(last.Data)}
	}
	propagated := object{}
	for name, values := range e.Propagate("next") {
		propagated[strings.ToLower(name)] = values[0]
	}
	return object{
		"tenant": e.Tenant, "key": e.Key, "attempt": e.Number, "possible_duplicate": e.PossibleDuplicate,
		"fencing_token": e.Fencing.String(), "checkpoint": checkpoint, "propagated": propagated,
	}
}

func call(ctx context.Context, method, url string, body []byte) []byte {
	response := must(driverClient.Do(must(http.NewRequestWithContext(ctx, method, url, bytes.NewReader(body)))))
	defer response.Body.Close()
	return must(io.ReadAll(response.Body))
}

func latin1(text string) string {
	var encoded []byte
	for _, r := range text {
		encoded = append(encoded, byte(r))
	}
	return string(encoded)
}

package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"holdfast.invalid/holdfast"
)

type object = map[string]any

type script struct {
	Checkpoint   *struct{ Name, Data string }
	Throw, Break bool
	Fate         string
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
	driverClient = &http.Client{Transport: &http.Transport{DisableKeepAlives: true}, Timeout: 2 * time.Minute}
)

func bare(w http.ResponseWriter, r *http.Request) {
	must(io.Copy(io.Discard, r.Body))
	must(holdfast.JSON(http.StatusCreated, object{"ok": true})).ServeHTTP(w, r)
}

// scripted calls the driver with the context of its request, so a cancellation that reaches it fails the scenario.
func scripted(driver string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		ctx := r.Context()
		execution := holdfast.FromContext(ctx)
		report := must(json.Marshal(object{
			"case": r.Header.Get("Conformance-Case"), "pid": os.Getpid(), "method": r.Method, "target": r.RequestURI,
			"body_sha256": fmt.Sprintf("%x", sha256.Sum256(must(io.ReadAll(r.Body)))), "execution": describe(execution),
		}))
		var s script
		check(json.Unmarshal(call(ctx, http.MethodPost, driver+"/effect", report), &s))
		if s.Checkpoint != nil {
			check(execution.Checkpoint(ctx, s.Checkpoint.Name, []byte(s.Checkpoint.Data)))
		}
		if s.Throw {
			panic("the script says so")
		}
		if s.Fate != "" {
			execution.SetDisposition(dispositions[s.Fate])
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

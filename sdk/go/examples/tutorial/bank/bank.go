// Package bank calls the bank of docs/guides/tutorial.md.
package bank

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"time"
)

// Request is a charge or an inquiry.
type Request struct {
	Reference string `json:"reference"`
	Token     string `json:"token"`
	Cents     int    `json:"cents,omitempty"`
}

// Answer is the answer to either.
type Answer struct {
	State  string `json:"state,omitempty"`
	Charge string `json:"charge"`
}

var client = http.Client{Timeout: time.Minute}

// Post sends a request once. After an error nobody knows what the bank has done.
func Post(path string, request Request) (answer Answer, err error) {
	body, err := json.Marshal(request)
	if err != nil {
		return answer, err
	}
	response, err := client.Post("http://127.0.0.1:8082"+path, "application/json", bytes.NewReader(body))
	if err != nil {
		return answer, err
	}
	defer response.Body.Close()
	if response.StatusCode >= 300 {
		return answer, fmt.Errorf("the bank answers %d", response.StatusCode)
	}
	err = json.NewDecoder(response.Body).Decode(&answer)
	return answer, err
}

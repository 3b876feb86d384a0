// Package holdfast executes a request once for its idempotency key, and gives every retry the first response.
//
// A [Client] calls the store. A [Middleware] protects net/http and gRPC servers, [Client.Do] protects jobs and
// messages, and a [Transport] adds keys and retries to outgoing calls. docs/guides/go.md is the guide.
package holdfast

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/advice"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/internal/rpc"
	"holdfast.invalid/holdfast/internal/traffic"
	"holdfast.invalid/holdfast/keys"
)

// A test compares the version with that of the store.
const program = "holdfast-go/0.11.0"

// Config configures a [Client]. Only Nodes is required.
//
// It is printed and logged without its token. A struct that embeds it takes over Format and LogValue, and needs its own
// to show its other fields. encoding/json writes the token.
type Config struct {
	// Nodes has addresses of this region, as HOST:PORT. The client finds the region's other nodes.
	Nodes []string
	// OtherRegions has addresses that are called when the nodes of this region fail.
	OtherRegions []string
	// Tenant is the tenant of calls that name none. Default: "default".
	Tenant string
	// TLS encrypts all connections. Addresses with https:// do that too, with the CAs of the system.
	TLS *tls.Config
	// CAFile is a PEM file with the CAs of the nodes, and turns TLS on. Unlike TLS.RootCAs it may be replaced: each new
	// connection reads it.
	CAFile string
	// Token is an access token. TokenFile is a file with one, which is read every 10 s and after a refusal.
	Token, TokenFile string
	// Attempts limits the sends of one call. Default: 4.
	Attempts int
	// SendTimeout limits one send, and Timeout a call with all its sends. Defaults: 3 s and 15 s.
	SendTimeout, Timeout time.Duration
	// ReportPeriod is how often middleware reports its traffic: 100 ms to the default of 1 min. Negative: never.
	ReportPeriod time.Duration
	// Logger gets failures that no caller sees, and warnings about a use that weakens the protection.
	// Default: [slog.Default].
	Logger *slog.Logger
}

// Format prints the configuration without its token.
func (c Config) Format(f fmt.State, verb rune) {
	fmt.Fprintf(f, fmt.FormatString(f, verb), c.redacted())
}

// LogValue logs the configuration without its token.
func (c Config) LogValue() slog.Value { return slog.AnyValue(c.redacted()) }

// redactedConfig lacks the methods of Config, which would call themselves.
type redactedConfig Config

func (c Config) redacted() redactedConfig {
	if c.Token != "" {
		c.Token = "(hidden)"
	}
	return redactedConfig(c)
}

// Client calls a cluster. It is safe for concurrent use, and a process needs only one.
type Client struct {
	cluster   *rpc.Cluster
	tenant    string
	log       *slog.Logger
	advice    advice.Log
	reporter  *traffic.Reporter // Nil if traffic is not reported.
	contracts contracts
	tasks     tasks
}

// NewClient returns a client, also while no node is reachable. [Client.Ping] tests the connection.
func NewClient(config Config) (*Client, error) {
	err := errors.Join(
		within("Attempts", config.Attempts, 1, 100),
		within("SendTimeout", config.SendTimeout, time.Millisecond, time.Hour),
		within("Timeout", config.Timeout, time.Millisecond, time.Hour),
		within("ReportPeriod", max(config.ReportPeriod, 0), 100*time.Millisecond, time.Minute))
	if err != nil {
		return nil, err
	}
	cluster, err := rpc.New(rpc.Config{
		Nodes: config.Nodes, OtherRegions: config.OtherRegions,
		TLS: config.TLS.Clone(), CAFile: config.CAFile, Token: config.Token, TokenFile: config.TokenFile,
		Attempts:    cmp.Or(config.Attempts, retry.Attempts),
		SendTimeout: cmp.Or(config.SendTimeout, 3*time.Second),
		Timeout:     cmp.Or(config.Timeout, 15*time.Second),
	})
	if err != nil {
		return nil, fmt.Errorf("holdfast: %w", err)
	}
	c := &Client{cluster: cluster, tenant: cmp.Or(config.Tenant, "default"), log: cmp.Or(config.Logger, slog.Default())}
	c.contracts.client = c
	c.advice.Logger = c.log
	if config.ReportPeriod >= 0 {
		c.reporter = &traffic.Reporter{
			Program: program, Period: cmp.Or(config.ReportPeriod, time.Minute), Logger: c.log,
			Send: func(ctx context.Context, report *pb.ReportTrafficRequest) *rpc.Failure {
				return cluster.Invoke(ctx, "Traffic/ReportTraffic", report, &pb.ReportTrafficResponse{})
			},
		}
	}
	return c, nil
}

// Tenant returns the tenant of calls whose own is empty.
func (c *Client) Tenant() string { return c.tenant }

// Ping returns an [*Error] unless a node responds and accepts the credentials.
func (c *Client) Ping(ctx context.Context) error { return errorOf(ctx, c.cluster.Refresh(ctx)) }

// MintKey returns a new tagged key of a home, in the latest epoch that the client has seen.
func (c *Client) MintKey(tenant, home string) (string, error) {
	var random [10]byte
	rand.Read(random[:])
	key, err := keys.Mint(home, time.Now(), random)
	if err != nil {
		return "", err
	}
	key.MintEpoch = c.cluster.Epoch(home, cmp.Or(tenant, c.tenant), key.String())
	return key.String(), nil
}

func (c *Client) call(ctx context.Context, tenant, key string, call *pb.SessionCall) (rpc.Answer, error) {
	answer, failure := c.cluster.Call(ctx, tenant, key, call)
	return answer, errorOf(ctx, failure)
}

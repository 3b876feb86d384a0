// Package rpc sends calls to the nodes of a cluster: sessions, the choice of a node, and resends. It leaves the meaning
// of answers to its caller. docs/reference/clients.md has the rules.
package rpc

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/keys"
)

// The longest and the shortest time between two readings of topology and token file.
const refreshPeriod, refreshPause = 10 * time.Second, 500 * time.Millisecond

const probeTimeout = 3 * time.Second

// Config has the fields of holdfast.Config, with their defaults applied.
type Config struct {
	Nodes, OtherRegions  []string
	TLS                  *tls.Config
	CAFile               string
	Token, TokenFile     string
	Attempts             int
	SendTimeout, Timeout time.Duration
}

// Cluster is safe for concurrent use.
type Cluster struct {
	Budget retry.Budget
	// For Reserves that were refused as overloaded. They would leave nothing of Budget to completions and failovers.
	overloadBudget retry.Budget

	config Config
	ctx    context.Context
	close  context.CancelCauseFunc
	stale  chan struct{}
	roots  atomic.Pointer[x509.CertPool] // Those of CAFile when it was last valid.

	openCalls atomic.Int64 // The Reserves in flight whose requests fail open.

	withdrawals withdrawals
	recent      recentCompletions
	local       localEndpoints

	mu    sync.Mutex // Also guards the fields of nodes.
	view  view
	token string
}

// New checks the configuration, and connects in the background.
func New(config Config) (*Cluster, error) {
	if len(config.Nodes) == 0 {
		return nil, errors.New("no node is configured: set Nodes to addresses such as 127.0.0.1:7400")
	}
	all := slices.Concat(config.Nodes, config.OtherRegions)
	namesTLS := slices.ContainsFunc(all, func(a string) bool { return strings.HasPrefix(a, "https://") })
	if config.TLS == nil && (namesTLS || config.CAFile != "") {
		config.TLS = &tls.Config{}
	}
	token, err := config.readToken()
	if err != nil {
		return nil, err
	}
	c := &Cluster{config: config, token: token, stale: make(chan struct{}, 1)}
	if err := c.reloadCAs(); err != nil {
		return nil, err
	}
	c.view.epochs = map[homePartition]uint64{}
	for i, written := range all {
		address, err := hostPort(written, config.TLS != nil)
		if err != nil {
			return nil, err
		}
		c.view.nodes = append(c.view.nodes, &node{address: address, configured: true, far: i >= len(config.Nodes)})
	}
	c.ctx, c.close = context.WithCancelCause(context.Background())
	go c.refreshPeriodically()
	go c.everySecond(c.withdrawalRound)
	if len(config.OtherRegions) > 0 {
		go c.everySecond(c.completionRound)
	}
	return c, nil
}

// Context returns a context that ends when the cluster is closed.
func (c *Cluster) Context() context.Context { return c.ctx }

// Close ends all calls and connections.
func (c *Cluster) Close() { c.close(errClosed) }

// Epoch returns the latest epoch that was seen of a home in the partition of a key; 0 if it is unknown.
func (c *Cluster) Epoch(home, tenant, key string) uint64 {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.view.partitions) == 0 {
		return 0
	}
	return c.view.epochs[homePartition{home, uint32(keys.Slot(tenant, key) % uint64(len(c.view.partitions)))}]
}

// IsInOutage reports whether every node has failed, and none has responded since.
func (c *Cluster) IsInOutage() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return !slices.ContainsFunc(c.view.nodes, func(n *node) bool { return n.standing == trusted })
}

// Timeout returns the limit of a call with all its resends.
func (c *Cluster) Timeout() time.Duration { return c.config.Timeout }

// sendLimit returns the time limit of a send.
func (c *Cluster) sendLimit() time.Duration { return min(c.config.SendTimeout, c.config.Timeout) }

// Refresh reads the topology.
func (c *Cluster) Refresh(ctx context.Context) *Failure {
	return c.resend(ctx, route{}, func(ctx context.Context, to target) *Failure {
		topology, failure := readTopology(ctx, to)
		if failure == nil {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.view.applyTopology(topology, to.node.far, c.config.TLS != nil)
			c.startProbes()
		}
		return failure
	})
}

func readTopology(ctx context.Context, to target) (*pb.TopologyResponse, *Failure) {
	topology := &pb.TopologyResponse{}
	if failure := to.invoke(ctx, "Reservations/Topology", &pb.TopologyRequest{}, topology); failure != nil {
		return nil, failure
	}
	return topology, nil
}

func (c *Cluster) refreshPeriodically() {
	for c.ctx.Err() == nil {
		// What fails here is reported by the next call that it affects.
		c.reloadToken()
		pause := refreshPause
		if c.Refresh(c.ctx) != nil {
			pause *= 4 // Leaves the retry budget to the calls.
		}
		retry.Sleep(c.ctx, pause)
		select {
		case <-c.stale:
		case <-time.After(refreshPeriod - pause):
		case <-c.ctx.Done():
		}
	}
}

func (c *Cluster) everySecond(round func()) {
	for retry.Sleep(c.ctx, time.Second) {
		round()
	}
}

// startProbes needs c.mu.
func (c *Cluster) startProbes() {
	for _, n := range c.view.beginProbes(time.Now()) {
		go c.probe(c.targetAt(n))
	}
}

func (c *Cluster) probe(to target) {
	failure := c.sendOnce(c.ctx, to, probeTimeout, func(ctx context.Context, to target) *Failure {
		_, failure := readTopology(ctx, to)
		return failure
	})
	// A proxy at a configured address may refuse this method, and pass calls.
	if failure == nil || to.node.configured && !failure.Retryable {
		c.mu.Lock()
		defer c.mu.Unlock()
		to.node.standing = trusted
	}
}

func (c *Cluster) markStale() {
	select {
	case c.stale <- struct{}{}:
	default:
	}
}

// reloadToken keeps the previous token if the file is invalid, as it is while it is written.
func (c *Cluster) reloadToken() (string, error) {
	token, err := c.config.readToken()
	if err == nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		c.token = token
	}
	return token, err
}

func hostPort(written string, secure bool) (string, error) {
	scheme := "http://"
	if secure {
		scheme = "https://"
	}
	address := strings.TrimSuffix(strings.TrimPrefix(written, scheme), "/")
	host, port, err := net.SplitHostPort(address)
	if _, portErr := strconv.ParseUint(port, 10, 16); err != nil || portErr != nil || host == "" {
		return "", fmt.Errorf("%q is not a node address: write HOST:PORT or %sHOST:PORT", written, scheme)
	}
	return address, nil
}

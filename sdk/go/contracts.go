package holdfast

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/lru"
)

const (
	maxContracts = 4096
	// A contract is renewed after the first time, and an unknown one is requested again after the second.
	contractPeriod, unknownContractPeriod = 5 * time.Second, time.Second
	// After a longer pause requests wait for the renewal, so that they do not run under outdated rules.
	maxContractIdle   = 25 * time.Second
	shortContractWait = 3 * time.Second
)

// contracts fetches the policy of an endpoint at its first use, renews it in the background, and keeps it while the
// store is away.
type contracts struct {
	client  *Client
	mu      sync.Mutex
	entries lru.Map[[2]string, contractEntry]
	// Paths may contain ids, and must not evict the contracts of names.
	paths lru.Map[[2]string, contractEntry]
}

type contractEntry struct {
	known     *pb.Contract
	renewAt   time.Time
	fetching  chan struct{} // Nil between fetches.
	waitUntil time.Time
}

func (c *contracts) ofName(tenant, name string, own Stage) *pb.Contract {
	return c.get(&c.entries, tenant, name, own)
}

// holdingPolicy returns the policy of a request's path if it has chosen to hold keys and is not that of named, or else "".
func (c *contracts) holdingPolicy(tenant, pathName string, named *pb.Contract, own Stage) string {
	if !slices.ContainsFunc(named.PathPrefixes, func(prefix string) bool { return strings.HasPrefix(pathName, prefix) }) {
		return ""
	}
	found := c.get(&c.paths, tenant, pathName, own)
	if found.OnLapse != "hold" || found.HoldByDefault || found.Stage == "off" || found.Stage == "observe" {
		return ""
	}
	return found.Policy
}

func (c *contracts) get(cache *lru.Map[[2]string, contractEntry], tenant, endpoint string, own Stage) *pb.Contract {
	// The store refuses such names, and the cache must not keep them.
	if len(tenant) > maxNameBytes || len(endpoint) > maxNameBytes {
		return unknownContract
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	entry := cache.At([2]string{tenant, endpoint}, maxContracts)
	if overdue := time.Since(entry.renewAt); overdue >= 0 && entry.fetching == nil {
		entry.fetching = make(chan struct{})
		if overdue >= maxContractIdle {
			entry.waitUntil = time.Now().Add(c.waitLimit(entry, own))
		}
		go c.fetch(&pb.GetContractRequest{Tenant: tenant, Endpoint: endpoint}, entry)
	}
	if fetching, wait := entry.fetching, time.Until(entry.waitUntil); fetching != nil && wait > 0 {
		c.mu.Unlock()
		select {
		case <-fetching:
		case <-time.After(wait):
		}
		c.mu.Lock()
	}
	return cmp.Or(entry.known, unknownContract)
}

func (c *contracts) waitLimit(entry *contractEntry, own Stage) time.Duration {
	// Without its contract, a request that lacks a required key would run. So it waits for the resends too, unless
	// every node has failed already, or the middleware's own stage requires no key.
	if entry.known != nil || own == StageObserve || own == StageOptional || c.client.cluster.IsInOutage() {
		return shortContractWait
	}
	return c.client.cluster.Timeout()
}

func (c *contracts) fetch(request *pb.GetContractRequest, entry *contractEntry) {
	ctx, contract := context.Background(), &pb.Contract{}
	err := errorOf(ctx, c.client.cluster.Invoke(ctx, "Queries/GetContract", request, contract))
	if err == nil && !slices.Contains(stages, Stage(contract.Stage)) {
		err = unknownAnswer()
	}
	if err != nil && c.client.cluster.Context().Err() == nil {
		c.client.log.Info("the contract of an endpoint was not renewed", "endpoint", request.Endpoint, "error", err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if err == nil {
		entry.known = contract
	}
	if entry.renewAt = time.Now().Add(contractPeriod); entry.known == nil {
		entry.renewAt = time.Now().Add(unknownContractPeriod)
	}
	close(entry.fetching)
	entry.fetching, entry.waitUntil = nil, time.Time{}
}

// Package traffic counts requests and reports them to the store. docs/reference/traffic.md has the rules.
package traffic

import (
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/lru"
)

const (
	// Callers choose tenants, paths and versions, so their numbers and lengths have no limits of their own.
	maxEndpoints     = 2000
	maxClients       = 16
	maxTenantBytes   = 64
	maxEndpointBytes = 256
	other            = "(other)"
	// A request without a key is compared with so many earlier ones, of so long a time.
	maxDigests   = 4096
	repeatWindow = time.Minute

	day = 24 * time.Hour
)

// The exclusive upper bounds of the buckets of replays. The last bucket has none.
var replayAges = []time.Duration{time.Minute, 10 * time.Minute, time.Hour, 6 * time.Hour, day, 3 * day, 7 * day, 30 * day}

// Source is what a request is counted under.
type Source struct{ Tenant, Endpoint, Client string }

// Counts are the counts since the last report. The zero value is empty.
type Counts struct {
	mu        sync.Mutex
	endpoints map[[2]string]*pb.EndpointTraffic
	seenAt    lru.Map[[32]byte, time.Time]
}

// AddRequest counts the arrival of a request.
func (c *Counts) AddRequest(source Source, hasKey, hasChildKey bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	endpoint, client := c.entries(source)
	endpoint.WithKey += oneIf(hasKey)
	endpoint.WithoutKey += oneIf(!hasKey)
	endpoint.ChildKeys += oneIf(hasChildKey)
	client.Requests++
	client.WithoutKey += oneIf(!hasKey)
}

// AddVerdict counts the result of a request. completed is the time of a replayed response, or zero.
func (c *Counts) AddVerdict(source Source, verdict string, unprotected bool, completed time.Time) {
	c.mu.Lock()
	defer c.mu.Unlock()
	endpoint, client := c.entries(source)
	endpoint.Verdicts[verdict]++
	endpoint.Unprotected += oneIf(unprotected)
	client.Retries += oneIf(verdict == "replayed" || verdict == "in-progress" || verdict == "outcome-unknown")
	client.Conflicts += oneIf(verdict == "key-reused")
	if !completed.IsZero() {
		bucket, _ := slices.BinarySearch(replayAges, time.Since(completed)+1)
		endpoint.ReplayAges[bucket]++
	}
}

// Compare compares a request without a key with the latest ones.
func (c *Counts) Compare(source Source, digest [32]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	seenAt := c.seenAt.At(digest, maxDigests)
	repeated := oneIf(time.Since(*seenAt) < repeatWindow)
	*seenAt = time.Now()
	endpoint, client := c.entries(source)
	endpoint.ComparedWithoutKey++
	endpoint.RepeatedWithoutKey += repeated
	client.Retries += repeated
}

func (c *Counts) take() []*pb.EndpointTraffic {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer clear(c.endpoints)
	return slices.Collect(maps.Values(c.endpoints))
}

func (c *Counts) entries(source Source) (*pb.EndpointTraffic, *pb.ClientTraffic) {
	if c.endpoints == nil {
		c.endpoints = map[[2]string]*pb.EndpointTraffic{}
	}
	name := [2]string{cut(source.Tenant, maxTenantBytes), cut(source.Endpoint, maxEndpointBytes)}
	if c.endpoints[name] == nil && len(c.endpoints) >= maxEndpoints {
		name = [2]string{"", other}
	}
	if c.endpoints[name] == nil {
		c.endpoints[name] = &pb.EndpointTraffic{
			Tenant: name[0], Endpoint: name[1],
			Verdicts: map[string]uint64{}, ReplayAges: make([]uint64, len(replayAges)+1),
		}
	}
	endpoint := c.endpoints[name]
	matches := func(client *pb.ClientTraffic) bool { return client.ClientVersion == source.Client }
	if len(endpoint.Clients) >= maxClients && !slices.ContainsFunc(endpoint.Clients, matches) {
		source.Client = other
	}
	at := slices.IndexFunc(endpoint.Clients, matches)
	if at < 0 {
		at = len(endpoint.Clients)
		endpoint.Clients = append(endpoint.Clients, &pb.ClientTraffic{ClientVersion: strings.Clone(source.Client)})
	}
	return endpoint, endpoint.Clients[at]
}

// cut copies, so that a short name does not keep a long header in memory.
func cut(name string, maxBytes int) string {
	return strings.Clone(strings.ToValidUTF8(name[:min(len(name), maxBytes)], ""))
}

func oneIf(condition bool) uint64 {
	if condition {
		return 1
	}
	return 0
}

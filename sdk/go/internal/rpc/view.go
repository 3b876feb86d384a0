package rpc

import (
	"math/rand/v2"
	"slices"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
)

const (
	// They bound what responses can make the client store.
	maxNodes      = 64
	maxPartitions = 1 << 16
	maxEpochs     = 1 << 16
	// The time from the failure of a node to its first probe. It doubles if the node passes probes and fails calls.
	minSuspicion, maxSuspicion = time.Second, 30 * time.Second
	probePeriod                = 2 * time.Second
	// Behind a load balancer the discovered nodes may never respond.
	newProbePeriod = 30 * time.Second
	// After so many nodes of its region a call tries another one: the region may be down, and a call has few sends.
	maxLocalTries = 2
)

type standing int

const (
	trusted standing = iota
	suspect          // It has failed, and gets a call only if no other node is left.
	newNode          // It was discovered and has never responded, so it gets no call.
)

type node struct {
	address    string
	configured bool
	far        bool // It is in another region, which has its own logs and leaders.

	id        uint64
	session   *session
	standing  standing
	probeAt   time.Time
	suspicion time.Duration
	workedAt  time.Time
	refusedAt time.Time // When it last refused a call as overloaded.
	isFailing bool      // It has failed a call since workedAt.

	askedAt      time.Time // When its open question was asked; zero without one.
	answered     time.Time // When the last question that it answered was asked.
	nextQuestion time.Time

	heardAt               time.Time // When anything last came from a node at this address, on any connection.
	runningLook, lastLook *look
}

func (n *node) isSuspect() bool { return n.standing == suspect }

// recordWork records that a node has answered a call on a key, or refused one as overloaded. Topologies and contracts
// do not count: a node whose disk hangs still serves them from memory.
func (n *node) recordWork(now time.Time) { n.workedAt, n.isFailing = now, false }

// wasSilent reports whether a node did no work in the second half of a send. A slow one answers other calls
// meanwhile. The first half does not count, because the node may have stopped just after the send began.
func (n *node) wasSilent(sent, now time.Time) bool {
	return !n.workedAt.After(sent.Add(now.Sub(sent) / 2))
}

// retire closes the session once its calls have ended.
func (n *node) retire() {
	if n.session != nil {
		n.session.leave()
		n.session = nil
	}
}

// view is what the client knows of its cluster. All of it is a hint, except the positions: they prevent an answer that
// is older than an earlier one.
type view struct {
	watcher
	nodes      []*node
	partitions []partition
	epochs     map[homePartition]uint64
}

type partition struct{ leader, position uint64 }

type homePartition struct {
	home      string
	partition uint32
}

// partitionOf returns a partition without effect if the call has no key, or the partitions are unknown.
func (v *view) partitionOf(slot *uint64) *partition {
	if slot == nil || len(v.partitions) == 0 {
		return &partition{}
	}
	return &v.partitions[*slot%uint64(len(v.partitions))]
}

// callable returns the nodes that may get calls.
func (v *view) callable() []*node {
	return slices.DeleteFunc(slices.Clone(v.nodes), func(n *node) bool { return n.standing == newNode })
}

// lastHeard returns the node that was heard last, or nil if none was since then. Those of the client's region come first.
func (v *view) lastHeard(since time.Time) (last *node) {
	for _, n := range v.callable() {
		isBetter := last == nil || last.far && !n.far || last.far == n.far && n.heardAt.After(last.heardAt)
		if isBetter && !n.heardAt.Before(since) {
			last = n
		}
	}
	return last
}

// pick returns the node for the next send. Any node can take any call: a wrong choice costs one hop.
func (v *view) pick(r route, tried []*node) *node {
	if slices.Contains(v.nodes, r.busy) {
		return r.busy
	}
	localTries := 0
	for _, n := range tried {
		if !n.far {
			localTries++
		}
	}
	var best *node
	isRegionSilent := v.lacksMajority(v.isSilent)
	staysInRegion := isRegionSilent && r.isLocal && len(tried) == 0
	leader, bestRank, first := v.partitionOf(r.slot).leader, 0, rand.N(len(v.nodes))
	for i := range v.nodes {
		n, rank := v.nodes[(first+i)%len(v.nodes)], 0
		leads := leader != 0 && n.id == leader
		// The worst flaw comes first.
		for _, flaw := range [...]bool{
			n.standing == newNode || n.far && r.ownRegion,
			slices.Contains(tried, n),
			n.isSuspect(),
			// A silent leader keeps its calls until it is replaced: other nodes would forward them to it and fail them,
			// and those resends would use up the retry budget.
			!staysInRegion && (v.isSilent(n) && !leads || isRegionSilent && !n.far),
			n.far != (localTries >= maxLocalTries),
			!leads,
		} {
			if rank <<= 1; flaw {
				rank++
			}
		}
		if best == nil || rank < bestRank {
			best, bestRank = n, rank
		}
	}
	return best
}

// suspect records that a node is unreachable or does not respond.
func (v *view) suspect(n *node, now time.Time) {
	// Calls that fail together count once.
	if n.standing == trusted {
		n.suspicion = min(max(2*n.suspicion, minSuspicion), maxSuspicion)
		n.standing, n.probeAt = suspect, now.Add(n.suspicion)
	}
	for _, other := range v.nodes {
		if soon := now.Add(probePeriod); other.standing == newNode && other.probeAt.After(soon) {
			other.probeAt = soon
		}
	}
}

// beginProbes returns the nodes whose probe is due. The next one is scheduled at once, so a probe may fail.
func (v *view) beginProbes(now time.Time) (due []*node) {
	for _, n := range v.nodes {
		if n.standing == trusted || now.Before(n.probeAt) {
			continue
		}
		due, n.probeAt = append(due, n), now.Add(probePeriod)
		if n.standing == newNode {
			n.probeAt = now.Add(newProbePeriod)
		}
	}
	return due
}

// applyEpoch reports whether the view has the partition and the leader that an answer names.
func (v *view) applyEpoch(epoch *pb.Epoch, far bool) bool {
	name := homePartition{epoch.Home, epoch.Partition}
	if known, ok := v.epochs[name]; ok || len(v.epochs) < maxEpochs {
		v.epochs[name] = max(known, epoch.Epoch)
	}
	if epoch.Partition >= uint32(len(v.partitions)) {
		return false
	}
	if far {
		return true
	}
	p := &v.partitions[epoch.Partition]
	p.position, p.leader = max(p.position, epoch.Position), epoch.Leader
	return p.leader == 0 || slices.ContainsFunc(v.nodes, func(n *node) bool { return n.id == p.leader })
}

// applyTopology replaces nodes and leaders. Configured nodes stay. Of another region only the partitions count.
func (v *view) applyTopology(topology *pb.TopologyResponse, far, secure bool) {
	if count := int(min(topology.Partitions, maxPartitions)); count != len(v.partitions) {
		v.partitions = make([]partition, count)
	}
	if far {
		return
	}
	for i := range min(len(v.partitions), len(topology.Leaders)) {
		// A hung node never learns that it was replaced. Its topology would draw the calls back to it.
		if !slices.ContainsFunc(v.nodes, func(n *node) bool { return n.isFailing && n.id == topology.Leaders[i] }) {
			v.partitions[i].leader = topology.Leaders[i]
		}
	}
	ids := map[string]uint64{}
	for _, named := range topology.Nodes[:min(len(topology.Nodes), maxNodes)] {
		if address, err := hostPort(named.Address, secure); err == nil {
			ids[address] = named.NodeId
		}
	}
	v.nodes = slices.DeleteFunc(v.nodes, func(n *node) bool {
		n.id = ids[n.address]
		delete(ids, n.address)
		gone := n.id == 0 && !n.configured
		if gone {
			n.retire()
		}
		return gone
	})
	for address, id := range ids {
		v.nodes = append(v.nodes, &node{address: address, id: id, standing: newNode})
	}
}

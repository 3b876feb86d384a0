package rpc

import (
	"context"
	"fmt"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/internal/retry"
)

func TestALookTriesFurtherConnectionsUntilANodeCanServe(t *testing.T) {
	type way struct {
		found finding
		ms    time.Duration
	}
	hangs := way{foundSilent, 99_000}
	for name, each := range map[string]struct {
		ways        []way // A balancer takes them in turn.
		want        finding
		connections int32
		ms          int64
	}{
		"a healthy node":              {[]way{{foundHealthy, 5}}, foundHealthy, 1, 5},
		"a dead node":                 {[]way{{foundRefused, 0}}, foundRefused, 8, 175},
		"a proxy that restarts":       {[]way{{foundRefused, 0}, {foundSilent, 0}}, foundSilent, 8, 175},
		"a frozen node":               {[]way{hangs}, foundSilent, 12, 2400},
		"two silent ways":             {[]way{hangs, hangs, {foundHealthy, 5}}, foundHealthy, 3, 405},
		"one node is cut off":         {[]way{{foundUnhealthy, 5}, {foundHealthy, 5}}, foundHealthy, 2, 10},
		"a file is free now and then": {[]way{{foundUnknown, 0}, {foundSilent, 0}}, foundUnknown, 8, 175},
	} {
		synctest.Test(t, func(t *testing.T) {
			var opened atomic.Int32
			began := time.Now()
			found := greetInTurn(t.Context(), lookConnections, 2400*time.Millisecond, true, func(ctx context.Context) finding {
				taken := each.ways[int(opened.Add(1)-1)%len(each.ways)]
				retry.Sleep(ctx, taken.ms*time.Millisecond)
				return taken.found
			})
			check.Equal(t, []any{name, found, opened.Load(), time.Since(began).Milliseconds()}, []any{name, each.want, each.connections, each.ms})
		})
	}
}

func TestARenewalThatHangsNoticesAStoreThatHasReturned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		returns := time.Now().Add(2 * time.Second)
		found := greetInTurn(t.Context(), 1, 3*time.Second, true, func(ctx context.Context) finding {
			if time.Now().Before(returns) {
				<-ctx.Done()
				return foundSilent
			}
			return foundHealthy
		})
		check.Equal(t, found, foundHealthy)
	})
}

func TestASendThatBeginsDuringALookGetsARenewal(t *testing.T) {
	frozen := check.Must(net.Listen("tcp", "127.0.0.1:0"))
	defer frozen.Close()
	c := check.Must(New(Config{Nodes: []string{frozen.Addr().String()}, Attempts: 1, SendTimeout: 300 * time.Millisecond, Timeout: time.Second}))
	defer c.Close()
	lookEarly := func() *look {
		c.lookEarly(1, time.Now(), time.Now())
		c.mu.Lock()
		defer c.mu.Unlock()
		return c.view.nodes[0].runningLook
	}
	lookEarly()
	check.Receive(t, lookEarly().done)
	c.mu.Lock()
	defer c.mu.Unlock()
	check.Equal(t, c.view.nodes[0].runningLook != nil, true)
}

func TestSilenceStandsForAsLongAsItTookUnlessANodeIsHeard(t *testing.T) {
	at := time.UnixMilli
	silent := &look{found: foundSilent, began: at(1000), ended: at(4000)}
	check.Equal(t, silent.stands(at(999), at(6999), time.Minute), true)
	check.Equal(t, silent.stands(at(999), at(7000), time.Minute), false)
	check.Equal(t, silent.stands(at(2000), at(4000), time.Minute), false)
	check.Equal(t, silent.stands(at(999), at(5000), time.Second), false) // A pause has stretched the look.
}

func TestAShortageOfTheProcessIsToldFromAMissingNode(t *testing.T) {
	dial := func(ip net.IP, number syscall.Errno) error {
		return &net.OpError{Op: "dial", Addr: &net.TCPAddr{IP: ip}, Err: os.NewSyscallError("connect", number)}
	}
	v4 := net.IPv4(127, 0, 0, 1)
	for err, want := range map[error]bool{
		dial(v4, syscall.EMFILE):                       true,
		dial(v4, syscall.EADDRNOTAVAIL):                true,
		dial(net.IPv6loopback, syscall.EADDRNOTAVAIL):  false,
		dial(v4, syscall.ECONNREFUSED):                 false,
		&net.DNSError{Err: "no such host"}:             false,
		&net.DNSError{Err: fmt.Sprint(syscall.EMFILE)}: true,
	} {
		check.Equal(t, []any{err, causedByProcess(err)}, []any{err, want})
	}
}

package rpc

import (
	"context"
	"net"
	"time"
)

// The next address of a name is tried after this time at the latest, as in RFC 8305.
const nextAddressAfter = 250 * time.Millisecond

// dialName gives every address of a name its share of the time. A [net.Dialer] waits at least 2 s for each, so a silent
// one would make a store that works look gone, and an endpoint that fails open would run completed keys again.
func dialName(ctx context.Context, address string) (net.Conn, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil || host == "" {
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	}
	hosts, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil {
		return nil, err
	}
	return dialAny(ctx, hosts, func(ctx context.Context, host string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", net.JoinHostPort(host, port))
	})
}

// dialAny returns the first connection to one of hosts. Earlier tries go on while later ones begin.
func dialAny(ctx context.Context, hosts []string, dial func(context.Context, string) (net.Conn, error)) (_ net.Conn, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		conn net.Conn
		err  error
	}
	results, returned := make(chan result), make(chan struct{})
	defer close(returned)
	for started, failed := 0, 0; failed < len(hosts); {
		var next <-chan time.Time
		if started < len(hosts) {
			go func(host string) {
				conn, err := dial(ctx, host)
				select {
				case results <- result{conn, err}:
				case <-returned:
					if err == nil {
						conn.Close()
					}
				}
			}(hosts[started])
			started++
			next = time.After(min(nextAddressAfter, connectTimeout/time.Duration(2*len(hosts))))
		}
		select {
		case <-next:
		case r := <-results:
			if r.err == nil {
				return r.conn, nil
			}
			// A refusal says that the node is dead, which it need not be if another address is silent.
			if failed++; err == nil || causedByProcess(r.err) || ctx.Err() != nil {
				err = r.err
			}
		}
	}
	return nil, err
}

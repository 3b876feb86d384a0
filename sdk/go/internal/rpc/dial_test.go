package rpc

import (
	"context"
	"net"
	"slices"
	"syscall"
	"testing"
	"testing/synctest"

	"holdfast.invalid/holdfast/internal/check"
)

func TestEveryAddressOfANameGetsItsShareOfTheTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dial := func(hosts ...string) error {
			ctx, cancel := context.WithTimeout(t.Context(), connectTimeout)
			defer cancel()
			_, err := dialAny(ctx, hosts, func(ctx context.Context, host string) (net.Conn, error) {
				switch host {
				case "silent":
					<-ctx.Done()
					return nil, ctx.Err()
				case "dead":
					return nil, syscall.ECONNREFUSED
				}
				conn, _ := net.Pipe()
				return conn, nil
			})
			return err
		}
		check.OK(t, dial("silent", "node"))
		check.OK(t, dial("dead", "node", "node"))
		check.OK(t, dial(append(slices.Repeat([]string{"silent"}, 20), "node")...))
		check.Equal(t, isConnectionRefused(dial("dead", "dead")), true)
		check.Equal(t, isConnectionRefused(dial("dead", "silent")), false)
	})
}

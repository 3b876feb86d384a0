package traffic

import (
	"context"
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/internal/rpc"
)

func TestEachRequestCountsOnceThroughLostAnswersAndLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dice, accepted, requests := check.Dice(t), &pb.ReportTrafficRequest{}, uint64(0)
		r := &Reporter{Period: time.Minute, Logger: slog.New(slog.DiscardHandler)}
		r.Send = func(ctx context.Context, report *pb.ReportTrafficRequest) *rpc.Failure {
			check.Must(proto.Marshal(report))
			if report.Sequence > accepted.Sequence {
				accepted = report
				for at, endpoint := range report.Endpoints {
					if requests += endpoint.WithKey; at >= maxReportEndpoints || len(endpoint.Clients) > maxClients+1 {
						t.Error("the report exceeds a limit of the store")
					}
				}
			}
			if _, stopping := ctx.Deadline(); !stopping && dice.IntN(3) == 0 {
				return &rpc.Failure{Code: "connection-lost"}
			}
			return nil
		}
		r.Start()
		for range 10 {
			for i := range 2500 {
				r.AddRequest(Source{"\xff", fmt.Sprint(i), fmt.Sprint(i)}, true, false)
			}
			time.Sleep(time.Minute)
		}
		r.Stop()
		check.Equal(t, []any{requests, accepted.Last}, []any{uint64(25_000), true})
	})
}

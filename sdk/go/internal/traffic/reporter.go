package traffic

import (
	"context"
	"crypto/rand"
	"log/slog"
	"strings"
	"sync"
	"time"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/retry"
	"holdfast.invalid/holdfast/internal/rpc"
)

const (
	maxReportEndpoints = 200
	stopTimeout        = 2 * time.Second
	// A store that refuses every report is logged once in this time.
	logPause = time.Hour
)

// Reporter sends its counts once a period. No request waits for it.
type Reporter struct {
	Counts
	Program string
	Period  time.Duration
	Send    func(context.Context, *pb.ReportTrafficRequest) *rpc.Failure
	Logger  *slog.Logger

	start   sync.Once
	cancel  context.CancelFunc
	running sync.WaitGroup

	id       string
	sequence uint64
	pending  []*pb.ReportTrafficRequest // Not acknowledged yet, the oldest first.
	loggedAt time.Time
}

// Start begins to report, unless Start or Stop was called before.
func (r *Reporter) Start() {
	r.start.Do(func() {
		ctx, cancel := context.WithCancel(context.Background())
		r.id, r.cancel = rand.Text(), cancel
		r.running.Go(func() { r.run(ctx) })
	})
}

// Stop sends the last report.
func (r *Reporter) Stop() {
	r.start.Do(func() { r.cancel = func() {} })
	r.cancel()
	r.running.Wait()
}

func (r *Reporter) run(ctx context.Context) {
	for more := true; more; more = retry.Sleep(ctx, r.Period) {
		// While a report is pending the counts stay where they are, which bounds the memory.
		if r.flush(ctx) {
			r.collect(false)
			r.flush(ctx)
		}
	}
	ctx, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	r.collect(true)
	r.flush(ctx)
}

func (r *Reporter) collect(last bool) {
	for endpoints, more := r.take(), true; more; {
		count := min(len(endpoints), maxReportEndpoints)
		more = count < len(endpoints)
		r.sequence++
		r.pending = append(r.pending, &pb.ReportTrafficRequest{
			Reporter: r.id, Program: r.Program, Sequence: r.sequence, PeriodMs: rpc.Millis(r.Period),
			Last: last && !more, Endpoints: endpoints[:count],
		})
		endpoints = endpoints[count:]
	}
}

// flush reports whether nothing is pending any more. It drops a report that the store will never accept.
func (r *Reporter) flush(ctx context.Context) bool {
	for ; len(r.pending) > 0; r.pending = r.pending[1:] {
		failure := r.Send(ctx, r.pending[0])
		if failure == nil {
			continue
		}
		if ctx.Err() != context.Canceled && time.Since(r.loggedAt) >= logPause {
			r.loggedAt = time.Now()
			r.Logger.Info("traffic was not reported", "error", failure)
		}
		if code := failure.Code; code != "forbidden" && code != "body-too-large" && !strings.HasSuffix(code, "-invalid") {
			return false
		}
	}
	return true
}

package receipts

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"holdfast.invalid/holdfast"
	pb "holdfast.invalid/holdfast/holdfastv1"
)

// Worker finishes held keys from their receipts, and removes old receipts. To release a key its token needs the role
// operator. Several workers may run at once, in any language.
type Worker struct {
	Client *holdfast.Client
	DB     *sql.DB // The primary of the service's database.
	Name   string  // For the history of keys.
	Tenant string  // Default: that of the client.
	// Endpoints has the exact names of those that have all of their effects inside [Transact], and Since the time from
	// which that is true of every process. Elsewhere a missing receipt proves nothing.
	Endpoints []string
	Since     time.Time
}

// Status is what a worker did with a key.
type Status string

const (
	Completed Status = "completed" // Retries get the receipt.
	Released  Status = "released"  // Nothing was committed, and the next retry is executed.
	Skipped   Status = "skipped"   // Another worker has the key, or receipts cannot decide it.
	Failed    Status = "failed"    // The next pass tries again.
)

// Recovery is the result for one key.
type Recovery struct {
	Key    string
	Status Status
	Err    error
}

// Recover completes or releases the keys whose outcome is unknown. It makes one pass: call it every few seconds.
func (w *Worker) Recover(ctx context.Context) ([]Recovery, error) {
	if w.Name == "" || w.Since.IsZero() || len(w.Endpoints) == 0 {
		return nil, errors.New("receipts: the worker needs Name, Endpoints and Since")
	}
	if slices.Contains(w.Endpoints, "default") || slices.Contains(w.Endpoints, "") {
		return nil, errors.New(`receipts: all unnamed operations share the endpoint "default": name yours`)
	}
	var recoveries []Recovery
	for listed, err := range w.Client.Keys(ctx, w.Tenant, pb.KeyState_KEY_STATE_OUTCOME_UNKNOWN) {
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return recoveries, err
		}
		if !slices.Contains(w.Endpoints, listed.Endpoint) {
			continue
		}
		status, err := w.recoverKey(ctx, listed.Key)
		if errors.Is(err, holdfast.ErrNotFound) || errors.Is(err, holdfast.ErrNotClaimable) || errors.Is(err, holdfast.ErrStale) {
			status, err = Skipped, nil
		} else if err != nil {
			status = Failed
		}
		recoveries = append(recoveries, Recovery{listed.Key, status, err})
	}
	return recoveries, nil
}

// Prune removes old rows unless their key is unfinished, and returns their number. Pass the longest retention of the
// tenant's endpoints, about once a day.
func (w *Worker) Prune(ctx context.Context, olderThan time.Duration) (removed int64, err error) {
	if olderThan < 0 {
		return 0, fmt.Errorf("receipts: olderThan is %v: pass the retention of the keys", olderThan)
	}
	tenant := cmp.Or(w.Tenant, w.Client.Tenant())
	for after := ""; ; {
		var page string
		if err := w.DB.QueryRowContext(ctx, oldKeysSQL, tenant, after, olderThan.Seconds()).Scan(&page); err != nil || page == "" {
			return removed, err
		}
		var finished []string
		for key := range strings.FieldsSeq(page) {
			record, err := w.Client.Lookup(ctx, tenant, key)
			if errors.Is(err, holdfast.ErrNotFound) || record.GetState() == pb.KeyState_KEY_STATE_COMPLETED {
				finished = append(finished, key)
			} else if err != nil {
				return removed, err
			}
			after = key
		}
		result, err := w.DB.ExecContext(ctx, deleteOldSQL, tenant, strings.Join(finished, " "), olderThan.Seconds())
		if err != nil {
			return removed, err
		}
		count, err := result.RowsAffected()
		if removed += count; err != nil {
			return removed, err
		}
	}
}

func (w *Worker) recoverKey(ctx context.Context, key string) (Status, error) {
	record, err := w.Client.Lookup(ctx, w.Tenant, key)
	if err != nil {
		return Failed, err
	}
	// A checkpoint shows work outside the transaction.
	if record.Checkpoint != nil || len(record.History) == 0 || int64(record.History[0].AtUnixMs) < w.Since.UnixMilli() {
		return Skipped, nil
	}
	claim, err := w.Client.Claim(ctx, w.Tenant, key, w.Name)
	if err != nil {
		return Failed, err
	}
	status, err := w.settle(ctx, claim)
	if status == Completed {
		return status, err
	}
	// A release covers only the claim, so the outcome is unknown again. The verdict covers all attempts.
	if err = cmp.Or(err, claim.Release(context.WithoutCancel(ctx))); err != nil || status != Released {
		return status, err
	}
	return Released, w.Client.ResolveNotExecuted(ctx, claim.Attempt, w.Name, "fenced, and there is no receipt")
}

// settle fences earlier attempts, and completes the claim if there is a receipt.
func (w *Worker) settle(ctx context.Context, claim *holdfast.Grant) (Status, error) {
	r, err := rowOf(claim.Attempt)
	// The list and the record may be older than the claim.
	if err != nil || !slices.Contains(w.Endpoints, r.endpoint) || claim.LastCheckpoint != nil {
		return Skipped, err
	}
	receipt, found, err := r.fence(ctx, w.DB)
	if !found {
		return Released, err
	}
	_, err = claim.Complete(ctx, receipt)
	return Completed, err
}

package receipts

import (
	"context"
	"database/sql"
	"errors"
	"time"

	"holdfast.invalid/holdfast/internal/running"
)

// The statements after failed work outlive its context by at most this time each.
const sealTimeout = 10 * time.Second

// ErrSealed means that the work of this attempt or an earlier one has ended its transaction, and may have written without
// a receipt. No attempt calls the work again, and no worker releases the key.
var ErrSealed = errors.New("receipts: the work ended its transaction or set application_name, so it may have written " +
	"without a receipt: leave both to Transact, and resolve the key as docs/guides/receipts.md says")

// transactionState is how work without a receipt has left its transaction.
type transactionState int

const (
	// It is open, aborted or disconnected, and so does not commit.
	intact transactionState = iota
	// A method of the *sql.Tx has ended it, so no statement has followed. Commit has committed the seal too, and
	// Rollback has left nothing.
	closed
	// A statement has ended it, and later ones may have committed by themselves.
	escaped
)

// querier is a *sql.DB or a *sql.Tx.
type querier interface {
	QueryRowContext(ctx context.Context, query string, args ...any) *sql.Row
}

func (r row) stateOf(ctx context.Context, tx *sql.Tx) transactionState {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), sealTimeout)
	defer cancel()
	switch err := tx.QueryRowContext(ctx, hasEndedSQL, r.label).Scan(new(any)); {
	case err == nil:
		return escaped
	case errors.Is(err, sql.ErrTxDone):
		return closed
	default:
		return intact
	}
}

// sealIfEnded reports whether the work is known to have left its transaction in a way that can commit its writes.
func (r row) sealIfEnded(ctx context.Context, db *sql.DB, state transactionState) bool {
	if state == intact {
		return false
	}
	// The row itself stops later attempts, so this query may fail, as it does once ctx has ended.
	if state == closed {
		ctx, cancel := context.WithTimeout(ctx, sealTimeout)
		defer cancel()
		return r.checkSeal(ctx, db) == ErrSealed
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), sealTimeout)
	defer cancel()
	if _, err := db.ExecContext(ctx, sealSQL, r.values[:]...); err != nil {
		handler := running.Of(ctx)
		handler.Advice.Logger.Error("the row of work that ended its transaction may not be sealed", "error", err)
	}
	return true
}

// checkSeal returns [ErrSealed] if the row is sealed and has no receipt.
func (r row) checkSeal(ctx context.Context, db querier) error {
	switch err := db.QueryRowContext(ctx, isSealedSQL, r.values[:3]...).Scan(new(any)); {
	case err == nil:
		return ErrSealed
	case errors.Is(err, sql.ErrNoRows):
		return nil
	default:
		return err
	}
}

// Package receipts commits a response in the PostgreSQL transaction of its effect, and finishes held keys from it.
// docs/guides/receipts.md describes the protocol.
//
// The errors of the driver need a method SQLState, as those of pgx and lib/pq have.
package receipts

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/running"
)

const (
	// Each try waits 250 ms for the row.
	lockTries                              = 40
	lockNotAvailable, serializationFailure = "55P03", "40001"
)

// ErrFenced means that a later attempt has taken over, or that the lease has expired. The work was not called.
var ErrFenced = errors.New("receipts: the attempt no longer holds its key, and wrote nothing: retry with the same key")

// ErrSecondTransaction means that the request or job has used its one receipt, or is using it. The work was not called.
var ErrSecondTransaction = errors.New("receipts: a key has one transaction, and this is the second: move its writes into the first")

// Work writes the effect of an operation and returns its response. It must not end the transaction: see [ErrSealed].
type Work func(*sql.Tx) (holdfast.Response, error)

// Transact commits what work writes together with its response, or returns the response that was committed before.
// options may be nil. If ctx has no execution, no receipt is written, and a warning is logged if it may have lost one.
//
// After an error the key lapses, whatever the handler answers, unless it sets [holdfast.Release]. It is safe to call
// Transact again, also if the outcome of the commit is unknown. After a call that has succeeded, and during
// another, the error is [ErrSecondTransaction].
func Transact(ctx context.Context, db *sql.DB, options *sql.TxOptions, work Work) (holdfast.Response, error) {
	// Goroutines of database/sql watch the context beyond this call, when Gin may reuse its own for another request.
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if holdfast.FromContext(ctx) == nil {
		running.WarnIfLost(ctx, "a transaction gets no receipt, because its context has no execution: pass that of the request or job")
		return inTransaction(ctx, db, options, work)
	}
	handler := running.Of(ctx)
	if handler.HasReceipt.Swap(true) {
		return holdfast.Response{}, ErrSecondTransaction
	}
	succeeded := false
	defer func() { handler.HasReceipt.Store(succeeded) }()
	response, err := withReceipt(ctx, db, options, work)
	succeeded = err == nil
	return response, err
}

func withReceipt(ctx context.Context, db *sql.DB, options *sql.TxOptions, work Work) (holdfast.Response, error) {
	execution, committed := holdfast.FromContext(ctx), false
	defer func() {
		// The store accepts the response of an outdated attempt too. An error page must not displace the receipt.
		if d := execution.Disposition(); !committed && d != holdfast.Release {
			execution.SetDisposition(holdfast.Lapse)
		} else if committed && d == holdfast.Lapse {
			execution.SetDisposition(holdfast.ByOutcome)
		}
	}()
	response, err := execute(ctx, db, options, execution, work)
	committed = err == nil
	return response, err
}

func execute(ctx context.Context, db *sql.DB, options *sql.TxOptions, e *holdfast.Execution, work Work) (_ holdfast.Response, err error) {
	r, err := rowOf(e.Attempt)
	if err != nil {
		return holdfast.Response{}, err
	}
	if e.PossibleDuplicate {
		if receipt, found, err := r.fence(ctx, db); found || err != nil {
			return receipt, err
		}
	}
	state := intact
	// This runs after a panic too, and when the connection of the work is back in the pool.
	defer func() {
		if !r.sealIfEnded(ctx, db, state) {
			return
		}
		e.SetDisposition(holdfast.Lapse)
		if err != ErrSealed {
			// The cause is not wrapped: an ErrNotNow must not release the key.
			err = fmt.Errorf("%w (%v)", ErrSealed, err)
		}
	}()
	return r.withLock(ctx, db, options, enterSQL, func(tx *sql.Tx) (holdfast.Response, error) {
		// This stops an attempt that was paused for so long that its fence is pruned.
		if e.Remaining() == 0 {
			return holdfast.Response{}, ErrFenced
		}
		written := false
		defer func() {
			if !written {
				state = r.stateOf(ctx, tx)
			}
		}()
		response, err := work(tx)
		if err == nil {
			err = r.write(ctx, tx, response)
		}
		written = err == nil
		return response, err
	})
}

// fence commits the token alone. If it finds no receipt, no earlier attempt has committed, and none will.
func (r row) fence(ctx context.Context, db *sql.DB) (receipt holdfast.Response, found bool, err error) {
	receipt, err = r.withLock(ctx, db, nil, lockSQL, func(*sql.Tx) (holdfast.Response, error) { return holdfast.Response{}, nil })
	return receipt, receipt.Status != 0, err
}

// withLock returns the receipt, or else runs work in a transaction that has written its token to the row. statement
// is lockSQL or enterSQL.
func (r row) withLock(ctx context.Context, db *sql.DB, options *sql.TxOptions, statement string, work Work) (holdfast.Response, error) {
	for try, locked := 1, false; ; try++ {
		response, err := inTransaction(ctx, db, options, func(tx *sql.Tx) (holdfast.Response, error) {
			switch err := r.lock(ctx, tx, statement); {
			case errors.Is(err, sql.ErrNoRows):
				return r.read(ctx, tx)
			case err != nil:
				return holdfast.Response{}, err
			}
			locked = true
			return work(tx)
		})
		var failure interface{ SQLState() string }
		if locked || try == lockTries || !errors.As(err, &failure) {
			return response, err
		}
		if failure.SQLState() == lockNotAvailable {
			_, err = db.ExecContext(ctx, terminateSQL, r.label)
		}
		if err != nil && failure.SQLState() != serializationFailure {
			return response, err
		}
	}
}

func (r row) lock(ctx context.Context, tx *sql.Tx, statement string) error {
	var ownTimeout string
	if err := tx.QueryRowContext(ctx, labelSQL, r.label).Scan(&ownTimeout, new(any), new(any)); err != nil {
		return err
	}
	// A fence of another origin would replace the seal.
	if statement == lockSQL {
		if err := r.checkSeal(ctx, tx); err != nil {
			return err
		}
	}
	return tx.QueryRowContext(ctx, statement, append(r.values[:], ownTimeout)...).Scan(new(any))
}

func (r row) read(ctx context.Context, tx *sql.Tx) (receipt holdfast.Response, err error) {
	var header string
	err = tx.QueryRowContext(ctx, readSQL, r.values[:3]...).Scan(&receipt.Status, &header, &receipt.Body)
	if errors.Is(err, sql.ErrNoRows) {
		return receipt, cmp.Or(r.checkSeal(ctx, tx), ErrFenced)
	}
	if err == nil {
		receipt.Header, err = decodeHeader(header)
	}
	return receipt, err
}

func (r row) write(ctx context.Context, tx *sql.Tx, response holdfast.Response) error {
	kept, err := response.Storable()
	if err != nil {
		return err
	}
	if kept.Body == nil {
		kept.Body = []byte{} // Not NULL, which the other packages do not expect.
	}
	values := append(r.values[:], r.label, kept.Status, encodeHeader(kept.Header), kept.Body)
	err = tx.QueryRowContext(ctx, writeSQL, values...).Scan(new(any))
	if errors.Is(err, sql.ErrNoRows) {
		return ErrSealed
	}
	return err
}

func inTransaction(ctx context.Context, db *sql.DB, options *sql.TxOptions, work Work) (holdfast.Response, error) {
	tx, err := db.BeginTx(ctx, options)
	if err != nil {
		return holdfast.Response{}, err
	}
	defer tx.Rollback()
	response, err := work(tx)
	if err == nil {
		err = tx.Commit()
	}
	if err != nil {
		return holdfast.Response{}, err
	}
	return response, nil
}

package integration

import (
	"context"
	"database/sql"
	"errors"
	"io"
	"net/http"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/receipts"
)

// misuse writes an order, and ends the transaction.
type misuse func(shop, *sql.Tx) error

func commitsItself(s shop, tx *sql.Tx) error {
	check.Must(s.insert(tx))
	return tx.Commit()
}

func sends(statement string, result error) misuse {
	return func(s shop, tx *sql.Tx) error {
		check.Must(tx.Exec(statement))
		check.Must(s.insert(tx))
		return result
	}
}

func sealedBy(work misuse) func(shop) {
	return func(s shop) {
		var err error
		s.lose("POST /held", func(ctx context.Context) { err = s.transact(ctx, work) })
		s.recover(receipts.Failed)
		check.Equal(s, []bool{errors.Is(err, receipts.ErrSealed), errors.Is(err, holdfast.ErrNotNow)}, []bool{true, false})
		check.Equal(s, outcome(s.client.Do(s.Context(), operation("POST /held"), nil)), "outcome-unknown")
		check.Equal(s, s.rows("orders"), 1)
	}
}

func (s shop) panicIsSealed() {
	s.lose("POST /regranted", func(ctx context.Context) {
		defer func() {
			check.Equal[any](s, recover(), io.EOF)
			_, err := receipts.Transact(ctx, s.db, s.options, s.insert)
			check.Equal(s, err, receipts.ErrSealed)
		}()
		s.transact(ctx, func(s shop, tx *sql.Tx) error { panic(sends("ROLLBACK", io.EOF)(s, tx)) })
	})
	s.lose("POST /regranted", func(ctx context.Context) {
		_, err := receipts.Transact(ctx, s.db, s.options, s.insert)
		check.Equal(s, err, receipts.ErrSealed)
	})
	check.Equal(s, s.rows("orders"), 1)
}

func (s shop) rollbackIsNotSealed() {
	s.lose("POST /held", func(ctx context.Context) {
		check.Equal(s, s.transact(ctx, func(s shop, tx *sql.Tx) error {
			check.Must(s.insert(tx))
			check.OK(s, tx.Rollback())
			return io.EOF
		}), io.EOF)
	})
	s.recover(receipts.Released)
	s.retry("POST /held", "executed 3", "3")
}

func (s shop) ginContextHasReceipt() {
	engine := gin.New()
	order := func(c *gin.Context) { check.Must(receipts.Transact(c, s.db, s.options, s.insert)) }
	engine.POST("/fails", order, func(c *gin.Context) { c.Status(500) })
	address := serve(s.T, protection(s.client, holdfast.Options{Repeatable: true}).Handler(http.HandlerFunc(engine.ServeHTTP)))
	for range 2 {
		check.Equal(s, post(address+"/fails", "a"), "500 released")
		check.Equal(s, s.rows("orders"), 1)
	}
	check.Equal(s, s.rows("(SELECT tenant FROM holdfast_receipts WHERE epoch = 1) AS receipts"), 1)
}

func (s shop) secondTransactionIsAnError() {
	engine := gin.New()
	engine.POST("/", func(c *gin.Context) {
		_, failed := receipts.Transact(c, s.db, s.options, func(*sql.Tx) (holdfast.Response, error) { return holdfast.Response{}, io.EOF })
		var during error
		check.Must(receipts.Transact(c, s.db, s.options, func(tx *sql.Tx) (holdfast.Response, error) {
			_, during = receipts.Transact(c, s.db, s.options, s.insert)
			return s.insert(tx)
		}))
		_, after := receipts.Transact(c.Request.Context(), s.db, s.options, s.insert)
		check.Equal(s, []error{failed, during, after}, []error{io.EOF, receipts.ErrSecondTransaction, receipts.ErrSecondTransaction})
	})
	check.Equal(s, post(serve(s.T, protection(s.client, holdfast.Options{}).Handler(http.HandlerFunc(engine.ServeHTTP))), "k"), "200 executed")
	check.Equal(s, s.rows("orders"), 1)
}

func (s shop) lostExecutionIsLogged() {
	address := serve(s.T, protection(s.client, holdfast.Options{}).Handler(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		for _, ctx := range []context.Context{context.Background(), r.Context()} {
			check.Must(receipts.Transact(ctx, s.db, s.options, s.insert))
		}
	})))
	check.Equal(s, post(address, "k"), "200 executed")
	check.Equal(s, []int{s.rows("orders"), s.logs.count("gets no receipt")}, []int{2, 1})
}

func (s shop) transact(ctx context.Context, work misuse) error {
	_, err := receipts.Transact(ctx, s.db, s.options, func(tx *sql.Tx) (holdfast.Response, error) { return holdfast.Response{}, work(s, tx) })
	return err
}

func (s shop) insert(tx *sql.Tx) (holdfast.Response, error) {
	_, err := tx.Exec("INSERT INTO orders VALUES ($1, 0)", s.client.Tenant())
	return holdfast.Response{}, err
}

func (s shop) rows(table string) (count int) {
	check.OK(s, s.db.QueryRow("SELECT count(*) FROM "+table+" WHERE tenant = $1", s.client.Tenant()).Scan(&count))
	return count
}

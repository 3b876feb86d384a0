package integration

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"syscall"
	"testing"

	"github.com/gin-gonic/gin"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfastgin"
	"holdfast.invalid/holdfast/internal/check"
)

// It takes all files from the process, and so does not run in parallel.
func TestACompletedKeyRunsAgainOnlyWhenTheStoreIsGone(t *testing.T) {
	l := newLink(t)
	go l.serve(store.Address)
	// The link counts as another region, so the client does not learn the node's own address.
	client := connect(t, holdfast.Config{Nodes: []string{deadNode(t)}, OtherRegions: []string{l.address}, Attempts: 1, ReportPeriod: -1})
	check.Eventually(t, func() bool { return client.Ping(t.Context()) == nil })
	middleware, router := protection(client, holdfast.Options{}), gin.New()
	router.POST("/open", holdfastgin.Middleware(middleware), func(c *gin.Context) { c.Status(http.StatusOK) })
	handlers := []http.Handler{middleware.Handler(holdfast.Response{}), router}
	order := func(handler http.Handler) string {
		response := httptest.NewRecorder()
		handler.ServeHTTP(response, request(t.Context(), "/open", "k"))
		return strings.TrimSpace(fmt.Sprint(response.Code, " ", response.Header().Get("Idempotency-Status")))
	}
	check.Equal(t, order(handlers[0]), "200 executed")

	var limit syscall.Rlimit
	check.OK(t, syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit))
	check.OK(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &syscall.Rlimit{Max: limit.Max}))
	l.cut()
	withoutFiles := []string{order(handlers[0]), order(handlers[1])}
	check.OK(t, syscall.Setrlimit(syscall.RLIMIT_NOFILE, &limit))
	check.Equal(t, withoutFiles, []string{"503", "503"})

	for _, handler := range handlers {
		check.Equal(t, order(handler), "200 replayed")
		l.cut()
		check.Equal(t, order(handler), "200 replayed")
	}

	l.down.Store(true)
	l.cut()
	for _, handler := range handlers {
		check.Equal(t, order(handler), "200 unprotected")
	}
}

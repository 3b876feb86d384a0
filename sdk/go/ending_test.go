package holdfast

import (
	"net/http"
	"testing"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
)

func TestOtherHeadersHaveNoCredentials(t *testing.T) {
	header := http.Header{"Content-Type": {"text/plain"}}
	for _, name := range []string{
		"Set-Cookie", "Set-Cookie2", "X-Vault-Token", "Mcp-Session-Id", "Proxy-Authorization", "Idempotency-Key", "Server", "WWW-Authenticate",
	} {
		header.Set(name, "1")
	}
	stored := Response{Header: header}.encode(describesBody)
	check.Equal(t, headerOf(otherHeaders(header, stored)), http.Header{"Server": {"1"}, "Www-Authenticate": {"1"}})
}

func TestAQuestionOfTheStoreIsAnsweredOnceWithTheSameNonce(t *testing.T) {
	question := &pb.OtherCaller{DigestFields: []string{"authorization"}}
	reserves := make(chan *pb.ReserveRequest, 3)
	response := postThrough(t, func(call *pb.SessionCall) *pb.SessionAnswer {
		reserves <- call.GetReserve()
		asked := &pb.ReserveResponse{Outcome: &pb.ReserveResponse_OtherCaller{OtherCaller: question}}
		return &pb.SessionAnswer{Answer: &pb.SessionAnswer_Reserve{Reserve: asked}}
	})
	first, second := <-reserves, <-reserves
	check.Equal(t, []int{response.Code, len(reserves)}, []int{http.StatusConflict, 0})
	check.Equal(t, second.Nonce, first.Nonce)
	check.Equal(t, []int{len(first.Sender.JointDigest), len(second.Sender.JointDigest)}, []int{0, jointDigestBytes})
}

package holdfast

import (
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"net/http"
	"testing"

	"google.golang.org/grpc/codes"

	"holdfast.invalid/holdfast/internal/check"
)

func TestGRPCWebVectors(t *testing.T) {
	each(t, "grpc-web", "cases", func(t *testing.T, v vector) {
		t.Log(v["name"])
		r, header, body := &exchange{rules: v.rules()}, v.header("headers"), as[[]byte](v["body_base64"])
		judged := r.judge(http.StatusOK, header, nil, nil)
		end, isRead := callEnd{fields: header}, false
		if judged.unreadWebType != "" {
			end, isRead = webEndOfBody(judged.unreadWebType, body)
		} else if webTypeOf(http.StatusOK, header) != "" {
			end.code, isRead = webCodeOfHeader(header)
		}
		want := Store
		if check.Equal(t, isRead, v["code"] != nil); isRead {
			check.Equal(t, uint64(end.code), v.number("code"))
			want = r.judgeCall(end)
		}
		check.Equal(t, r.judgeBody(judged, body).disposition, want)
	})
}

func TestTheStatusOfGRPCWebSurvivesAnyMessagesAndWrites(t *testing.T) {
	dice := check.Dice(t)
	appendFrame := func(body []byte, flags byte, text string) []byte {
		return append(binary.BigEndian.AppendUint32(append(body, flags), uint32(len(text))), text...)
	}
	for range rounds {
		code, messages := codes.Code(dice.IntN(17)), dice.IntN(3)
		var body, text []byte
		for range messages {
			body = appendFrame(body, byte(dice.IntN(2)), check.Text(dice, 6, "\x80", "\x00", "\x10", "grpc-status: 3\r\n"))
		}
		body = appendFrame(body, trailersFlag, fmt.Sprintf("grpc-message: grpc-status: 5\r\ngrpc-status: %d\r\n", code))
		for rest, n := body, 0; len(rest) > 0; rest = rest[n:] {
			n = 1 + dice.IntN(len(rest))
			text = base64.StdEncoding.AppendEncode(text, rest[:n])
		}
		for kind, encoded := range map[string][]byte{webType: body, webTextType: text} {
			read, isRead := webEndOfBody(kind, encoded)
			check.Equal(t, []any{read.code, read.followsWork, isRead}, []any{code, messages > 0, true})
			damaged, _ := webEndOfBody(kind, []byte(check.Damage(dice, string(encoded))))
			check.Equal(t, damaged.code <= codes.Unauthenticated, true)
		}
		cut, isRead := webEndOfBody(webType, body[:dice.IntN(len(body))])
		check.Equal(t, []any{cut.code, isRead}, []any{codes.Unknown, true})
	}
}

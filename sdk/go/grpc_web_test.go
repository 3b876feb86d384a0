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
		r, header, body := v.rules(), v.header("headers"), as[[]byte](v["body_base64"])
		judged := r.judge(http.StatusOK, header, nil, nil)
		var ending *webEnding
		if judged.unreadWebType != "" {
			ending = webEndingOfBody(judged.unreadWebType, body)
		} else if webTypeOf(http.StatusOK, header) != "" {
			ending = webEndingOfHeader(header)
		}
		want := Store
		if check.Equal(t, ending != nil, v["code"] != nil); ending != nil {
			check.Equal(t, []any{uint64(ending.status.Code()), ending.hasMessage}, []any{v.number("code"), v["has_message"]})
			want = r.dispositionOfWebCall(ending)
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
			ending := webEndingOfBody(kind, encoded)
			check.Equal(t, []any{ending.status.Code(), ending.hasMessage}, []any{code, messages > 0})
			if damaged := webEndingOfBody(kind, []byte(check.Damage(dice, string(encoded)))); damaged != nil {
				check.Equal(t, damaged.status.Code() <= codes.Unauthenticated, true)
			}
		}
		check.Equal(t, webEndingOfBody(webType, body[:dice.IntN(len(body))]).status.Code(), codes.Unknown)
	}
}

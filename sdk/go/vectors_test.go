package holdfast

import (
	"bytes"
	"cmp"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// vector is an object in one of the files that the Rust code writes.
type vector map[string]any

func load(file string) (v vector) {
	folder := "../conformance/vectors/"
	if file == "keys" || file == "child" {
		folder = "../rust/vectors/"
	}
	decoder := json.NewDecoder(bytes.NewReader(check.Must(os.ReadFile(folder + file + ".json"))))
	decoder.UseNumber()
	if err := decoder.Decode(&v); err != nil {
		panic(err)
	}
	return v
}

func each(t *testing.T, file, member string, test func(*testing.T, vector)) {
	cases := as[[]vector](load(file)[member])
	check.Equal(t, len(cases) > 0, true)
	for _, v := range cases {
		if v["gateway_only"] != true {
			t.Run(member, func(t *testing.T) { test(t, v) })
		}
	}
}

func as[T any](value any) (converted T) {
	decoder := json.NewDecoder(bytes.NewReader(check.Must(json.Marshal(value))))
	decoder.UseNumber()
	if err := decoder.Decode(&converted); err != nil {
		panic(err)
	}
	return converted
}

func (v vector) text(name string) string    { return fmt.Sprint(cmp.Or(v[name], "")) }
func (v vector) object(name string) vector  { return as[vector](v[name]) }
func (v vector) time(name string) time.Time { return time.UnixMilli(int64(v.number(name))) }

func (v vector) number(name string) uint64 {
	return check.Must(strconv.ParseUint(cmp.Or(v.text(name), "0"), 10, 64))
}

func (v vector) lines(name string) (lines []*pb.Header) {
	for _, line := range as[[][2]string](v[name]) {
		lines = append(lines, &pb.Header{Name: line[0], Value: latin1(line[1])})
	}
	return lines
}

func (v vector) header(name string) http.Header { return headerOf(v.lines(name)) }

func (v vector) envelope(name string) *pb.Envelope {
	v = v.object(name)
	return &pb.Envelope{Status: uint32(v.number("status")), Headers: v.lines("headers"), Body: as[[]byte](v["body_base64"])}
}

func (v vector) rules() rules {
	given, contract := v.object("rules"), proto.CloneOf(unknownContract)
	contract.RetentionMs = 3_600_000 * map[any]uint64{"critical": 168, "high": 72, "medium": 24, "low": 1}[given["severity"]]
	if given["headers"] != nil {
		contract.Headers = strings.Fields(strings.ToLower(strings.Join(as[[]string](given["headers"]), " ")))
	}
	return rules{Options{
		Stage: Stage(given.text("stage")), Profile: Profile(given.text("profile") + v.text("profile")),
		Locked: given["in_flight"] == "locked", Pages: v.text("pages"),
	}.withDefaults(), contract}
}

func latin1(text string) (encoded []byte) {
	for _, r := range text {
		encoded = append(encoded, byte(r))
	}
	return encoded
}

func headerOf(lines []*pb.Header) http.Header {
	header := http.Header{}
	for _, line := range lines {
		header.Add(line.Name, string(line.Value))
	}
	return header
}

func verbatim(e *pb.Envelope) Response {
	return Response{int(e.Status), headerOf(e.Headers), append([]byte{}, e.Body...)}
}

func (f foundKey) problem() *Refusal { return cmp.Or(f.refusal, &Refusal{}) }
func (f foundKey) result() string    { return cmp.Or(f.problem().Code, f.key, "none") }

func TestKeyVectors(t *testing.T) {
	each(t, "keys", "valid", func(t *testing.T, v vector) {
		check.OK(t, keys.Validate(v.text("key")))
		check.Equal(t, fmt.Sprintf("%016x", keys.Slot(v.text("tenant"), v.text("key"))), v.text("slot_hex"))
	})
	each(t, "keys", "invalid", func(t *testing.T, v vector) {
		check.Equal(t, keys.Validate(v.text("key")).(*keys.Error).Reason, v.text("error"))
	})
	each(t, "keys", "header_values", func(t *testing.T, v vector) {
		key, err := keys.FromHeader(string(check.Must(hex.DecodeString(v.text("value_hex")))))
		if check.Equal(t, key, v.text("key")); key == "" {
			check.Equal(t, err.(*keys.Error).Reason, v.text("error"))
		}
	})
	each(t, "keys", "minted", func(t *testing.T, v vector) {
		random := [10]byte(check.Must(hex.DecodeString(v.text("random_hex"))))
		key := check.Must(keys.Mint(v.text("home"), v.time("unix_ms"), random))
		key.MintEpoch = v.number("mint_epoch")
		check.Equal(t, key.String(), v.text("key"))
	})
	each(t, "child", "children", func(t *testing.T, v vector) {
		check.Equal(t, keys.Child(v.text("parent"), v.text("step")), v.text("child"))
		check.Equal(t, keys.IsChild(v.text("child")), true)
		check.Equal(t, keys.UUID(v.text("child")), v.text("uuid"))
		check.Equal(t, keys.IsDerivedUUID(v.text("uuid")), true)
	})
}

var senders = map[any]func(...string) KeySource{"stripe": StripeWebhook, "github": GitHubWebhook, "standard": StandardWebhook}

func TestCallerVectors(t *testing.T) {
	file := load("callers")
	check.Equal(t, [][]string{omittedNames, omittedPrefixes, secretWords},
		as[[][]string]([]any{file["omitted"], file["omitted_beginnings"], file["secret_words"]}))
	for member, isSecret := range map[string]bool{"secret": true, "not_secret": false} {
		for _, name := range as[[]string](file[member]) {
			check.Equal(t, []any{name, nameOf(name).isSecret, nameOf(http.CanonicalHeaderKey(name)).isSecret}, []any{name, isSecret, isSecret})
		}
	}
	each(t, "callers", "cases", func(t *testing.T, v vector) {
		header, key := v.header("headers"), v.text("key")
		sender, digests := senderOf(key, hostOf(header), v.text("named"), fieldsOf(header)), map[string]string{}
		for _, field := range sender.Fields {
			digests[field.Name] = hex.EncodeToString(field.Digest)
		}
		check.Equal(t, digests, as[map[string]string](v["fields"]))
		check.Equal(t, []string{string(sender.Host), hex.EncodeToString(sender.Caller)}, []string{string(latin1(v.text("host"))), v.text("caller")})
		check.Equal(t, hex.EncodeToString(jointDigest(key, fieldsOf(header), as[[]string](v["digest_fields"]))), v.text("joint_digest"))
	})
}

func TestKeySourceVectors(t *testing.T) {
	each(t, "key-sources", "parts", func(t *testing.T, v vector) {
		parts := as[[]string](v["parts"])
		check.Equal(t, check.Must(keys.FromParts(parts[0], parts[1], parts[2:]...)), v.text("key"))
	})
	each(t, "key-sources", "scopes", func(t *testing.T, v vector) {
		key := check.Must(keys.Scoped(v.text("scope"), v.text("key")))
		check.Equal(t, []any{key, keys.Child(key, "charge"), keys.Slot("shop", key)}, []any{v["scoped"], v["child"], v.number("slot")})
	})
	each(t, "key-sources", "bodies", func(t *testing.T, v vector) {
		source := BodyKey(v.text("name"), as[[]string](v["members"])...)
		check.Equal(t, source.read(nil, []byte(v.text("body"))).result(), v.text("result"))
	})
	each(t, "key-sources", "webhooks", func(t *testing.T, v vector) {
		source, header, body := senders[v["sender"]](as[[]string](v["secrets"])...), v.header("headers"), []byte(v.text("body"))
		found := cmp.Or(foundKey{refusal: source.verify(header, body, v.time("now_unix_ms"))}, source.read(header, body))
		check.Equal(t, found.result(), v.text("result"))
	})
}

func TestHeaderVectors(t *testing.T) {
	each(t, "header-values", "keys", func(t *testing.T, v vector) {
		header := http.Header{}
		for _, line := range as[[]string](v["lines"]) {
			header.Add(keyHeader, string(latin1(line)))
		}
		found := readKeyHeader(header, keyHeader)
		check.Equal(t, []string{found.key, found.problem().Detail}, []string{v.text("key"), v.text("error")})
	})
	each(t, "header-values", "endpoints", func(t *testing.T, v vector) {
		check.Equal(t, endpointName(v.text("method")+" "+v.text("path")), v.text("name"))
	})
	each(t, "header-values", "products", func(t *testing.T, v vector) {
		check.Equal(t, productOf(string(latin1(v.text("user_agent")))), v.text("product"))
	})
	each(t, "header-values", "described", func(t *testing.T, v vector) {
		described, fits := rules{contract: unknownContract}.describedHeaders(v.header("headers"))
		if check.Equal(t, fits, v["described"] != nil); fits {
			check.Equal(t, headerOf(described), v.header("described"))
		}
		described, fits = v.rules().describedHeaders(v.header("headers"))
		check.Equal(t, []any{headerOf(described), fits}, []any{v.header("without_credentials"), true})
	})
	each(t, "header-values", "responses", func(t *testing.T, v vector) {
		x := exchange{rules: v.rules(), line: v.text("key_line"), epoch: v.text("epoch")}
		header, done := v.header("before"), completion{unavailable: v.text("unavailable")}
		if v["expires_at_unix_ms"] != nil {
			done.expires = v.time("expires_at_unix_ms")
		}
		x.mark(header, Verdict(v.text("status")), done)
		check.Equal(t, header, v.header("after"))
	})
}

func TestAdmissionVectors(t *testing.T) {
	now := load("admission").time("now_unix_ms")
	each(t, "admission", "cases", func(t *testing.T, v vector) {
		r, header := v.rules(), v.header("headers")
		found := r.admit(v.text("method"), header, r.findKey(header, nil), now)
		check.Equal(t, []any{found == foundKey{}, found.key, found.problem().Code, found.problem().Detail},
			[]any{v["admission"] == "pass", v.text("key"), v.text("code"), v.text("detail")})
	})
}

func TestProblemVectors(t *testing.T) {
	each(t, "problems", "cases", func(t *testing.T, v vector) {
		with := v.object("with")
		after := uint32(with.number("retry_after_ms"))
		limit := &pb.Limited{Limit: with.text("limit"), RetryAfterMs: after, Quota: as[*uint64](with["quota"]), WindowS: as[*uint64](with["window_s"])}
		all := []*Refusal{
			keyMissing(""), tenantMissing, unreadable, handlerFailed(0), notComparable(), overloaded, bodyConsumed,
			keyInvalid("%s", with.text("detail")), requestTimeout(duration(with.number("limit_ms"))),
			storeUnavailable(with.text("detail"), duration(after)), storeRefused(with.text("detail")),
			replayUnavailable(int(with.number("status")), with.text("reason"), with.text("sha256")),
		}
		for _, answer := range []*pb.ReserveResponse{
			{Outcome: &pb.ReserveResponse_Mismatch{}},
			{Outcome: &pb.ReserveResponse_OtherCaller{}},
			{Outcome: &pb.ReserveResponse_Expired{}},
			{Outcome: &pb.ReserveResponse_Limited{Limited: limit}},
			{Outcome: &pb.ReserveResponse_InProgress{InProgress: &pb.InProgress{RetryAfterMs: after}}},
			{Outcome: &pb.ReserveResponse_InDoubt{InDoubt: &pb.InDoubt{RetryAfterMs: after}}},
			{Outcome: &pb.ReserveResponse_Superseded{Superseded: &pb.Superseded{Epoch: with.number("epoch")}}},
			{Outcome: &pb.ReserveResponse_OutcomeUnknown{OutcomeUnknown: &pb.OutcomeUnknown{Attempt: uint32(with.number("attempt"))}}},
		} {
			all = append(all, refusalOf(errorOfOutcome(answer)))
		}
		refusal := all[slices.IndexFunc(all, func(r *Refusal) bool { return r.Code == v["code"] })]
		got := refusal.response(v.rules().Options, v.text("epoch_header"))
		check.Equal(t, []any{got.Status, got.Header, string(got.Body)}, []any{int(v.number("status")), v.header("headers"), v["body"]})
	})
}

func TestEnvelopeVectors(t *testing.T) {
	each(t, "envelopes", "responses", func(t *testing.T, v vector) {
		stored := verbatim(v.envelope("response")).encode(v.rules().storesHeader)
		check.Equal(t, verbatim(stored), verbatim(v.envelope("envelope")))
	})
	each(t, "envelopes", "decoded", func(t *testing.T, v vector) {
		response, refusal := decode(v.envelope("envelope"))
		switch outcome := v.object("outcome"); {
		case v["response"] != nil:
			check.Equal(t, response, verbatim(v.envelope("response")))
		case outcome != nil:
			check.Equal(t, refusal, replayUnavailable(int(outcome.number("status")), outcome.text("reason"), outcome.text("sha256")))
		default:
			check.Equal(t, refusal.Code, CodeStoreRefused)
		}
	})
}

func TestVersionIsThatOfTheStore(t *testing.T) {
	version := regexp.MustCompile(`(?m)^version = "(.*)"`).FindSubmatch(check.Must(os.ReadFile("../../Cargo.toml")))
	check.Equal(t, program, "holdfast-go/"+string(version[1]))
}

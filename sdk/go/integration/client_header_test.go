package integration

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"

	"holdfast.invalid/holdfast"
	"holdfast.invalid/holdfast/holdfasttest"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

const versionPolicies = `[policy.named]
endpoints = ["POST /pay", "POST /shop.v1.Charges/Charge"]
severity = "high"
client_header = "x-app-version"

[policy.limited]
endpoints = ["POST /limited"]
severity = "high"
client_header = "x-app-version"
limits.keys_per_second_per_client = 1
`

func TestThePolicyNamesTheHeaderOfTheClient(t *testing.T) {
	t.Parallel()
	node, file := holdfasttest.New(t), filepath.Join(t.TempDir(), "policies.toml")
	check.OK(t, os.WriteFile(file, []byte(versionPolicies), 0o600))
	output(program("ctl", "policy", "apply", "--address", "http://"+node.Address, "--actor", "test", "--reason", "test", "--shorten", file))
	client := node.Client(t)
	m := protection(client, holdfast.Options{})
	address := serve(t, m.Handler(holdfast.Response{}))
	pay := func(path string, versions ...string) string {
		r := request(t.Context(), address+path, keys.New())
		r.Header["X-App-Version"], r.Header["User-Agent"] = versions, []string{"Mozilla/5.0 (X11)"}
		return send(r)
	}
	for _, versions := range [][]string{{"web/1 (beta)", "second"}, {strings.Repeat("v", 65)}, {" "}, nil} {
		check.Equal(t, pay("/pay", versions...), "200 executed")
	}
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-app-version", "app/3")
	check.Equal(t, invoke(ctx, serveCharges(t, m, replyEmpty), "Charge", "k", "a"), "OK [executed] ")
	want := []string{"Mozilla/5.0 2", "app/3 1", strings.Repeat("v", 64) + " 1", "web/1 1"}

	var counted []string
	series := regexp.MustCompile(`(?m)^holdfast_reserves_total\{.*client_version="(.*?)".*outcome="granted"\} (\d+)`)
	for _, found := range series.FindAllStringSubmatch(textOf(http.Get("http://"+node.Address+"/metrics")), -1) {
		counted = append(counted, found[1]+" "+found[2])
	}
	check.Equal(t, slices.Sorted(slices.Values(counted)), want)

	check.Eventually(t, func() bool { return pay("/limited", "web/1") == "429 rate-limited" })
	check.Equal(t, pay("/limited", "web/2"), "200 executed")

	check.OK(t, client.Close())
	var inventory struct {
		Tables map[string]struct{ Rows []map[string]any }
	}
	check.OK(t, json.Unmarshal([]byte(output(program("governance", "inventory", "--output", "json", "--address", "http://"+node.Address))), &inventory))
	var reported []string
	for _, row := range inventory.Tables["clients"].Rows {
		if row["endpoint"] != "POST /limited" {
			reported = append(reported, fmt.Sprint(row["client_version"], " ", row["requests"]))
		}
	}
	check.Equal(t, slices.Sorted(slices.Values(reported)), want)
}

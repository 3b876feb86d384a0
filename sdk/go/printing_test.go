package holdfast

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"
)

func TestPrintedSettingsHaveNoCredential(t *testing.T) {
	config := Config{Tenant: "shop", Token: "s3cret"}
	var printed strings.Builder
	for _, value := range []any{config, &config, Options{Key: GitHubWebhook("s3cret")}} {
		fmt.Fprintf(&printed, "%v %+[1]v %#[1]v\n", value)
		slog.New(slog.NewJSONHandler(&printed, nil)).Info("started", "settings", value)
	}
	if text := printed.String(); strings.Contains(text, "s3cret") || !strings.Contains(text, "Tenant:shop") {
		t.Fatal(text)
	}
}

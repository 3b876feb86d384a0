package holdfast

import (
	"encoding"
	"encoding/json"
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

// guideSettings is the struct of the guide.
type guideSettings struct {
	Config
	Port int
}

func (s guideSettings) LogValue() slog.Value {
	return slog.GroupValue(slog.Any("Config", s.Config), slog.Int("Port", s.Port))
}

func (s guideSettings) Format(f fmt.State, _ rune) { fmt.Fprint(f, s.LogValue()) }

func TestEmbeddedSettingsHaveNoCredential(t *testing.T) {
	config := Config{Token: "s3cret"}
	for _, c := range []struct {
		settings any
		hasPort  bool
	}{
		{guideSettings{config, 8080}, true},
		{&guideSettings{config, 8080}, true},
		{struct {
			Config
			Port int
		}{config, 8080}, false},
	} {
		var text, object strings.Builder
		slog.New(slog.NewTextHandler(&text, nil)).Info("started", "settings", c.settings)
		slog.New(slog.NewJSONHandler(&object, nil)).Info("started", "settings", c.settings)
		for _, printed := range []string{text.String(), object.String(), fmt.Sprint(c.settings), fmt.Sprintf("%+v", c.settings), fmt.Sprintf("%#v", c.settings)} {
			if strings.Contains(printed, "s3cret") || c.hasPort && !strings.Contains(printed, "8080") {
				t.Error(printed)
			}
		}
	}
}

// A struct that embeds a type takes over its methods. With one of these it would be printed without its own fields.
func TestOtherSettingsHaveNoMethodsThatPrint(t *testing.T) {
	for _, value := range []any{&Options{}, &KeySource{}, &Operation{}, &Transport{}, &Client{}, &Middleware{}, &Execution{}, &Result{}, &Event{}} {
		switch value.(type) {
		case fmt.Formatter, fmt.Stringer, fmt.GoStringer, slog.LogValuer, json.Marshaler, encoding.TextMarshaler:
			t.Errorf("%T", value)
		}
	}
}

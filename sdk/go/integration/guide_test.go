package integration

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	pb "holdfast.invalid/holdfast/holdfastv1"
	"holdfast.invalid/holdfast/internal/check"
	"holdfast.invalid/holdfast/keys"
)

// The guide's installation runs as it is written. Git maps its address to a local repository, and may use no other.
func TestTheGuideWorksInANewProject(t *testing.T) {
	t.Parallel()
	guide, repository, project := string(check.Must(os.ReadFile("../../../docs/guides/go.md"))), t.TempDir(), t.TempDir()
	shell := func(folder, script string) string {
		command := exec.Command("sh", "-ec", script)
		command.Dir = folder
		// With fixed dates the same sources are the same version in Go's caches.
		command.Env = append(command.Environ(), "GIT_AUTHOR_DATE=1700000000 +0000", "GIT_COMMITTER_DATE=1700000000 +0000",
			"GIT_ALLOW_PROTOCOL=file", "GOINSECURE=git.example.com", "GIT_CONFIG_GLOBAL="+filepath.Join(repository, ".git", "global"))
		return output(command)
	}
	check.OK(t, os.CopyFS(filepath.Join(repository, "sdk", "go"), os.DirFS("..")))
	shell(repository, `git init -b main; git add .; git -c user.name=test -c user.email=test@example.com commit -m test`)
	scripts := regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(guide, -1)
	shell(project, strings.Replace(scripts[0][1], "ssh://git@code.example.com/team/holdfast.git", "file://"+repository, 1))

	guide += string(check.Must(os.ReadFile("../../../docs/guides/testing.md")))
	// The default ServeMux would panic at the wider pattern.
	local := strings.NewReplacer("127.0.0.1:7400", store.Address, "127.0.0.1:3000", "127.0.0.1:0", `"POST /charges"`, `"POST /"`)
	for _, file := range regexp.MustCompile("(?s)```go\n// (\\w+\\.go)\n(.*?)```").FindAllStringSubmatch(guide, -1) {
		check.OK(t, os.WriteFile(filepath.Join(project, file[1]), []byte(local.Replace(file[2])), 0o600))
	}
	shell(project, "mv gin.go gin.later")
	printed := shell(project, "go mod init shop\n"+scripts[1][1]+"go build; go test -vet=off -v; go mod graph")
	check.Equal(t, strings.Contains(printed, "--- PASS: TestRefund"), true)
	check.Equal(t, regexp.MustCompile(`gin-gonic|labstack|go-chi|jackc|lib/pq|honnef|protocompile|hashicorp|connectrpc`).FindString(printed), "")
	check.Equal(t, strings.Contains(shell(project, "go list -deps -tags grpcnotrace"), "x/net/trace"), false)

	server := exec.Command(filepath.Join(project, "shop"))
	address := background(t, server, `listening on (\S+)\n`)[0]
	curl := strings.NewReplacer("127.0.0.1:3000", address, "order-7", keys.New()).Replace(scripts[2][1])
	answers := regexp.MustCompile(`(?s)201 Created.*?Idempotency-Status: (\w+).*?(\{.*?\})`).FindAllStringSubmatch(shell(project, curl+curl), -1)
	check.Equal(t, len(answers), 2)
	check.Equal(t, []string{answers[0][1], answers[1][1], answers[1][2]}, []string{"executed", "replayed", answers[0][2]})
	stopUnderLoad(t, server, "http://"+address+"/charges")

	shell(project, "mv gin.later gin.go\n"+scripts[3][1]+"go build")
}

// stopUnderLoad checks that a signal leaves no key of the guide's service unfinished.
func stopUnderLoad(t *testing.T, server *exec.Cmd, address string) {
	var callers sync.WaitGroup
	var charges atomic.Int32
	for range 8 {
		callers.Go(func() {
			for strings.HasPrefix(post(address, keys.New()), "201") {
				charges.Add(1)
			}
		})
	}
	check.Eventually(t, func() bool { return charges.Load() > 50 })
	check.OK(t, server.Process.Signal(syscall.SIGTERM))
	check.OK(t, server.Wait())
	callers.Wait()
	for key, err := range store.Client(t).Keys(t.Context(), "shop", pb.KeyState_KEY_STATE_UNSPECIFIED) {
		check.Equal(t, check.Must(key, err).State, pb.KeyState_KEY_STATE_COMPLETED)
	}
}

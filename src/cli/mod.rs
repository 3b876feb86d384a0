//! The commands of the binary: they parse flags and return an exit code. Each has its own file.
//!
//! The result of a command goes to stdout, logs and errors go to stderr.

mod bench;
mod client;
mod ctl;
mod demo;
mod dev;
mod doubt_list;
mod drill;
mod exit;
#[cfg(test)]
mod fake_node;
mod gateway;
mod governance;
mod incident;
mod init;
mod location;
mod mock_bank;
mod node_process;
mod openapi;
mod origin;
mod output;
mod parse;
mod reconcile;
#[cfg(test)]
mod reference_docs;
mod reinstate;
mod restore;
mod server;
mod settings;
mod setup;
mod tenant_keys;
mod trace_flags;
mod usage;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::{CommandFactory as _, FromArgMatches as _};

use crate::base::telemetry;
use crate::node::settings::RegionFile;

use exit::{CommandError, Exit};

/// Holdfast, a multi-region replicated idempotency store: it decides whether the request with a key may run, and
/// returns the first response to every retry, byte for byte
#[derive(Debug, clap::Parser)]
#[command(name = "holdfast", arg_required_else_help = true, subcommand_required = true)]
#[command(after_help = concat_help())]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start a single node for development, without configuration
    Dev(dev::Dev),
    /// Make and install the certificates, settings and root key of each node
    #[command(subcommand)]
    Setup(setup::SetupCommand),
    /// Create a new cluster, once. Until then, nodes with empty data directories wait
    Init(init::Init),
    /// Start a node with the given settings
    Server(Box<server::Server>),
    /// Start a reverse proxy that protects the services behind it
    Gateway(Box<gateway::Gateway>),
    /// Inspect and operate a running cluster; check policy files; plan capacity
    Ctl(ctl::Ctl),
    /// Report what every endpoint promises, measured from its traffic; sign reviews
    Governance(governance::Governance),
    /// Add the key's header, the retention and the refusals to a service's OpenAPI document
    Openapi(openapi::OpenApi),
    /// Restore a cluster from one data directory: a backup, or the only one that is left
    Restore(restore::Restore),
    /// Let a node run again that a mistaken restore has stopped
    Reinstate(reinstate::Reinstate),
    /// Compare what a bank or warehouse did with the store, and complete or release the keys that differ
    Reconcile(Box<reconcile::Reconcile>),
    /// Run three regions on this machine, kill one under load, and verify that every payment is made exactly once
    Demo(demo::Demo),
    /// Verify the guarantees of a running deployment with test payments, or of your own service with its requests
    Drill(drill::Drill),
    /// Write what the store knows of some keys into a Markdown file, with a regression test
    Incident(incident::Incident),
    /// Generate load on a running node, measure it, and check every response
    Bench(bench::Bench),
    /// Print the script with which a shell completes commands and flags
    #[command(after_help = "\
Examples:
  holdfast completions bash > ~/.local/share/bash-completion/completions/holdfast
  holdfast completions zsh > \"${fpath[1]}/_holdfast\"
  holdfast completions fish > ~/.config/fish/completions/holdfast.fish")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

fn concat_help() -> String {
    format!("Start with:\n  holdfast dev\n\n{}", Exit::HELP)
}

/// The whole command line. The help of each setting includes its default and bounds.
fn command() -> clap::Command {
    Cli::command().version(version()).mut_subcommand("server", |server| server.mut_args(settings::annotate))
}

/// The output of `--version` after the program's name.
fn version() -> &'static str {
    static VERSION: LazyLock<String> =
        LazyLock::new(|| format!("{} (commit {})", env!("CARGO_PKG_VERSION"), telemetry::commit()));
    &VERSION
}

/// Parses the text of a region file, for programs that generate such files.
///
/// # Errors
/// The first error, with its line.
pub fn region_file(text: &str) -> Result<RegionFile, String> {
    settings::region_file::parse(Path::new("region file"), text).map_err(|error| error.to_string())
}

/// Runs the command that the arguments name, until it ends. The first argument is the program's name.
///
/// Returns the exit code, which `holdfast --help` lists. Errors are printed on stderr, on one line.
pub fn main(arguments: impl IntoIterator<Item = OsString>) -> u8 {
    let cli = match parse_arguments(arguments) {
        Ok(cli) => cli,
        Err(help_or_error) => {
            // If stdout or stderr is closed, the error cannot be reported.
            let _unreported = help_or_error.print();
            return u8::try_from(help_or_error.exit_code()).unwrap_or(Exit::Usage.code());
        }
    };
    let ended = match cli.command {
        Command::Dev(dev) => dev::run(dev),
        Command::Setup(command) => setup::run(command),
        Command::Init(init) => init::run(&init),
        Command::Server(server) => server::run(*server),
        Command::Gateway(gateway) => gateway::run(*gateway),
        Command::Ctl(ctl) => ctl::run(ctl),
        Command::Governance(governance) => governance::run(governance),
        Command::Openapi(openapi) => openapi::run(&openapi),
        Command::Restore(restore) => restore::run(restore),
        Command::Reinstate(reinstate) => reinstate::run(reinstate),
        Command::Reconcile(reconcile) => reconcile::run(&reconcile),
        Command::Demo(demo) => demo::run(demo),
        Command::Drill(drill) => drill::run(drill),
        Command::Incident(incident) => incident::run(incident),
        Command::Bench(bench) => bench::run(bench),
        Command::Completions { shell } => print_completions(shell),
    };
    telemetry::flush();
    match ended {
        Ok(exit) => exit.code(),
        Err(problem) => {
            output::emit_stderr(&format!("holdfast: {}", problem.line()));
            problem.exit.code()
        }
    }
}

fn parse_arguments(arguments: impl IntoIterator<Item = OsString>) -> Result<Cli, clap::Error> {
    let matches = usage::matches(command(), &Vec::from_iter(arguments))?;
    // To the system, `s3://bucket` is a path within the local folder `s3:`.
    if let Some(scheme) = scheme_among_paths(&matches) {
        let text = format!("{scheme}:// URLs are no paths: name a local file or folder\n");
        return Err(clap::Error::raw(clap::error::ErrorKind::InvalidValue, text));
    }
    Cli::from_arg_matches(&matches)
}

/// The scheme of the first URL that a command has in place of a path.
fn scheme_among_paths(matches: &clap::ArgMatches) -> Option<&str> {
    let mut paths = matches.ids().filter_map(|id| matches.try_get_many::<PathBuf>(id.as_str()).ok()?).flatten();
    paths.find_map(|path| location::scheme_of(path)).or_else(|| scheme_among_paths(matches.subcommand()?.1))
}

fn print_completions(shell: clap_complete::Shell) -> Result<Exit, CommandError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command(), "holdfast", &mut script);
    output::emit(&String::from_utf8_lossy(&script))?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Cli, clap::Error> {
        parse_arguments(line.split_whitespace().map(OsString::from))
    }

    #[test]
    fn a_url_is_not_taken_for_a_path() {
        for command in ["restore --reason x --data-dir", "dev --data-dir", "ctl policy lint a.toml"] {
            let refusal = parse(&format!("holdfast {command} s3://user:secret@bucket/x")).unwrap_err().to_string();
            assert!(refusal.contains("s3:// URL") && !refusal.contains("secret"), "{refusal}");
            parse(&format!("holdfast {command} ./s3://bucket")).unwrap();
        }
    }

    /// Returns all commands and subcommands with their full names.
    fn commands(name: &str, command: &clap::Command) -> Vec<(String, clap::Command)> {
        let inner =
            command.get_subcommands().flat_map(|inner| commands(&format!("{name} {}", inner.get_name()), inner));
        std::iter::once((name.to_owned(), command.clone())).chain(inner).collect()
    }

    #[test]
    fn every_key_and_tenant_can_be_typed() {
        let key = |line: &str| {
            let cli = parse(line).map_err(|error| error.to_string())?;
            Ok::<_, String>(format!("{:?}", cli.command))
        };
        for command in ["show", "history", "resolve --not-executed --reason x"] {
            for (typed, tenant, name) in [
                ("demo -Xc3SfkOaKI", "demo", "-Xc3SfkOaKI"),
                ("demo -hello", "demo", "-hello"),
                ("-acme --order-1", "-acme", "--order-1"),
                ("demo -", "demo", "-"),
                ("-- demo --output", "demo", "--output"),
                ("-- -h --help", "-h", "--help"),
            ] {
                let parsed = key(&format!("holdfast ctl key {command} {typed}")).unwrap_or_else(|error| error);
                let expected = format!("tenant: {tenant:?}, key: {name:?}");
                assert!(parsed.contains(&expected), "{command} {typed}: {parsed}");
            }
        }
        for line in [
            "holdfast ctl key show demo -Xc3SfkOaKI --output json",
            "holdfast ctl tenant show -acme",
            "holdfast ctl tenant close -acme --reason x",
            "holdfast ctl policy explain x --tenant -acme",
            "holdfast ctl policy show --policy -charges",
            "holdfast incident -acme order-1 --file a.md -- -Xc3SfkOaKI",
        ] {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line).err());
        }
        let takes_name = |argument: &&clap::Arg| {
            let names = argument.get_value_names().unwrap_or_default();
            // A list that takes hyphens would also take the flags after it.
            let is_list = argument.is_positional() && matches!(argument.get_action(), clap::ArgAction::Append);
            !is_list && names.iter().any(|name| matches!(name.as_str(), "TENANT" | "KEY" | "TOKEN"))
        };
        let found: Vec<(String, bool)> = commands("holdfast", &command())
            .iter()
            .flat_map(|(name, command)| {
                let arguments = command.get_arguments().filter(takes_name);
                arguments
                    .map(|argument| (format!("{name} {}", argument.get_id()), argument.is_allow_hyphen_values_set()))
                    .collect::<Vec<_>>()
            })
            .collect();
        assert!(found.len() >= 9 && found.iter().all(|(_, allowed)| *allowed), "{found:?}");
    }

    #[test]
    fn files_are_read_however_they_were_saved() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file.toml");
        let name = path.display().to_string();
        let policy = "[policy.a]\nendpoints = [\"POST /v1/a\"]\nseverity = \"high\"\n";
        for (command, text) in [
            ("ctl policy lint FILE", policy),
            ("gateway --check --config FILE", "[[route]]\npath = \"/a\"\nupstream = [\"http://127.0.0.1:1\"]\n"),
            ("server --check --config FILE", "data_dir = \"d\"\nregion = \"eu\"\n"),
            ("ctl plan capacity --file FILE", include_str!("../../deploy/capacity/payments.toml")),
        ] {
            let utf16 = [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect();
            let windows = [b"\xef\xbb\xbf", text.replace('\n', "\r\n").as_bytes()].concat();
            let latin = [text.as_bytes(), b"# \xfc\n"].concat();
            for (bytes, exit) in [
                (text.as_bytes().to_vec(), Exit::Ok),
                (utf16, Exit::Ok),
                (windows, Exit::Ok),
                (latin, Exit::Usage),
                (b"mistake = 1\n".to_vec(), if command.contains("lint") { Exit::Failed } else { Exit::Usage }),
            ] {
                std::fs::write(&path, &bytes)?;
                let line = format!("holdfast {command}");
                let code = main(line.split(' ').map(|word| OsString::from(word.replace("FILE", &name))));
                assert_eq!(code, exit.code(), "{command}: {bytes:?}");
            }
        }
        Ok(())
    }

    #[test]
    #[should_panic(expected = "Long option names must be unique")]
    fn assertions_of_clap_are_on() {
        command().args(["one", "other"].map(|id| clap::Arg::new(id).long("twice"))).debug_assert();
    }

    #[test]
    fn the_command_line_is_sound() {
        command().debug_assert();
    }

    #[test]
    fn command_lines_parse() {
        let good = [
            "holdfast dev",
            "holdfast dev --listen 127.0.0.1:0 --data-dir /tmp/h --severity critical",
            "holdfast server --config /etc/holdfast.toml --insecure --homes eu,us --drain-ms 5",
            "holdfast server --data-dir /d --region eu --insecure=false",
            "holdfast gateway --embedded --upstream http://127.0.0.1:9000 --data-dir /d",
            "holdfast gateway --config g.toml --listen 127.0.0.1:0 --admin-listen 127.0.0.1:0",
            "holdfast gateway --upstream http://a:1,http://b:2 --nodes 10.0.0.1:7400,10.0.0.2:7400",
            "holdfast gateway --embedded --config g.toml --data-dir /d --severity critical",
            "holdfast demo",
            "holdfast demo --delay 20ms --rate 30",
            "holdfast restore --data-dir /d --reason x",
            "holdfast restore --data-dir /d --gone 1,2 --retention 7d --actor me --reason x",
            "holdfast restore --data-dir /d --from backup.tar --reason x",
            "holdfast restore --check backup.tar",
            "holdfast restore --check -",
            "holdfast ctl backup --max-speed 200MiB",
            "holdfast drill --address 10.0.0.1:7400,10.1.0.4:7400 --tenant drill --json",
            "holdfast drill --failover eu --to us --every 1h --metrics-file drill.prom --output json",
            "holdfast ctl home move eu --to us --reason x --actor me",
            "holdfast ctl home move eu --to us --wait 5s --reason x",
            "holdfast governance --address 10.0.0.1:7400 check --tenant -acme --days 400 --output csv",
            "holdfast governance report --quarter 2026Q4 --output markdown --token-file viewer.token",
            "holdfast governance done incident --failed --reason x",
            "holdfast ctl status",
            "holdfast ctl --address 127.0.0.1:7400 --output json key show demo order-1",
            "holdfast ctl key show demo order-1 --output json --address http://127.0.0.1:7400",
            "holdfast ctl key history demo order-1",
            "holdfast ctl key resolve demo order-1 --not-executed --actor me --reason checked",
            "holdfast ctl key resolve demo order-1 --executed-status 201 --header a:b --header c:d --actor me --reason x",
            "holdfast ctl rotate-cluster-key",
            "holdfast ctl clock accept",
            "holdfast ctl members",
            "holdfast ctl members promote 4",
            "holdfast ctl members remove 2 --output json",
            "holdfast ctl members replace 2 --with 4",
            "holdfast ctl transfer --to 2",
            "holdfast ctl transfer --partition 3 --to 2",
            "holdfast ctl snapshot --partition 0",
            "holdfast ctl policy lint a.toml b.toml --output json",
            "holdfast ctl policy explain /v1/charges --tenant acme --file a.toml b.toml --file c.toml",
            "holdfast ctl policy diff a.toml b.toml",
            "holdfast ctl policy schema",
            "holdfast ctl policy explain /v1/charges --tenant acme",
            "holdfast ctl policy diff a.toml",
            "holdfast ctl policy apply a.toml b.toml --reason x --actor me --prune --shorten",
            "holdfast ctl policy apply a.toml --dry-run",
            // Other missing flags depend on the current policies, so the command queries the node and reports all
            // together.
            "holdfast ctl policy apply a.toml",
            "holdfast ctl key resolve demo order-1 --not-executed --reason x",
            "holdfast ctl conflict take 0-aa",
            "holdfast gateway --config g.toml --check",
            "holdfast gateway --upstream http://a:1 --check",
            "holdfast server --config h.toml --check",
            "holdfast ctl policy list --output json",
            "holdfast ctl policy show --revision 4 --policy charges",
            "holdfast ctl tenant create acme --home eu --max-keys 5 --max-bytes 10GiB --keys-per-second 9 --reason x",
            "holdfast ctl tenant set acme --no-max-keys --keys-per-second-per-client 9 --reason x",
            "holdfast ctl tenant close acme --reason x",
            "holdfast ctl tenant reopen acme --reason x --actor me",
            "holdfast ctl tenant list",
            "holdfast ctl tenant show acme",
            "holdfast ctl audit --since 7d --action close-tenant --output json",
            "holdfast ctl audit --after a.jsonl --after b.jsonl",
            "holdfast ctl rotate-cluster-key --reason x --actor me",
            "holdfast ctl clock accept --reason x",
            "holdfast ctl members replace 2 --with 4 --reason x",
            "holdfast server --region-file /r.toml --node-id 2",
            "holdfast server --join 10.0.0.1:7401,10.0.0.2:7401 --peer-listen 10.0.0.4:7401",
            "holdfast bench --concurrency 256 --duration 10s --warmup 2s --rate 5000 --output json",
            "holdfast bench --cycles 1000",
            "holdfast ctl plan capacity --file deploy/capacity/payments.toml --output json",
            "holdfast ctl plan capacity --metrics http://127.0.0.1:7400 --metrics a.txt --over 60s --peak-factor 6",
        ];
        for line in good {
            assert!(parse(line).is_ok(), "{line}: {:?}", parse(line).err());
        }
        let bad = [
            "holdfast",
            "holdfast serve",
            "holdfast dev --severity urgent",
            "holdfast gateway",
            "holdfast gateway --embedded",
            "holdfast gateway --config g.toml --upstream http://a:1",
            "holdfast gateway --upstream http://a:1 --data-dir /d",
            "holdfast gateway --upstream http://a:1 --embedded --nodes a:1",
            "holdfast restore --data-dir /d",
            "holdfast restore --data-dir /d --gone one --reason x",
            "holdfast restore --from backup.tar --reason x",
            "holdfast restore --check backup.tar --data-dir /d",
            "holdfast restore --check",
            "holdfast ctl backup --max-speed fast",
            "holdfast drill --failover eu",
            "holdfast drill --every 30s",
            "holdfast drill --json --output text",
            "holdfast ctl status --output csv",
            "holdfast governance due --tenant acme",
            "holdfast governance report --days 7",
            "holdfast dev --listen 7400",
            "holdfast server --drain-ms soon",
            "holdfast ctl members replace 2",
            "holdfast ctl transfer --partition 3",
            "holdfast ctl key resolve demo order-1 --actor me --reason x",
            "holdfast ctl key resolve demo order-1 --not-executed --executed-status 200 --actor me --reason x",
            "holdfast ctl key resolve demo order-1 --not-executed --header a:b --actor me --reason x",
            "holdfast ctl key resolve demo order-1 --executed-status 99 --actor me --reason x",
            "holdfast ctl key resolve demo order-1 --not-executed --actor me",
            "holdfast ctl policy lint",
            "holdfast ctl policy explain --file a.toml",
            "holdfast ctl policy explain /v1/charges --tenant a/b --file a.toml",
            "holdfast ctl policy diff",
            "holdfast ctl policy diff a.toml b.toml c.toml",
            "holdfast ctl policy apply --reason x",
            "holdfast ctl policy show --revision last",
            "holdfast ctl tenant create acme",
            "holdfast ctl tenant create a/b --reason x",
            "holdfast ctl tenant create acme --max-keys 0 --reason x",
            "holdfast ctl tenant create acme --max-bytes 10GB --reason x",
            "holdfast ctl tenant set acme --reason x",
            "holdfast ctl tenant set acme --max-keys 5 --no-max-keys --reason x",
            "holdfast ctl tenant close acme",
            "holdfast ctl audit --action policies",
            "holdfast ctl audit --since yesterday",
            "holdfast ctl audit --since 1d --after a.jsonl",
            "holdfast ctl plan",
            "holdfast ctl plan capacity",
            "holdfast ctl plan capacity --file a.toml --metrics b.txt",
            "holdfast ctl plan capacity --file a.toml --print-file",
            "holdfast ctl plan capacity --metrics b.txt --over 5",
            "holdfast bench --cycles 10 --duration 1s",
            "holdfast bench --concurrency 0",
            "holdfast bench --body-bytes 1048577",
            "holdfast bench --duration 10",
        ];
        for line in bad {
            let code = parse(line).map_or_else(|error| error.exit_code(), |_| 0);
            assert_eq!(code, i32::from(Exit::Usage.code()), "{line}");
        }
    }
}

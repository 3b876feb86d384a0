//! Generates docs/reference/configuration.md from [`Settings`]. The test fails when the page is outdated, and
//! `REWRITE=1` writes it.

use std::fmt::Write as _;

use crate::cli::settings::{Settings, bounds};

const HEAD: &str = "\
# Configuration

<!-- Generated from src/cli/settings by `REWRITE=1 make test ARGS=configuration_reference`. Do not edit. -->

`holdfast server --config FILE` reads these settings from the top level of a TOML file. Each can also be set by an
environment variable and by a flag. The flag takes precedence over the variable, and the variable over the file. If the
file has an unknown name, or values are invalid or contradict each other, the node names them and exits with code 2.

`holdfast dev` does not read these settings: `holdfast dev --help` lists its flags.

```toml
# The minimum for a server.
data_dir = \"/var/lib/holdfast\"
region = \"eu\"
```

A node gets its cluster configuration from one of three sources:

* the settings `region`, `partitions` and `homes`, for a single-node cluster;
* the **region file** that `region_file` names, for the founding nodes of a larger cluster;
* the members that `join` names, for a node that is added later.

A setting that contradicts the region file or the members is refused, with both values.

```toml
# A region file, the same on all of its nodes.
cluster_id = \"payments-eu\"   # 1-64 of a-z 0-9 -, chosen once
region = \"eu\"
partitions = 4               # cannot be changed later
homes = [\"eu\"]               # default: the region; cannot be changed later

[[node]]                     # one for each node, 1 to 9
id = 1                       # its node_id
api = \"10.0.0.1:7400\"        # where clients reach it
peer = \"10.0.0.1:7401\"       # where the other nodes reach it
```

Runbooks: [create a region](../operations/make-a-region.md), [add a node](../operations/members.md).

| setting | meaning | default | bounds | flag | environment |
|---|---|---|---|---|---|
";

/// Describes the value of a setting that is not set and has no fixed default.
fn without_default(name: &str) -> &'static str {
    match name {
        "homes" => "the region",
        "tenants" => "that of the data directory; `registered` in a new one",
        "fingerprint_version" => "`2`",
        "root_key_file" | "root_key_command" => "none: no [encryption](../guides/personal-data.md)",
        "otlp_endpoint" => "none: no [traces](../guides/traces.md)",
        "console" => {
            "`act` with `auth = \"require\"`, else `read` on loopback, else `off`: see [the console](../guides/console.md)"
        }
        "checks_file" => "none: no [checks](../guides/checks.md)",
        "issuers_file" => "none: no [JWTs](access.md#jwts)",
        "block_cache_bytes" | "write_buffer_bytes" | "background_threads" => {
            "[follows the machine](../guides/capacity.md#what-a-node-uses-of-its-machine)"
        }
        "advertise" => "`listen`",
        "peer_advertise" => "`peer_listen`",
        "tls" | "peer_tls" => "`require` if one of its files is set, else `off`: see [TLS](tls.md)",
        "peer_listen" | "region_file" | "join" | "peer_names" | "console_hosts" => "none",
        file if file.contains("tls_") => "none",
        _ => "none: must be set",
    }
}

/// Generates the page.
fn page() -> String {
    let mut text = HEAD.to_owned();
    for argument in Settings::arguments() {
        let name = argument.get_id().as_str();
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        let default = match Settings::default_text(name) {
            Some(default) => format!("`{default}`"),
            None => without_default(name).to_owned(),
        };
        let bounds = bounds::of(name).map_or_else(String::new, |bounds| bounds.to_string());
        let flag = argument.get_long().unwrap_or_default();
        let variable = argument.get_env().and_then(|env| env.to_str()).unwrap_or_default();
        let _infallible = writeln!(text, "| `{name}` | {help}. | {default} | {bounds} | `--{flag}` | `{variable}` |");
    }
    text
}

#[test]
fn configuration_reference() -> anyhow::Result<()> {
    crate::base::golden_files::check("docs/reference/configuration.md", &page())
}

#[test]
fn the_examples_of_the_page_are_enough() -> anyhow::Result<()> {
    let example = HEAD.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap_or_default();
    crate::cli::settings::resolve::resolve(toml::from_str(example)?)?;
    let region = HEAD.split("```toml\n").nth(2).and_then(|rest| rest.split("```").next()).unwrap_or_default();
    crate::cli::settings::region_file::parse(std::path::Path::new("example"), region)?;
    Ok(())
}

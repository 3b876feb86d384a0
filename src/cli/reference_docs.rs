//! Generates docs/reference/cli.md from the help of the commands. The test fails when the page is outdated, and
//! `REWRITE=1` writes it.

use clap::{Arg, Command};

use crate::cli::command;

const HEAD: &str = "\
# Command line

<!-- Generated from src/cli by `REWRITE=1 make test ARGS=cli_reference`. Do not edit. -->

## Common flags

Each command names those that it takes. The flags for TLS and access also apply to its subcommands.
";

/// A command that has all common flags, and no other flag.
const WITH_COMMON_FLAGS: [&str; 3] = ["ctl", "tenant", "close"];

fn page() -> String {
    let mut command = command().term_width(100).version("<version>");
    command.build();
    let model = WITH_COMMON_FLAGS.iter().try_fold(&command, |parent, name| parent.find_subcommand(*name));
    let model = model.expect("the command exists").clone();
    let common: Vec<Arg> = model.get_arguments().filter(|flag| !flag.is_positional()).cloned().collect();
    let mut page = HEAD.to_owned();
    page.push_str(&help_without(model.help_template("{all-args}"), Arg::is_positional));
    section(&mut command, "holdfast", &common, &mut page);
    page
}

/// Adds a command, followed by its subcommands.
fn section(command: &mut Command, path: &str, common: &[Arg], page: &mut String) {
    let is_common = |flag: &Arg| common.iter().any(|other| is_same(flag, other));
    let is_inherited =
        |flag: &Arg| path.split(' ').count() > 2 && flag.is_global_set() && flag.get_help_heading().is_some();
    // Hidden flags would be missing from the usage.
    let usage = command.render_usage().to_string();
    let shown = command.clone().override_usage(usage.trim_start_matches("Usage: ").to_owned());
    let help = help_without(shown, |flag| is_common(flag) || is_inherited(flag));
    // tests/tidy reads these names, to check that no command loses a released flag.
    let mut names = Vec::new();
    for flag in command.get_arguments().filter(|flag| is_common(flag) && !is_inherited(flag)) {
        names.extend(flag.get_short().map(|short| format!("`-{short}`")));
        names.extend(flag.get_long().map(|long| format!("`--{long}`")));
    }
    page.push_str(&format!("\n## `{path}`\n{help}\n[Common flags](#common-flags): {}\n", names.join(" ")));
    for subcommand in command.get_subcommands_mut().filter(|subcommand| subcommand.get_name() != "help") {
        let path = format!("{path} {}", subcommand.get_name());
        section(subcommand, &path, common, page);
    }
}

/// Whether one description fits both flags. clap words that of `--help` in two ways.
fn is_same(one: &Arg, other: &Arg) -> bool {
    let described = |flag: &Arg| {
        let texts = [flag.get_help(), flag.get_long_help()].map(|text| text.map(ToString::to_string));
        (texts, flag.get_default_values().to_vec(), flag.get_possible_values())
    };
    one.get_long() == other.get_long() && (one.get_long() == Some("help") || described(one) == described(other))
}

/// The help of a command, as a code block.
fn help_without(command: Command, is_omitted: impl Fn(&Arg) -> bool) -> String {
    let mut shown = command.mut_args(|flag| if is_omitted(&flag) { flag.hide(true) } else { flag });
    let help = shown.render_long_help().to_string();
    let help: Vec<&str> = help.lines().map(str::trim_end).collect();
    format!("\n```text\n{}\n```\n", help.join("\n").trim_end().replace("\n\n\n", "\n\n"))
}

#[test]
fn cli_reference() -> anyhow::Result<()> {
    crate::base::golden_files::check("docs/reference/cli.md", &page())
}

#[test]
fn every_command_has_help_that_says_what_it_does() {
    let page = page();
    let commands = [
        "holdfast",
        "holdfast dev",
        "holdfast server",
        "holdfast ctl",
        "holdfast ctl status",
        "holdfast ctl key",
        "holdfast ctl key show",
        "holdfast ctl key history",
        "holdfast ctl key resolve",
        "holdfast ctl members",
        "holdfast ctl members promote",
        "holdfast ctl members remove",
        "holdfast ctl members replace",
        "holdfast ctl transfer",
        "holdfast ctl snapshot",
        "holdfast ctl rotate-cluster-key",
        "holdfast ctl clock accept",
        "holdfast ctl policy",
        "holdfast ctl policy lint",
        "holdfast ctl policy explain",
        "holdfast ctl policy diff",
        "holdfast ctl policy apply",
        "holdfast ctl policy list",
        "holdfast ctl policy show",
        "holdfast ctl policy schema",
        "holdfast ctl tenant create",
        "holdfast ctl tenant set",
        "holdfast ctl tenant close",
        "holdfast ctl tenant reopen",
        "holdfast ctl tenant list",
        "holdfast ctl tenant show",
        "holdfast ctl audit",
        "holdfast ctl backup",
        "holdfast ctl plan",
        "holdfast ctl plan capacity",
        "holdfast restore",
        "holdfast drill",
        "holdfast bench",
    ];
    for command in commands {
        let help = page.split(&format!("\n## `{command}`\n")).nth(1).unwrap_or_default();
        let about = help.lines().nth(2).unwrap_or_default();
        assert!(about.len() > 15 && !about.starts_with("Usage:"), "{command}: {about:?}");
    }
}

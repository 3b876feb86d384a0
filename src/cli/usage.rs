//! Makes a command line work in the order in which its usage line has it.
//!
//! A usage line has the operand last. A flag that takes several files would take the operand too, as in
//! `holdfast openapi --policies a.toml api.yaml`, and clap would report it as missing.

use std::ffi::OsString;

use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Command};

/// Parses the arguments. If an operand is missing, the last value of a list is tried as that operand.
pub(super) fn matches(mut command: Command, arguments: &[OsString]) -> Result<ArgMatches, clap::Error> {
    let error = match command.try_get_matches_from_mut(arguments) {
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => error,
        parsed => return parsed,
    };
    let flags = list_flags(&command);
    let lists = arguments.iter().enumerate().filter(|(_, argument)| flags.contains(argument));
    let lists: Vec<usize> = lists.map(|(at, _)| at).collect();
    match lists.iter().rev().find_map(|at| with_operand_first(arguments, *lists.first()?, *at)) {
        Some(reordered) => command.try_get_matches_from_mut(reordered),
        None => Err(error),
    }
}

/// The flags of all commands that take several values, with their hyphens.
fn list_flags(command: &Command) -> Vec<OsString> {
    let own = command.get_arguments().filter(|flag| takes_list(flag)).filter_map(Arg::get_long);
    own.map(|name| format!("--{name}").into()).chain(command.get_subcommands().flat_map(list_flags)).collect()
}

fn takes_list(flag: &Arg) -> bool {
    flag.get_num_args().is_some_and(|count| count.max_values() > 1)
}

/// Moves the last value of `flag` before the `first` list, which could take it too. Both are places among the arguments.
/// `None` if the value is the only one, or a policy file.
fn with_operand_first(arguments: &[OsString], first: usize, flag: usize) -> Option<Vec<OsString>> {
    let is_value = |argument: &&OsString| *argument == "-" || !argument.as_encoded_bytes().starts_with(b"-");
    let count = arguments.iter().skip(flag + 1).take_while(is_value).count();
    // Any text can be an endpoint. If the user has forgotten it, `policy explain` must not explain a file's name.
    let is_operand = count > 1 && !arguments.get(flag + count)?.as_encoded_bytes().ends_with(b".toml");
    let mut reordered = arguments.to_vec();
    reordered.get_mut(first..=flag + count)?.rotate_right(1);
    is_operand.then_some(reordered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{command, parse_arguments};

    const SAMPLES: [&str; 10] =
        ["a", "1", "201", "10s", "1h", "1GiB", "viewer", "policy", "127.0.0.1:1", "http://127.0.0.1:1"];

    /// A value that the argument accepts.
    fn sample(argument: &Arg) -> String {
        let alone = Command::new("alone").arg(Arg::new("value").value_parser(argument.get_value_parser().clone()));
        let named = argument.get_possible_values().into_iter().map(|value| value.get_name().to_owned());
        let mut samples = named.chain(SAMPLES.map(str::to_owned));
        let accepted = samples.find(|sample| alone.clone().try_get_matches_from(["alone", sample]).is_ok());
        accepted.unwrap_or_else(|| panic!("add a sample for {argument}"))
    }

    /// What a user could type for each part of a usage line, such as `--to <NODE>` or `<--key <KEY>|--all-keys>`.
    fn spellings(command: &Command, mut usage: &str) -> Vec<Vec<String>> {
        let typed = |argument: &Arg| {
            let flag = argument.get_long().map(|name| format!("--{name}"));
            let value = argument.get_action().takes_values().then(|| sample(argument));
            flag.into_iter().chain(value).collect::<Vec<_>>().join(" ")
        };
        let mut operands = command.get_positionals();
        let flag = |text: &str| {
            let name = text.trim_start_matches('-').split([' ', '>']).next();
            command.get_arguments().find(|flag| flag.get_long() == name).unwrap_or_else(|| panic!("no flag {text}"))
        };
        let mut parts = Vec::new();
        while !usage.is_empty() {
            let end = usage.match_indices(' ').map(|(at, _)| at).find(|at| {
                let (part, _) = usage.split_at(*at);
                let lacks_value =
                    part.starts_with("--") && !part.contains(' ') && flag(part).get_action().takes_values();
                part.matches('<').count() == part.matches('>').count() && !lacks_value
            });
            let (part, rest) = usage.split_at(end.unwrap_or(usage.len()));
            usage = rest.trim_start();
            parts.push(if part == "[OPTIONS]" {
                // Only a flag whose number of values varies can change how the rest of the line is read.
                let varies =
                    |flag: &&Arg| flag.get_num_args().is_some_and(|count| count.min_values() < count.max_values());
                let lists = command.get_opts().filter(varies).filter(|flag| !flag.is_require_equals_set());
                lists.map(typed).chain([String::new()]).collect()
            } else if part.starts_with("<--") {
                part.trim_start_matches('<').split("|--").map(|choice| typed(flag(choice))).collect()
            } else if part.starts_with("--") {
                vec![typed(flag(part))]
            } else if part == "[COMMAND]" {
                vec![String::new()]
            } else if part.starts_with(['<', '[']) {
                vec![typed(operands.next().unwrap_or_else(|| panic!("no operand {part}")))]
            } else {
                vec![part.to_owned()]
            });
        }
        parts
    }

    /// All command lines that the usage of a command and of its subcommands stands for.
    fn lines(command: &mut Command) -> Vec<String> {
        let (usage, mut all) = (command.render_usage().to_string(), Vec::new());
        for usage in usage.trim_start_matches("Usage:").lines().filter(|line| !line.contains("<COMMAND>")) {
            all.extend(spellings(command, usage.trim()).iter().fold(vec![String::new()], |lines, choices| {
                lines.iter().flat_map(|line| choices.iter().map(move |choice| format!("{line} {choice}"))).collect()
            }));
        }
        all.extend(command.get_subcommands_mut().filter(|inner| inner.get_name() != "help").flat_map(lines));
        all
    }

    fn parse(line: &str) -> Result<String, ErrorKind> {
        let parsed = parse_arguments(line.split_whitespace().map(OsString::from));
        parsed.map(|cli| format!("{cli:?}")).map_err(|error| error.kind())
    }

    #[test]
    fn every_usage_line_works_as_it_is_printed() {
        let mut command = command();
        command.build();
        let lines = lines(&mut command);
        assert!(lines.len() > 80, "{lines:#?}");
        let refused: Vec<_> = lines.iter().filter_map(|line| Some((line, parse(line).err()?))).collect();
        assert!(refused.is_empty(), "{refused:#?}");
    }

    #[test]
    fn an_operand_after_a_list_means_what_it_means_before_it() {
        for (command, operand, list, rest) in [
            ("openapi", "api.yaml", "--policies a.toml b.toml", "--check"),
            ("openapi", "-", "--policies a.toml", ""),
            ("ctl policy explain", "charge", "--file a.toml b.toml", "--file c.toml d.toml"),
        ] {
            let expected = parse(&format!("holdfast {command} {operand} {list} {rest}")).unwrap();
            assert_eq!(parse(&format!("holdfast {command} {list} {operand} {rest}")), Ok(expected));
            assert_eq!(parse(&format!("holdfast {command} {list} {rest}")), Err(ErrorKind::MissingRequiredArgument));
        }
    }
}

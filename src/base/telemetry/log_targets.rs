//! Logs name a module without its folder: `holdfast::raft` for `holdfast::consensus::raft`. Operators have these names
//! in filters and queries, so they do not follow the layout of the sources.

use std::io;

use tracing::Metadata;
use tracing_subscriber::fmt::MakeWriter;

/// The beginning of a module's path, and what logs have in its place.
const PREFIXES: [(&str, &str); 7] = [
    ("holdfast::base::", "holdfast::"),
    ("holdfast::cli::settings", "holdfast::settings"),
    ("holdfast::consensus::", "holdfast::"),
    ("holdfast::reports::", "holdfast::"),
    ("holdfast::rules::", "holdfast::"),
    ("holdfast::serving::", "holdfast::"),
    ("holdfast::storage::", "holdfast::"),
];

/// Repeats each directive of a filter for the paths that its target may stand for.
pub(super) fn with_module_paths(filter: &str) -> String {
    let mut directives = vec![filter.to_owned()];
    for directive in filter.split(',').map(str::trim) {
        let with_path = |(path, logged): (&str, &str)| Some([path, directive.strip_prefix(logged)?].concat());
        directives.extend(PREFIXES.into_iter().filter_map(with_path));
    }
    directives.join(",")
}

/// Writes log lines with their targets renamed. The formatters have no option for that.
pub(super) struct RenamedTargets<M>(pub(super) M);

/// Writes the line of one event, which the formatter passes in one call.
pub(super) struct LineWriter<W> {
    output: W,
    /// The event's module path, and its name in logs.
    renaming: Option<(String, String)>,
}

impl<'a, M: MakeWriter<'a>> MakeWriter<'a> for RenamedTargets<M> {
    type Writer = LineWriter<M::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        LineWriter { output: self.0.make_writer(), renaming: None }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        let target = event.target();
        let name = PREFIXES.into_iter().find_map(|(path, logged)| Some([logged, target.strip_prefix(path)?].concat()));
        LineWriter { output: self.0.make_writer(), renaming: name.map(|name| (target.to_owned(), name)) }
    }
}

impl<W: io::Write> io::Write for LineWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match &self.renaming {
            Some((path, name)) => {
                self.output.write_all(String::from_utf8_lossy(line).replace(path, name).as_bytes())?
            }
            None => self.output.write_all(line)?,
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::telemetry::LogFilter;

    /// The targets in a JSON log with this filter.
    fn logged(filter: &str) -> Vec<serde_json::Value> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let logger = tracing_subscriber::fmt().json().with_env_filter(filter.parse::<LogFilter>().unwrap().0);
        tracing::subscriber::with_default(logger.with_writer(RenamedTargets(file.reopen().unwrap())).finish(), || {
            tracing::info!(target: "holdfast::consensus::raft::group", "an event");
            tracing::info!(target: "holdfast::cli::settings::root_keys", "an event");
            tracing::info!(target: "holdfast::region", "an event");
        });
        let lines = std::fs::read_to_string(file).unwrap();
        lines.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap()["target"].take()).collect()
    }

    #[test]
    fn filters_and_lines_keep_the_released_names_of_modules() {
        let [raft, settings, region] = ["holdfast::raft::group", "holdfast::settings::root_keys", "holdfast::region"];
        assert_eq!(logged("holdfast=info"), [raft, settings, region]);
        assert_eq!(logged("warn,holdfast::raft=debug,holdfast::settings"), [raft, settings]);
        assert_eq!(logged("info,holdfast::raft=debug,holdfast::raft::group=off"), [settings, region]);
        assert_eq!(logged("holdfast::r"), [raft, region]);
        assert_eq!(logged("holdfast::consensus=info"), [raft]);
    }
}

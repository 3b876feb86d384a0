//! Logs on stderr, [`metrics`] and [`traces`]. Every log message is a constant with fields. Bodies and secrets are
//! never fields, and a key is one only where it will be held.

mod log_targets;
mod log_throttle;
pub mod metrics;
pub(crate) mod traces;

use std::fmt;
use std::io::IsTerminal as _;
use std::str::FromStr;
use std::sync::{Mutex, OnceLock, PoisonError};

use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::EnvFilter;

pub(crate) use self::log_throttle::LogThrottle;

/// The thread that writes the log. Dropping the guard waits for the remaining lines.
static LOG_WRITER: Mutex<Option<WorkerGuard>> = Mutex::new(None);
/// Counts the lines that the thread had no room for.
static DROPPED_LINES: OnceLock<ErrorCounter> = OnceLock::new();

/// The git commit that the process was built from.
static COMMIT: OnceLock<&str> = OnceLock::new();

/// Sets the git commit that the process was built from. Only the entry point knows it, so that a new commit does not
/// compile this crate again.
pub fn set_commit(commit: &'static str) {
    // Called once, before anything reads it.
    let _ = COMMIT.set(commit);
}

/// The git commit that the process was built from, or `unknown`.
#[must_use]
pub(crate) fn commit() -> &'static str {
    COMMIT.get().copied().unwrap_or("unknown")
}

/// Format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum LogFormat {
    /// For people: one line for each event.
    #[default]
    Text,
    /// For log collectors: one JSON object for each event.
    Json,
}

impl LogFormat {
    /// Every format, in the order of the documentation.
    pub(crate) const ALL: [Self; 2] = [Self::Text, Self::Json];

    /// Name of the format in settings.
    #[must_use]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Json => "json",
        }
    }
}

impl fmt::Display for LogFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for LogFormat {
    type Err = LogError;

    fn from_str(text: &str) -> Result<Self, LogError> {
        let found = Self::ALL.into_iter().find(|format| format.name() == text);
        found.ok_or_else(|| LogError::Format { got: text.to_owned() })
    }
}

/// Why logging cannot be set up.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LogError {
    /// The format does not exist.
    #[error("{got:?} is not a log format: use text or json")]
    Format {
        /// The requested format.
        got: String,
    },
    /// The filter does not parse.
    #[error("{got:?} is not a log filter ({why}): use a level such as info, or directives such as info,holdfast=debug")]
    Filter {
        /// The requested filter.
        got: String,
        /// Message of the parser.
        why: String,
    },
    /// The process already has a logger.
    #[error("logging is already set up")]
    AlreadyInitialized,
}

/// A parsed filter: selects the logged events by module and level.
#[derive(Debug)]
pub(crate) struct LogFilter(EnvFilter);

impl FromStr for LogFilter {
    type Err = LogError;

    fn from_str(text: &str) -> Result<Self, LogError> {
        EnvFilter::try_new(log_targets::with_module_paths(text))
            .map(Self)
            .map_err(|why| LogError::Filter { got: text.to_owned(), why: why.to_string() })
    }
}

/// Writes the events that pass the filter to stderr, from now on and for the whole process. Colours are used only on a
/// terminal, and never if `NO_COLOR` is set (<https://no-color.org>).
///
/// A thread of its own writes the lines, and they are dropped while it is behind. Otherwise a full pipe that nobody reads
/// would stop every task that logs.
///
/// # Errors
/// When the process already has a logger.
pub(crate) fn init(filter: LogFilter, format: LogFormat) -> Result<(), LogError> {
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let writer = NonBlockingBuilder::default().buffered_lines_limit(super::limits::MAX_QUEUED_LOG_LINES);
    let (writer, guard) = writer.thread_name("holdfast-stderr").finish(std::io::stderr());
    let dropped_lines = writer.error_counter();
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter.0)
        .with_writer(log_targets::RenamedTargets(writer))
        .with_ansi(std::io::stderr().is_terminal() && !no_color)
        // Otherwise a failed write is reported on stderr, which panics if stderr is closed.
        .log_internal_errors(false);
    let set = match format {
        LogFormat::Text => builder.try_init(),
        LogFormat::Json => builder.json().flatten_event(true).try_init(),
    };
    set.map_err(|_| LogError::AlreadyInitialized)?;
    DROPPED_LINES.get_or_init(|| dropped_lines);
    *LOG_WRITER.lock().unwrap_or_else(PoisonError::into_inner) = Some(guard);
    Ok(())
}

/// Waits for up to a second until the log is written, and ends it. To be called before the process exits.
pub(crate) fn flush() {
    drop(LOG_WRITER.lock().unwrap_or_else(PoisonError::into_inner).take());
}

/// The number of log lines that were dropped because stderr did not take them.
fn dropped_log_lines() -> usize {
    DROPPED_LINES.get().map_or(0, ErrorCounter::dropped_lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_formats_and_filters_are_refused_with_valid_ones() {
        assert_eq!("json".parse::<LogFormat>().ok(), Some(LogFormat::Json));
        let error = "xml".parse::<LogFormat>().map_err(|error| error.to_string());
        assert_eq!(error, Err("\"xml\" is not a log format: use text or json".to_owned()));
        assert!("info,holdfast::raft=debug".parse::<LogFilter>().is_ok());
        let error = "holdfast=loud".parse::<LogFilter>().map(|_| ()).map_err(|error| error.to_string());
        assert!(error.is_err_and(|message| message.contains("holdfast=loud") && message.contains("info")));
    }
}

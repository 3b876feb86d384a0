//! The flags for traces of the commands that have no settings of a node: `dev` and `gateway`.

use crate::base::telemetry::traces::{SampleRatio, TraceSettings};
use crate::cli::exit::CommandError;
use crate::cli::settings::resolve::trace_settings;

/// Where traces go, and how many.
#[derive(Debug, clap::Args)]
pub(crate) struct TraceFlags {
    /// Collector that traces are sent to with OTLP over gRPC, such as `http://collector:4317`
    #[arg(long, env = "HOLDFAST_OTLP_ENDPOINT", hide_env_values = true, value_name = "URL")]
    otlp_endpoint: Option<String>,

    /// Share of the requests without a `traceparent` that are traced, from 0 to 1
    #[arg(long, env = "HOLDFAST_OTLP_RATIO", hide_env_values = true, value_name = "SHARE")]
    #[arg(default_value_t = SampleRatio::DEFAULT)]
    otlp_ratio: f64,
}

impl TraceFlags {
    /// The validated flags. `None` without a collector.
    ///
    /// # Errors
    /// If one is invalid.
    pub(crate) fn settings(&self) -> Result<Option<TraceSettings>, CommandError> {
        trace_settings(self.otlp_endpoint.clone(), Some(self.otlp_ratio)).map_err(CommandError::usage)
    }
}

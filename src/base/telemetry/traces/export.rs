//! Sends finished spans to a collector, with OTLP over gRPC. One task sends one batch at a time. No call waits for it:
//! spans that find the queue full, and batches that fail, are dropped and counted.

use std::str::FromStr;
use std::time::{Duration, UNIX_EPOCH};

use holdfast_client::tls::{ClientTls, GrpcConnector, TlsConnector, TlsError};
use http::Uri;
use opentelemetry::trace::{SpanContext, SpanKind, Status, TraceFlags, TraceState};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{ExporterBuildError, RetryPolicy, SpanExporter, WithTonicConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter as _, SpanLinks};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use super::{FinishedSpan, SpanRecord, TRACER, Tracer};
use crate::base::limits;
use crate::base::telemetry::{LogThrottle, metrics};

/// Pause after a batch that was not full, or that failed.
const BATCH_PAUSE: Duration = Duration::from_millis(500);
/// Time limit of one batch, including the connection.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a shutdown waits for the last spans.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// Shortest time between two warnings about the collector.
const LOG_WINDOW: Duration = Duration::from_secs(60);

/// Where spans go, and how many.
#[derive(Clone, Debug)]
pub(crate) struct TraceSettings {
    /// The collector.
    pub collector: CollectorUrl,
    /// The share of calls without a `traceparent` that are recorded.
    pub ratio: SampleRatio,
}

/// The address of a collector: `http://HOST:PORT` or `https://HOST:PORT`.
#[derive(Clone, Debug)]
pub(crate) struct CollectorUrl(Uri);

impl FromStr for CollectorUrl {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_plain = |url: &Uri| {
            matches!(url.scheme_str(), Some("http" | "https"))
                && url.host().is_some_and(|host| !host.is_empty())
                && url.path_and_query().is_none_or(|path| path == "/")
                && !text.contains('@')
        };
        let url = text.parse().ok().filter(is_plain);
        url.map(Self)
            .ok_or("write the address of the collector's gRPC port without a path, as in http://collector:4317")
    }
}

/// A share from 0 to 1.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SampleRatio(f64);

impl SampleRatio {
    /// The default of `otlp_ratio`.
    pub(crate) const DEFAULT: f64 = 0.01;

    /// Whether the trace with this random number is recorded.
    pub(super) fn includes(self, random: u64) -> bool {
        f64::from(random as u32) < self.0 * 2_f64.powi(32)
    }
}

impl FromStr for SampleRatio {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ratio = text.parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
        ratio.map(Self).ok_or("write a share from 0 to 1, such as 0.01")
    }
}

/// The process that the spans come from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Source<'a> {
    /// A node of the store.
    Node {
        /// Its region.
        region: &'a str,
        /// Its number.
        node_id: u64,
    },
    /// A gateway.
    Gateway,
}

/// Why spans cannot be exported.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportError {
    /// The TLS configuration is invalid.
    #[error("cannot set up TLS for the collector: {0}")]
    Tls(#[from] TlsError),
    /// A variable of OpenTelemetry is invalid.
    #[error("cannot export traces, check the variables OTEL_EXPORTER_OTLP_*: {0}")]
    Exporter(#[from] ExporterBuildError),
}

/// The task that sends spans.
#[derive(Debug)]
pub(crate) struct Exporter {
    stop: oneshot::Sender<()>,
    task: JoinSet<()>,
}

impl Exporter {
    /// Records spans from now on, for the whole process. Connects when the first one is finished.
    ///
    /// # Errors
    /// If the environment is invalid. A collector that does not respond is no error.
    pub(crate) fn start(settings: TraceSettings, source: Source<'_>) -> Result<Self, ExportError> {
        let TraceSettings { collector: CollectorUrl(url), ratio } = settings;
        let tls = (url.scheme_str() == Some("https")).then(|| TlsConnector::new(&ClientTls::default())).transpose()?;
        let endpoint = Endpoint::from(url).connect_timeout(EXPORT_TIMEOUT);
        let channel = endpoint.connect_with_connector_lazy(GrpcConnector::new(tls));
        let builder = SpanExporter::builder().with_tonic().with_channel(channel);
        let mut exporter = builder.with_retry_policy(RetryPolicy::disabled()).build()?;
        exporter.set_resource(&resource(source));
        let (finished, queue) = mpsc::channel(limits::MAX_QUEUED_SPANS);
        // A process has one exporter.
        let _ = TRACER.set(Tracer { ratio, finished });
        metrics::count_spans(0, true);
        let ((stop, stopped), mut task) = (oneshot::channel(), JoinSet::new());
        task.spawn(run(exporter, queue, stopped));
        Ok(Self { stop, task })
    }

    /// Sends the spans that are left, for a second at most.
    pub(crate) async fn shutdown(mut self) {
        drop(self.stop);
        let _dropped = timeout(FLUSH_TIMEOUT, self.task.join_next()).await;
    }
}

fn resource(source: Source<'_>) -> Resource {
    let resource = Resource::builder().with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    match source {
        Source::Node { region, node_id } => resource.with_service_name("holdfast").with_attributes([
            KeyValue::new("service.instance.id", node_id.to_string()),
            KeyValue::new("holdfast.region", region.to_owned()),
        ]),
        Source::Gateway => resource.with_service_name("holdfast-gateway"),
    }
    .build()
}

async fn run(exporter: SpanExporter, mut queue: mpsc::Receiver<FinishedSpan>, mut stopped: oneshot::Receiver<()>) {
    let mut warnings = LogThrottle::new(LOG_WINDOW);
    loop {
        let spans = std::iter::from_fn(|| queue.try_recv().ok());
        let batch: Vec<SpanData> = spans.take(limits::MAX_SPANS_PER_EXPORT).map(span_data).collect();
        let count = batch.len();
        let sent = if count == 0 { Ok(()) } else { send(&exporter, batch).await };
        metrics::count_spans(count, sent.is_ok());
        if let Err(error) = &sent
            && warnings.count().is_some()
        {
            tracing::warn!(error, "the collector does not take spans: they are dropped");
        }
        if count == limits::MAX_SPANS_PER_EXPORT && sent.is_ok() {
            continue;
        }
        if queue.is_closed() {
            return;
        }
        if timeout(BATCH_PAUSE, &mut stopped).await.is_ok() {
            queue.close();
        }
    }
}

async fn send(exporter: &SpanExporter, batch: Vec<SpanData>) -> Result<(), String> {
    tokio::select! {
        sent = exporter.export(batch) => sent.map_err(|error| error.to_string()),
        () = sleep(EXPORT_TIMEOUT) => Err(format!("no response within {EXPORT_TIMEOUT:?}")),
    }
}

fn span_data(span: FinishedSpan) -> SpanData {
    let FinishedSpan { record, ended_since_epoch, duration, is_error } = span;
    let SpanRecord { name, kind, context, parent_id, started: _, attributes } = *record;
    let (trace_id, span_id) = (context.trace_id.into(), context.span_id.into());
    SpanData {
        span_context: SpanContext::new(trace_id, span_id, TraceFlags::SAMPLED, false, TraceState::NONE),
        parent_span_id: parent_id.into(),
        parent_span_is_remote: kind == SpanKind::Server && parent_id != 0,
        span_kind: kind,
        name: name.into(),
        start_time: UNIX_EPOCH + ended_since_epoch.saturating_sub(duration),
        end_time: UNIX_EPOCH + ended_since_epoch,
        attributes,
        dropped_attributes_count: 0,
        events: SpanEvents::default(),
        links: SpanLinks::default(),
        status: if is_error { Status::error("") } else { Status::Unset },
        instrumentation_scope: InstrumentationScope::builder("holdfast").build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_collector_is_a_scheme_and_a_host() {
        for valid in ["http://collector:4317", "https://otlp.example.com", "http://[::1]:4317/"] {
            assert!(valid.parse::<CollectorUrl>().is_ok(), "{valid}");
        }
        for invalid in ["", "collector:4317", "grpc://c:4317", "http://c:4318/v1/traces", "http://u:p@c", "http://:1"] {
            assert!(invalid.parse::<CollectorUrl>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn the_ratio_is_the_share_of_recorded_traces() {
        let recorded = |ratio: &str| {
            let ratio: SampleRatio = ratio.parse().unwrap();
            (0..100_000).filter(|_| ratio.includes(super::super::random_id())).count()
        };
        assert_eq!((recorded("0"), recorded("1")), (0, 100_000));
        assert!((700..1_300).contains(&recorded("0.01")));
        assert!(["-0.1", "1.1", "NaN", "1%"].iter().all(|text| text.parse::<SampleRatio>().is_err()));
    }
}

//! Spans of sampled calls. The parent of a span is the trace context of its task; `export` sends finished spans to a
//! collector. Without a collector there are no spans, and contexts are passed on as they came.
//!
//! Spans are made by hand, and not from those of `tracing`: a call that is not sampled costs one comparison at each place,
//! and the attributes are exactly those that are set here. None is a key, a token or a part of a body.

mod export;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use holdfast_client::trace::TraceContext;
pub(crate) use opentelemetry::trace::SpanKind;
use opentelemetry::{KeyValue, Value};
use tokio::sync::mpsc;

pub(crate) use self::export::Source;
pub(crate) use self::export::{Exporter, SampleRatio, TraceSettings};
use crate::base::clock::{self, Monotonic};
use crate::base::telemetry::metrics;

/// Set once, if the process exports spans.
static TRACER: OnceLock<Tracer> = OnceLock::new();

struct Tracer {
    ratio: SampleRatio,
    finished: mpsc::Sender<FinishedSpan>,
}

/// A running span. If it is dropped before [`Span::end`], its outcome is `cancelled`.
#[derive(Debug)]
pub(crate) struct Span(Option<Box<SpanRecord>>);

#[derive(Debug)]
struct SpanRecord {
    name: &'static str,
    kind: SpanKind,
    context: TraceContext,
    /// 0 for the first span of a trace.
    parent_id: u64,
    started: Monotonic,
    attributes: Vec<KeyValue>,
}

struct FinishedSpan {
    record: Box<SpanRecord>,
    ended_since_epoch: Duration,
    duration: Duration,
    is_error: bool,
}

impl Span {
    /// Begins a span where a call enters the process. The caller's decision on sampling holds; without one, the ratio
    /// decides whether a new trace is recorded. Also returns the context for the call.
    #[must_use]
    pub(crate) fn entry(name: &'static str, caller: Option<TraceContext>) -> (Option<Self>, Option<TraceContext>) {
        let Some(tracer) = TRACER.get() else { return (None, caller) };
        let parent = caller.unwrap_or_else(|| {
            let (high, low) = (random_id(), random_id());
            let trace_id = u128::from(high) << 64 | u128::from(low);
            TraceContext { trace_id, span_id: 0, is_sampled: tracer.ratio.includes(low) }
        });
        match Self::below(parent, name, SpanKind::Server) {
            Some(span) => {
                let context = span.context();
                (Some(span), context)
            }
            // The next process gets the decision too, so that it does not record a part of the trace.
            None => (None, caller.or_else(|| Some(TraceContext { span_id: random_id(), ..parent }))),
        }
    }

    /// Begins a span below the context of this task. `None` unless that is recorded.
    #[must_use]
    pub(crate) fn child(name: &'static str, kind: SpanKind) -> Option<Self> {
        TRACER.get()?;
        Self::below(TraceContext::current()?, name, kind)
    }

    /// Begins a span below `parent`. `None` unless that is recorded.
    #[must_use]
    pub(crate) fn below(parent: TraceContext, name: &'static str, kind: SpanKind) -> Option<Self> {
        TRACER.get().filter(|_| parent.is_sampled)?;
        let context = TraceContext { span_id: random_id(), ..parent };
        let (parent_id, started) = (parent.span_id, clock::monotonic());
        Some(Self(Some(Box::new(SpanRecord { name, kind, context, parent_id, started, attributes: Vec::new() }))))
    }

    /// The context of spans below this one.
    #[must_use]
    pub(crate) fn context(&self) -> Option<TraceContext> {
        self.0.as_ref().map(|record| record.context)
    }

    /// Adds an attribute.
    #[must_use]
    pub(crate) fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        if let Some(record) = &mut self.0 {
            record.attributes.push(KeyValue::new(name, value));
        }
        self
    }

    /// Ends the span. `is_error`: Holdfast failed, as opposed to an answer that refuses.
    pub(crate) fn end(mut self, outcome: &'static str, is_error: bool) {
        self.finish(outcome, is_error);
    }

    /// Ends the span of a step that has no outcomes of its own.
    pub(crate) fn end_step(self, has_succeeded: bool) {
        self.end(if has_succeeded { "done" } else { "failed" }, !has_succeeded);
    }

    fn finish(&mut self, outcome: &'static str, is_error: bool) {
        let (Some(mut record), Some(tracer)) = (self.0.take(), TRACER.get()) else { return };
        record.attributes.push(KeyValue::new("holdfast.outcome", outcome));
        let (ended_since_epoch, duration) = (clock::wall_since_epoch(), clock::monotonic().since(record.started));
        if tracer.finished.try_send(FinishedSpan { record, ended_since_epoch, duration, is_error }).is_err() {
            metrics::count_spans(1, false);
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        self.finish("cancelled", false);
    }
}

/// Whether the call of this task is recorded.
#[must_use]
pub(crate) fn is_recording() -> bool {
    TRACER.get().is_some() && TraceContext::current().is_some_and(|context| context.is_sampled)
}

/// The context for what runs below a span. That of this task if there is no span.
#[must_use]
pub(crate) fn context_below(span: Option<&Span>) -> Option<TraceContext> {
    span.map_or_else(TraceContext::current, Span::context)
}

/// A number that is not 0, and that no other process is likely to use. It decides nothing about a key.
fn random_id() -> u64 {
    static KEYS: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    static NEXT: AtomicU64 = AtomicU64::new(0);
    KEYS.hash_one(NEXT.fetch_add(1, Ordering::Relaxed)).max(1)
}

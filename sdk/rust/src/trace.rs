//! The place of a call in a distributed trace: the `traceparent` header of W3C Trace Context
//! (<https://www.w3.org/TR/trace-context/>).
//!
//! The client sends the context of its task with every call on a key, so that the spans of the store become part of the
//! caller's trace. The layer takes it from the request. Deliberately absent: spans of the client itself.
//!
//! ```no_run
//! use holdfast_client::client::{Client, Reserve};
//! use holdfast_client::trace::{self, TraceContext};
//!
//! # async fn job(client: Client, traceparent: &str) {
//! let reserve = client.reserve(Reserve::new("shop", "invoice-7").digest("what is to be paid"));
//! let outcome = trace::scope(TraceContext::parse(traceparent), reserve).await;
//! # }
//! ```

use std::fmt;

use http::HeaderMap;

/// Name of the header, also in gRPC metadata.
pub const TRACEPARENT: &str = "traceparent";

tokio::task_local! {
    static CURRENT: Option<TraceContext>;
}

/// A span of a trace. Displayed as the value of a `traceparent` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace. Never 0.
    pub trace_id: u128,
    /// The span that is the parent of what follows. Never 0.
    pub span_id: u64,
    /// Whether the trace is recorded.
    pub is_sampled: bool,
}

impl TraceContext {
    /// Parses a `traceparent`. `None` if it is invalid. Versions after 00 may have further parts.
    #[must_use]
    pub fn parse(traceparent: &str) -> Option<Self> {
        let mut parts = traceparent.split('-');
        let mut next = |digits| hex_number(parts.next()?, digits);
        let (version, trace_id, span_id, flags) = (next(2)?, next(32)?, next(16)?, next(2)?);
        let is_valid = version != 0xff && (version != 0 || parts.next().is_none()) && trace_id != 0 && span_id != 0;
        is_valid.then_some(Self { trace_id, span_id: u64::try_from(span_id).ok()?, is_sampled: flags & 1 == 1 })
    }

    /// The context of a request, if it has a valid `traceparent`.
    #[must_use]
    pub fn from_headers(headers: &HeaderMap) -> Option<Self> {
        Self::parse(headers.get(TRACEPARENT)?.to_str().ok()?)
    }

    /// The context of the innermost [`scope`] of this task.
    #[must_use]
    pub fn current() -> Option<Self> {
        CURRENT.try_get().ok().flatten()
    }
}

impl fmt::Display for TraceContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.span_id, u8::from(self.is_sampled))
    }
}

/// Runs `future` with `context` as the current one. Tasks that it spawns do not inherit it.
pub fn scope<F: Future>(context: Option<TraceContext>, future: F) -> impl Future<Output = F::Output> {
    CURRENT.scope(context, future)
}

fn hex_number(text: &str, digits: usize) -> Option<u128> {
    let is_hex = text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    u128::from_str_radix(text, 16).ok().filter(|_| is_hex)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_a_valid_header_names_a_trace() {
        let trace_id = 0x4bf9_2f35_77b3_4da6_a3ce_929d_0e0e_4736;
        let context = Some(TraceContext { trace_id, span_id: 0x00f0_67aa_0ba9_02b7, is_sampled: true });
        assert_eq!(TraceContext::parse("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"), context);
        assert_eq!(TraceContext::parse("01-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-03-what-comes"), context);
        let invalid = [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "00-+bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-secret\nsecret\nsecret\nsecret\n1234-00f067aa0ba902b7-01",
        ];
        for text in invalid {
            assert_eq!(TraceContext::parse(text), None, "{text:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

        #[test]
        fn a_context_is_parsed_as_it_is_displayed(trace_id in 1_u128.., span_id in 1_u64.., is_sampled: bool) {
            let context = TraceContext { trace_id, span_id, is_sampled };
            prop_assert_eq!(TraceContext::parse(&context.to_string()), Some(context));
        }
    }
}

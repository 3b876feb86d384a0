//! Data for the benchmarks: the usual life of one key, with realistic names and sizes.

use holdfast::base::ids::{Digest, EndpointName, Epoch, FencingToken, Fingerprint, Nonce};
use holdfast::base::time::LogTime;
use holdfast::rules::policy::Severity;
use holdfast::rules::reservation::command::{Complete, Doubt, KeyFacts, Reserve};
use holdfast::rules::reservation::{CommandKind, KeyCommand, KeyContext, Record, decide};

/// The fencing token of the grant.
pub(crate) const TOKEN: FencingToken = FencingToken { epoch: Epoch::FIRST, sequence: 1_234_567 };

/// The name of the endpoint.
pub(crate) fn endpoint() -> EndpointName {
    EndpointName::parse("POST /v1/charges").expect("the endpoint is valid")
}

/// The fingerprint of the request.
pub(crate) fn fingerprint() -> Fingerprint {
    Fingerprint { version: 1, selection: 1, digest: [0x5a; 32].into(), owner: None }
}

/// The context of the log entry, at the stream position of [`TOKEN`].
pub(crate) fn context() -> KeyContext {
    KeyContext {
        open_epoch: Some(Epoch::FIRST),
        next_position: TOKEN.sequence,
        now: LogTime::from_unix_ms(1_760_000_000_000),
        key: KeyFacts { mint_epoch: Epoch::FIRST, time_ms: Some(1_759_999_999_000) },
        horizon_ms: None,
        clock: None,
    }
}

/// The command that requests the grant.
pub(crate) fn reserve() -> KeyCommand {
    KeyCommand {
        epoch: Epoch::FIRST,
        kind: CommandKind::Reserve(Box::new(Reserve {
            fingerprint: fingerprint(),
            endpoint: endpoint(),
            terms: Severity::High.terms(),
            nonce: nonce(),
            doubt: Doubt::Settled,
            expected_token: None,
            request: None,
            worker: None,
        })),
    }
}

/// The command that completes it.
pub(crate) fn complete() -> KeyCommand {
    KeyCommand {
        epoch: Epoch::FIRST,
        kind: CommandKind::Complete(Box::new(Complete {
            token: TOKEN,
            fingerprint: fingerprint(),
            endpoint: endpoint(),
            nonce: nonce(),
            terms: Severity::High.terms(),
            envelope: Digest([7; 32]),
            retention_ms: None,
            answered_elsewhere: false,
            failure: None,
        })),
    }
}

/// The record after the grant.
pub(crate) fn in_progress() -> Record {
    decide(None, &reserve(), &context()).record.expect("a new key is granted")
}

/// The record after the completion.
pub(crate) fn completed() -> Record {
    decide(Some(&in_progress()), &complete(), &context()).record.expect("a key in progress is completed")
}

/// The nonce of the attempt.
pub(crate) fn nonce() -> Option<Nonce> {
    Some(Nonce::parse(&[9; 16]).expect("the nonce is valid"))
}

//! Decides what happens to a key when its attempt has ended: [`decide`], from the facts that a client reports.
//!
//! A status does not show that nothing was done: a handler may charge, and then pass on a provider's 429. So the first
//! response is final, unless it invites the retry. `sdk/conformance/vectors/endings.json` has the table.
//!
//! * `reply`: reads what a response says about its request.
//! * `statuses`: the statuses that a policy names.
//!
//! The tests of the Rust client compile this folder into their stand-in for the store, so it uses no other module. Its
//! tests with policies are in `policy/ending_tests.rs`.

mod grpc;
pub(crate) mod reply;
pub mod statuses;

use holdfast_client::http::{Disposition, OnFailure, OnLapse};

use self::reply::Reply;
use self::statuses::{NamedStatuses, Naming, UNSTORED_STATUSES, is_stored_by_default};

/// What a policy does with a request that has failed, and whose work may have happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AfterFailure {
    /// Someone has chosen `hold`, so a person looks at the key. No option of a program lets its retry run.
    #[default]
    Held,
    /// The default: the failure is stored, and a crash holds the key.
    Stored,
    /// The work is safe to repeat, so its retry runs flagged.
    Repeated,
}

impl AfterFailure {
    /// `is_default`: nobody has chosen that `hold`, so a program may state that its work is safe to repeat.
    pub(crate) const fn of(on_lapse: OnLapse, is_default: bool, is_repeatable: bool) -> Self {
        match (on_lapse, is_default, is_repeatable) {
            (OnLapse::Regrant, ..) | (OnLapse::Hold, true, true) => Self::Repeated,
            (OnLapse::Hold, true, false) => Self::Stored,
            (OnLapse::Hold, false, _) => Self::Held,
        }
    }
}

/// What happens to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Stored,
    /// Stored, with the mark that the work may have happened.
    StoredFailure,
    /// The response is stored for the credentials that got it. A retry with others runs.
    Refused,
    /// Nothing was executed.
    Released,
    /// The work has failed, possibly after its effect. A retry runs at once, flagged.
    Failed,
    /// The lease runs out, as after a crash.
    Lapses,
}

/// Who has sent the work.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Work {
    /// A request or a job.
    #[default]
    Call,
    SignedWebhook,
    UnverifiedWebhook,
}

/// Why an attempt has not reached its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Interruption {
    Timeout,
    /// The response has broken off.
    Disconnect,
    /// The request has broken off.
    Upload,
}

/// What a request shows of its sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Credentials {
    #[default]
    None,
    Sent,
    /// The service has authenticated the caller before the handler ran.
    Accepted,
}

/// How an attempt has ended, and what its program has stated. `EndRequest` in the API describes the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct Facts {
    pub(crate) work: Work,
    pub(crate) reply: Option<Reply>,
    /// The type of the exception.
    pub(crate) exception: Option<String>,
    pub(crate) interruption: Option<Interruption>,
    pub(crate) credentials: Credentials,
    pub(crate) may_continue: bool,
    pub(crate) was_tried_before: bool,
    pub(crate) is_recoverable: bool,
    pub(crate) disposition: Option<Disposition>,
    pub(crate) on_failure: Option<OnFailure>,
    /// The program's own list of the statuses to store.
    pub(crate) statuses: Option<Vec<u16>>,
    /// Callers follow the conventions of Stripe, where a 402 is a declined card and a 5xx is final.
    pub(crate) follows_stripe: bool,
}

/// What the key's policy says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms<'a> {
    pub(crate) after_failure: AfterFailure,
    pub(crate) statuses: &'a NamedStatuses,
}

/// What the retry of a request gets. Weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum RetryGets {
    /// It runs like a first request.
    Run,
    FlaggedRun,
    /// It does not run, and the outcome stays unknown.
    UnknownOutcome,
    Replay,
}

/// Decides the ending. What the program states about this one attempt counts under every policy.
pub(crate) fn decide(facts: &Facts, terms: Terms<'_>) -> Ending {
    let ending = match facts.disposition {
        None => unstated(facts, terms),
        Some(Disposition::Released) => Ending::Released,
        Some(Disposition::Stored) => match (facts.reply, facts.interruption) {
            (None, _) | (_, Some(Interruption::Timeout | Interruption::Disconnect)) => Ending::Lapses,
            (Some(reply), _) if reply.status >= 500 && facts.exception.is_some() => Ending::StoredFailure,
            (Some(_), None | Some(Interruption::Upload)) => Ending::Stored,
        },
        Some(Disposition::Lapses) => Ending::Lapses,
    };
    match ending {
        Ending::Released | Ending::Refused | Ending::Failed if facts.was_tried_before => Ending::Lapses,
        Ending::Failed if facts.may_continue => Ending::Lapses,
        // A stored failure would keep a receipt, a saga or a check from giving the key its true response.
        Ending::StoredFailure if facts.is_recoverable => Ending::Lapses,
        ending @ (Ending::Stored
        | Ending::StoredFailure
        | Ending::Refused
        | Ending::Released
        | Ending::Failed
        | Ending::Lapses) => ending,
    }
}

/// Why an attempt that is not stored has no outcome. `None` if its program leaves the completion to others.
pub(crate) fn cause(facts: &Facts) -> Option<String> {
    let status = facts.reply.map(|reply| reply.status);
    match (facts.interruption, &facts.exception, status) {
        (Some(Interruption::Timeout), ..) => Some("timeout".to_owned()),
        (Some(Interruption::Upload), ..) if !facts.was_tried_before => Some("upload".to_owned()),
        (Some(Interruption::Disconnect | Interruption::Upload), ..) => Some("disconnect".to_owned()),
        (None, Some(kind), _) => Some(format!("exception {kind}")),
        (None, None, _) if facts.was_tried_before => Some("disconnect".to_owned()),
        // Timeout middleware answers with these while the handler runs on.
        (None, None, Some(408 | 503 | 504)) if facts.may_continue => Some("timeout".to_owned()),
        (None, None, Some(..400)) if facts.disposition.is_some() => None,
        (None, None, status) => status.map(|status| format!("status {status}")),
    }
}

/// Whether an attempt that lapses has reported a failure after which none of its work goes on. Timeout middleware and
/// proxies answer while the handler runs on, with statuses such as 408, 499, 504 and 524, or with gRPC's `CANCELLED`.
pub(crate) fn has_ended(facts: &Facts) -> bool {
    let may_go_on = facts.interruption.is_some()
        || facts.may_continue
        || facts.was_tried_before
        || facts.on_failure == Some(OnFailure::Lapse)
        || facts.disposition == Some(Disposition::Lapses);
    let has_failed = facts.reply.map_or(facts.exception.is_some(), |reply| {
        matches!(reply.status, 400..=407 | 409..=498 | 500) && !reply.is_from_proxy && !reply.is_call
    });
    has_failed && !may_go_on
}

/// What the retry gets after each way in which a request can end. The order is the same for all terms, so two of them can
/// be compared.
pub(crate) fn retries(terms: Terms<'_>) -> Vec<RetryGets> {
    let request = Facts { credentials: Credentials::Sent, ..Facts::default() };
    let mut cases = vec![Facts { interruption: Some(Interruption::Timeout), ..request.clone() }];
    for status in 200..600 {
        for (invites_retry, has_run) in [(false, false), (false, true), (true, false), (true, true)] {
            let reply = Some(Reply { status, invites_retry, has_run, ..Reply::default() });
            cases.push(Facts { reply, ..request.clone() });
            cases.push(Facts { reply, on_failure: Some(OnFailure::Release), ..request.clone() });
        }
    }
    let retry = |ending, has_same_credentials| match ending {
        Ending::Stored => RetryGets::Replay,
        Ending::Refused if has_same_credentials => RetryGets::Replay,
        Ending::Refused | Ending::Released => RetryGets::Run,
        Ending::Lapses if terms.after_failure != AfterFailure::Repeated => RetryGets::UnknownOutcome,
        Ending::StoredFailure => RetryGets::UnknownOutcome,
        Ending::Failed | Ending::Lapses => RetryGets::FlaggedRun,
    };
    cases
        .iter()
        .map(|facts| decide(facts, terms))
        .flat_map(|ending| [retry(ending, true), retry(ending, false)])
        .collect()
}

/// The ending of an attempt whose program has chosen none.
fn unstated(facts: &Facts, terms: Terms<'_>) -> Ending {
    let runs_again = terms.after_failure == AfterFailure::Repeated && facts.on_failure != Some(OnFailure::Lapse);
    match (facts.interruption, facts.reply) {
        (None, Some(reply)) => of_reply(reply, facts, terms),
        // A size limit in front of the handler also breaks the body, and every retry gets its 413.
        (Some(Interruption::Upload), Some(reply)) if reply.status == 413 || reply.is_call => {
            of_reply(reply, facts, terms)
        }
        // The response is no answer to the whole request, and the part that was read may have had effects.
        (None | Some(Interruption::Upload), _) if runs_again => Ending::Failed,
        (None | Some(Interruption::Upload | Interruption::Timeout | Interruption::Disconnect), _) => Ending::Lapses,
    }
}

fn of_reply(reply: Reply, facts: &Facts, terms: Terms<'_>) -> Ending {
    let status = reply.status;
    // A proxy answers like this when the service has crashed or hangs, and knows nothing of its work.
    if status >= 500 && reply.is_from_proxy {
        return Ending::Lapses;
    }
    let failure = |status| of_failure(status, naming(status, reply, facts, terms), facts, terms);
    if status >= 500 && facts.exception.is_some() {
        return failure(status);
    }
    let ending = match (status, naming(status, reply, facts, terms)) {
        (408 | 500.., Naming::Stored) => Ending::StoredFailure,
        (_, Naming::Stored) => of_final(reply, facts),
        (400..=499 | 503, _) if reply.invites_retry => Ending::Released,
        (408 | 500.., _) => failure(status),
        _ if UNSTORED_STATUSES.contains(&status) => Ending::Released,
        (..200, _) | (..400, Naming::Skipped) => Ending::Lapses,
        (_, Naming::Unnamed) => of_final(reply, facts),
        // The application has refused a forgery, which must not block the real event.
        (401 | 403, Naming::Skipped) if facts.work == Work::UnverifiedWebhook => Ending::Released,
        // A sender delivers again after any status, so handlers choose theirs freely.
        (_, Naming::Skipped) if facts.work != Work::Call => failure(status),
        (_, Naming::Skipped) => Ending::Released,
    };
    // A provider's refusal says nothing about what the handler has done before it called the provider.
    let is_refusal = matches!(status, 401 | 403 | 429) || (status == 402 && !facts.follows_stripe);
    let seems_unexecuted = is_refusal || matches!(ending, Ending::Released | Ending::Refused);
    if reply.has_run && status >= 400 && seems_unexecuted { failure(500) } else { ending }
}

/// The ending of a response that is the answer to its request.
const fn of_final(reply: Reply, facts: &Facts) -> Ending {
    match (reply.status, facts.credentials) {
        // Without credentials, anyone could fill the store with responses.
        (401, Credentials::None) => Ending::Released,
        (401, _) if reply.needs_new_proof => Ending::Released,
        (401, Credentials::Sent) => Ending::Refused,
        (402, _) if facts.follows_stripe => Ending::Stored,
        // Without a challenge, the status may be a provider's, and any changed cookie would let the charge run again.
        (401..=403, _) if reply.has_challenge => Ending::Refused,
        _ => Ending::Stored,
    }
}

/// The ending of a response that leaves open what was executed.
fn of_failure(status: u16, naming: Naming, facts: &Facts, terms: Terms<'_>) -> Ending {
    match (naming, facts.on_failure, terms.after_failure) {
        (Naming::Stored, ..) => Ending::StoredFailure,
        (Naming::Unnamed, ..) if facts.follows_stripe && status != 408 => Ending::StoredFailure,
        (_, Some(OnFailure::Release), AfterFailure::Stored | AfterFailure::Repeated) if !facts.may_continue => {
            Ending::Released
        }
        (_, None, AfterFailure::Repeated) => Ending::Failed,
        (Naming::Unnamed, None, AfterFailure::Stored) => Ending::StoredFailure,
        (Naming::Unnamed | Naming::Skipped, ..) => Ending::Lapses,
    }
}

/// What the lists of program and policy say about a status.
fn naming(status: u16, reply: Reply, facts: &Facts, terms: Terms<'_>) -> Naming {
    let is_listed = facts.statuses.as_ref().map(|listed| listed.contains(&status));
    // A skipped 4xx releases the key, and only the policy itself may weaken its hold.
    let may_skip = is_stored_by_default(status) && (status < 400 || terms.after_failure != AfterFailure::Held);
    match (facts.work, is_listed) {
        (Work::Call, _) if reply.is_call => Naming::Unnamed,
        (_, Some(true)) => Naming::Stored,
        (Work::Call, Some(false)) if may_skip => Naming::Skipped,
        (Work::Call, _) => terms.statuses.of(status),
        // The sender of a webhook cannot take a new key, so only a success ends its event.
        (Work::SignedWebhook | Work::UnverifiedWebhook, None) if (200..300).contains(&status) => Naming::Unnamed,
        (Work::SignedWebhook | Work::UnverifiedWebhook, _) => Naming::Skipped,
    }
}

//! The results of a service's drill, with the exit codes, JSON members and metrics of the store's drill. Pure functions.

use std::time::Duration;

use serde_json::json;

use crate::cli::drill::report::{DOCUMENT_VERSION, metrics_head, millis, worse_exit};
use crate::cli::exit::{CommandError, Exit};
use crate::cli::origin::NoResponse;
use crate::cli::output;

/// Why the later steps of a request are skipped. The text omits them, or they would bury the failure.
pub(super) const AFTER_REPLAY: &str = "the step replay has not passed";

/// What no drill of a service shows. Without it, "passed" would be read as safety after a crash.
const NOT_TRIED: &str = "Not tried: a crash, a 5xx, and an outage of the store. The step `policy` only reads what follows them, and \
    does not see `fail` or `on_failure` of a route or middleware.";

/// A step of one request.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Replay,
    AtOnce,
    HangUp,
    Payload,
    NoKey,
    NoAuth,
    Second,
    Policy,
    Check,
}

/// What a step that has passed has seen.
pub(super) type StepResult = Result<String, NotPassed>;

/// Why a step has not passed.
#[derive(Clone, Debug)]
pub(super) enum NotPassed {
    /// The request is not protected as it should be.
    Failed { seen: String, diagnosis: Diagnosis },
    /// The user has to change the request or a flag.
    Unproven(String),
    /// The service or the store does not serve now.
    Unavailable(String),
    /// The step does not apply to this service, so it does not change the exit code.
    Skipped(&'static str),
}

impl From<NoResponse> for NotPassed {
    fn from(error: NoResponse) -> Self {
        match error {
            NoResponse::Unavailable(why) => Self::Unavailable(why),
            NoResponse::Untrusted(why) => Self::Unproven(why),
        }
    }
}

/// The likely cause of a failure, and its remedy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Diagnosis {
    cause: &'static str,
    remedy: &'static str,
}

pub(super) struct StepReport {
    pub(super) step: Step,
    pub(super) result: StepResult,
    pub(super) took: Duration,
}

pub(super) struct RequestReport {
    pub(super) request: String,
    pub(super) line: usize,
    pub(super) steps: Vec<StepReport>,
}

pub(super) struct ServiceReport {
    pub(super) tenant: String,
    pub(super) addresses: Vec<String>,
    pub(super) ended_at_unix_ms: u64,
    pub(super) took: Duration,
    pub(super) requests: Vec<RequestReport>,
    /// Policies that hold keys, each with an endpoint that no request has tried. `None` if the store was not asked.
    pub(super) untried: Option<Vec<(String, String)>>,
}

impl Step {
    /// Its name, and what it expects.
    const fn texts(self) -> (&'static str, &'static str) {
        match self {
            Self::Replay => ("replay", "a retry gets the first response"),
            Self::AtOnce => ("at-once", "concurrent requests are executed once"),
            Self::HangUp => ("hang-up", "a retry gets the response that its caller did not wait for"),
            Self::Payload => ("payload", "the key with another payload is refused"),
            Self::NoKey => ("no-key", "a request without a key is refused"),
            Self::NoAuth => ("no-auth", "a caller without credentials does not get the stored response"),
            Self::Second => ("second", "a retry at the second address gets the first response"),
            Self::Policy => ("policy", "the key gets the policy that was written for its path"),
            Self::Check => ("check", "the check says whether a key was executed, and answers only signed questions"),
        }
    }
}

impl Diagnosis {
    pub(super) const fn new(cause: &'static str, remedy: &'static str) -> Self {
        Self { cause, remedy }
    }

    /// The failure of a step that has seen this.
    pub(super) const fn after(self, seen: String) -> NotPassed {
        NotPassed::Failed { seen, diagnosis: self }
    }
}

/// A call to the store that fails breaks no guarantee of the service.
impl From<CommandError> for NotPassed {
    fn from(error: CommandError) -> Self {
        if error.exit == Exit::Unavailable { Self::Unavailable(error.line()) } else { Self::Unproven(error.line()) }
    }
}

impl StepReport {
    /// The name of the result in JSON and metrics, and its exit code.
    fn outcome(&self) -> (&'static str, Exit) {
        match self.result {
            Ok(_) => ("passed", Exit::Ok),
            Err(NotPassed::Failed { .. }) => ("failed", Exit::Failed),
            Err(NotPassed::Unproven(_)) => ("not-judged", Exit::Usage),
            Err(NotPassed::Unavailable(_)) => ("not-judged", Exit::Unavailable),
            Err(NotPassed::Skipped(_)) => ("skipped", Exit::Ok),
        }
    }

    fn text(&self) -> String {
        let (name, expected) = self.step.texts();
        let (result, details) = match &self.result {
            Ok(seen) => ("passed", seen.clone()),
            Err(NotPassed::Failed { seen, diagnosis: Diagnosis { cause, remedy } }) => (
                "FAILED",
                format!(
                    "{seen}\n      expected:     {expected}\n      likely cause: {cause}\n      remedy:       {remedy}"
                ),
            ),
            Err(NotPassed::Unproven(why) | NotPassed::Unavailable(why)) => ("not judged", why.clone()),
            Err(NotPassed::Skipped(AFTER_REPLAY)) => return String::new(),
            Err(NotPassed::Skipped(why)) => ("skipped", (*why).to_owned()),
        };
        format!("  {name:<8} {result:<11} {details}\n")
    }

    fn document(&self, of: &RequestReport) -> serde_json::Value {
        let (name, expected) = self.step.texts();
        let details = match &self.result {
            Ok(seen) => json!({ "seen": seen }),
            Err(NotPassed::Failed { seen, diagnosis: Diagnosis { cause, remedy } }) => {
                json!({ "expected": expected, "seen": seen, "cause": cause, "remedy": remedy })
            }
            Err(NotPassed::Unproven(why) | NotPassed::Unavailable(why)) => json!({ "why": why }),
            Err(NotPassed::Skipped(why)) => json!({ "why": why }),
        };
        let step = json!({
            "request": of.request, "line": of.line, "step": name, "result": self.outcome().0, "took_ms": millis(self.took),
        });
        output::merge_json(step, details)
    }
}

impl RequestReport {
    pub(super) fn text(&self) -> String {
        format!(
            "{} (line {})\n{}\n",
            self.request,
            self.line,
            String::from_iter(self.steps.iter().map(StepReport::text))
        )
    }
}

impl ServiceReport {
    pub(super) fn exit(&self) -> Exit {
        self.steps().map(|(_, step)| step.outcome().1).fold(Exit::Ok, worse_exit)
    }

    /// The end of the text.
    pub(super) fn summary(&self) -> String {
        let mut text = String::from_iter(
            self.untried.iter().flatten().map(|(policy, endpoint)| format!("  {endpoint} (policy {policy})\n")),
        );
        if !text.is_empty() {
            text = format!("No request has tried these endpoints, whose policies hold keys:\n{text}\n");
        }
        let runbook =
            if self.exit() == Exit::Ok { "" } else { "What to do: docs/operations/drills.md#your-own-service\n" };
        format!(
            "{text}{NOT_TRIED}\n{}. {} of {} steps passed in {:.1} s, {} skipped\n{runbook}",
            self.result(),
            self.count("passed"),
            self.steps().count(),
            self.took.as_secs_f64(),
            self.count("skipped"),
        )
    }

    /// The JSON document, in one line.
    pub(super) fn document(&self) -> String {
        let untried = |(policy, endpoint): &(String, String)| json!({ "policy": policy, "endpoint": endpoint });
        let document = json!({
            "version": DOCUMENT_VERSION,
            "result": self.result(),
            "tenant": self.tenant,
            "addresses": self.addresses,
            "ended_at": output::rfc3339(self.ended_at_unix_ms),
            "ended_at_unix_ms": self.ended_at_unix_ms,
            "took_ms": millis(self.took),
            "steps": Vec::from_iter(self.steps().map(|(request, step)| step.document(request))),
            "not_tried": NOT_TRIED,
            "untried": self.untried.as_ref().map(|all| Vec::from_iter(all.iter().map(untried))),
        });
        format!("{document}\n")
    }

    /// A request is labelled by its line, which is unique and has none of the user's text.
    pub(super) fn metrics(&self) -> String {
        let samples = self.steps().map(|(request, step)| {
            let (tenant, line, name, result) = (&self.tenant, request.line, step.step.texts().0, step.outcome().0);
            format!(
                "holdfast_drill_step{{tenant=\"{tenant}\",line=\"{line}\",step=\"{name}\",result=\"{result}\"}} 1\n"
            )
        });
        metrics_head(&self.tenant, self.ended_at_unix_ms, self.took) + &String::from_iter(samples)
    }

    fn steps(&self) -> impl Iterator<Item = (&RequestReport, &StepReport)> {
        self.requests.iter().flat_map(|request| request.steps.iter().map(move |step| (request, step)))
    }

    fn count(&self, result: &str) -> usize {
        self.steps().filter(|(_, step)| step.outcome().0 == result).count()
    }

    fn result(&self) -> &'static str {
        ["failed", "not-judged"].into_iter().find(|result| self.count(result) > 0).unwrap_or("passed")
    }
}

//! The steps that one request goes through. After a step that has not passed, only those run that can still tell something,
//! because each has real effects.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use holdfast_client::tls::TlsConnector;

use super::check::CheckedKey;
use super::judge::{self, CANCELLED, SEPARATE_STORES};
use super::protection::Expectations;
use super::report::{AFTER_REPLAY, Diagnosis, NotPassed, Step, StepReport, StepResult};
use super::request::{Request, Template};
use super::store::{Judgement, Store};
use crate::base::clock;
use crate::cli::origin::{Origin, RESPONSE_TIMEOUT, Response};
use crate::serving::checks::file::AllowedChecks;

/// Concurrent requests: enough to reach several instances, and few enough for the rate limit of a staging system.
const AT_ONCE: usize = 8;
/// The executions of a protected request: one in each of `replay`, `at-once`, `hang-up` and `no-key`, and in `no-auth` if
/// the service needs no credentials.
pub(super) const EXPECTED_EXECUTIONS: usize = 5;
/// The sends of all steps in their order, without those that get `in-progress`.
pub(super) const MAX_EXECUTIONS: usize = 2 + AT_ONCE + 3 + 1 + 1 + 2 + 1;
/// How long a handler has to go on after a hang-up. In less time it may have ended, and only its response was being stored.
const MIN_REMAINING_WORK: Duration = Duration::from_millis(100);
/// The pause after `in-progress`.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

const TOO_QUICK: NotPassed =
    NotPassed::Skipped("not shown: the handler ended before the hang-up. It has to take about half a second");
const NOT_REPLAYED: NotPassed = NotPassed::Skipped(AFTER_REPLAY);

/// The drill of one request.
pub(super) struct Trial<'a> {
    template: &'a Template,
    tls: TlsConnector,
    /// `None` unless the store has told which policy applies.
    expected: Option<Expectations>,
    /// `None` also if that policy names no check.
    checked: Option<CheckedKey>,
}

/// A request that was executed, and repeated.
struct Repeated {
    request: Request,
    first: Response,
    retry: Response,
}

impl<'a> Trial<'a> {
    pub(super) fn new(template: &'a Template) -> Self {
        Self { template, tls: TlsConnector::default(), expected: None, checked: None }
    }

    /// Runs all steps. `store` is the result of the step `policy` if there is no store to ask.
    pub(super) async fn run(
        mut self,
        store: Result<&mut Store, NotPassed>,
        second: Option<&Origin>,
        checks: Option<&AllowedChecks>,
    ) -> Vec<StepReport> {
        let store = match store {
            Ok(store) => store.watch_from_now().await.map(|()| store),
            Err(why) => Err(why),
        };
        let (repeated, took) = timed(self.send_twice()).await;
        // Before the judgement of the replay, because the policy says what a replay may omit.
        let (result, policy_took) = timed(self.policy(store, repeated.as_ref().ok())).await;
        let policy = StepReport { step: Step::Policy, result, took: policy_took };
        let repeated =
            repeated.and_then(|sent| judge::replay(&sent.first, &sent.retry, self.is_filtered()).map(|()| sent));
        let result = repeated.as_ref().map(|sent| format!("{}, then {}", sent.first, sent.retry)).map_err(Clone::clone);
        let replay = StepReport { step: Step::Replay, result, took };
        let sent = || repeated.as_ref().map_err(|_| NOT_REPLAYED);
        let mut work = repeated.as_ref().map(|sent| sent.first.took).unwrap_or_default();
        vec![
            replay,
            report(Step::AtOnce, async {
                sent()?;
                self.at_once(&mut work).await
            })
            .await,
            report(Step::HangUp, async { self.hang_up(sent()?, work).await }).await,
            report(Step::Payload, async { self.payload(sent()?).await }).await,
            report(Step::NoKey, async {
                sent()?;
                self.no_key().await
            })
            .await,
            report(Step::NoAuth, async { self.no_auth(sent()?).await }).await,
            report(Step::Second, async { self.second(sent()?, second).await }).await,
            policy,
            report(Step::Check, async { self.check(sent()?, checks).await }).await,
        ]
    }

    async fn send_twice(&self) -> Result<Repeated, NotPassed> {
        let request = self.new_request()?;
        let first = self.send(&request).await?;
        judge::first(&first)?;
        Ok(Repeated { retry: self.retry(&request).await?, request, first })
    }

    async fn policy(&mut self, store: Result<&mut Store, NotPassed>, sent: Option<&Repeated>) -> StepResult {
        let Judgement { result, expected, checked } =
            store?.judge(&sent.ok_or(NOT_REPLAYED)?.request, &self.template.path).await?;
        (self.expected, self.checked) = (Some(expected), checked);
        result
    }

    /// Lowers `work` to the time of this execution. The very first one may have waited for a cold service.
    async fn at_once(&self, work: &mut Duration) -> StepResult {
        let request = self.new_request()?;
        // All connect first, or the handshakes would spread the requests out.
        let connections = try_join_all((0..AT_ONCE).map(|_| request.origin.connect(&self.tls))).await?;
        let responses = join_all(connections.into_iter().map(|connection| connection.send(request.message()))).await;
        let responses = responses.into_iter().collect::<Result<Vec<_>, _>>()?;
        judge::concurrent(&responses, self.is_filtered())?;
        *work = responses
            .iter()
            .filter(|response| response.verdict() == "executed")
            .map(|response| response.took)
            .fold(*work, Duration::min);
        Ok(format!("one execution for {AT_ONCE} requests"))
    }

    async fn hang_up(&self, earlier: &Repeated, work: Duration) -> StepResult {
        if work < earlier.retry.took + MIN_REMAINING_WORK {
            return Err(TOO_QUICK);
        }
        let request = self.new_request()?;
        let connect = || request.origin.connect(&self.tls);
        let (caller, prober) = tokio::try_join!(connect(), connect())?;
        let mut running = Box::pin(caller.send(request.message()));
        // A request whose caller leaves before it has begun is rightly executed by the retry. The refusal of another request
        // with its key proves that it has begun.
        let mut probe = std::pin::pin!(async {
            tokio::time::sleep(work / 3).await;
            let response = prober.send(request.with_other_query().message()).await;
            // The store may refuse the probe before the service has its grant, which can wait for another region.
            tokio::time::sleep(work / 4).await;
            response
        });
        tokio::select! {
            biased;
            response = &mut running => {
                // The probe may have won the key.
                let (probe, response) = (probe.await?, response?);
                judge::one_run(&[probe, response.clone()])?;
                if response.verdict() != "key-reused" {
                    judge::first(&response)?;
                }
                return Err(TOO_QUICK);
            }
            probe = &mut probe => {
                let probe = probe?;
                if probe.verdict() != "key-reused" {
                    judge::one_run(&[probe, running.await?])?;
                    return Err(NotPassed::Skipped("not shown: the service gave no sign that the request had begun"));
                }
            }
        }
        drop(running);
        let retry = self.retry(&request).await?;
        judge::not_executed(&retry, CANCELLED)?;
        if retry.status != earlier.retry.status {
            return Err(CANCELLED.after(format!("the retry got {retry}, and without a hang-up {}", earlier.retry)));
        }
        if retry.took < earlier.retry.took + MIN_REMAINING_WORK {
            return Err(TOO_QUICK);
        }
        Ok(format!("the retry waited {:.1} s, and got {retry}", retry.took.as_secs_f64()))
    }

    async fn payload(&self, earlier: &Repeated) -> StepResult {
        const UNCOMPARED: Diagnosis = Diagnosis::new(
            "the payload is not compared: something rewrites it before Holdfast, or the route takes webhooks",
            "let Holdfast see the request as it was sent",
        );
        let response = self.send(&earlier.request.with_other_payload()).await?;
        match (response.verdict(), self.expected.map(|expected| expected.compares_all)) {
            ("key-reused", _) => Ok(response.to_string()),
            ("replayed" | "replay-unavailable", Some(true)) => {
                Err(UNCOMPARED.after(format!("another payload got {response}")))
            }
            ("replayed" | "replay-unavailable", Some(false)) => {
                Err(NotPassed::Skipped("the policy compares only a part of the request"))
            }
            ("replayed" | "replay-unavailable", None) => Err(NotPassed::Unproven(format!(
                "another payload got {response}: add --address, to learn whether the policy allows that"
            ))),
            ("", _) if matches!(response.status.as_u16(), 400 | 401 | 403 | 422) => {
                Err(NotPassed::Skipped("not shown: the changed request is refused before Holdfast compares it"))
            }
            _ => judge::not_executed(&response, SEPARATE_STORES).and(Err(response.proves_nothing())),
        }
    }

    async fn no_key(&self) -> StepResult {
        const LOWER_STAGE: Diagnosis = Diagnosis::new(
            "the policy requires a key, but the route or the middleware has another stage, or another endpoint name",
            "remove that stage, or give the path a route of its own: see docs/guides/keys.md#add-a-route",
        );
        let requires_key = self.expected.map(|expected| expected.requires_key);
        let response = self.send(&self.new_request()?.without_key()).await?;
        match (response.verdict(), requires_key) {
            ("key-missing", _) => Ok(response.to_string()),
            ("executed", _) => {
                Err(NotPassed::Skipped("not shown: the service takes the key from the body, or a proxy adds one"))
            }
            _ if response.status.as_u16() >= 400 => Err(response.proves_nothing()),
            (_, Some(true)) => Err(LOWER_STAGE.after(format!("a request without a key RAN: {response}"))),
            (_, Some(false)) => Err(NotPassed::Skipped("it runs unprotected, as the stage `optional` allows")),
            (_, None) => Err(NotPassed::Skipped("it runs unprotected. The stage `required` would refuse it")),
        }
    }

    async fn no_auth(&self, earlier: &Repeated) -> StepResult {
        const UNSCOPED: Diagnosis = Diagnosis::new(
            "Holdfast answers before the service has authenticated the caller, and shared_keys is set or the scope is not the caller's",
            "authenticate in front of the gateway or the middleware, and give each caller a scope: see docs/guides/scopes.md",
        );
        const NO_CREDENTIALS: NotPassed = NotPassed::Skipped("not shown: no header has a usual name for credentials");
        const NOT_SHOWN: NotPassed =
            NotPassed::Skipped("not shown: the service fails for a caller without credentials");
        // Some proxies refuse such a caller by closing its connection.
        let response =
            self.retry(&earlier.request.without_credentials().ok_or(NO_CREDENTIALS)?).await.or(Err(NOT_SHOWN))?;
        let has_failed = |response: &Response| matches!(response.status.as_u16(), 408 | 429 | 500..);
        match response.verdict() {
            "replayed" => {}
            "unprotected" if response.status.is_success() => judge::not_executed(&response, SEPARATE_STORES)?,
            // A login page and a refusal in GraphQL have the status 200 too.
            "" if response.status.is_success() => {
                return Err(NotPassed::Skipped("not shown: such a caller gets a success that has not passed Holdfast"));
            }
            _ if has_failed(&response) => return Err(NOT_SHOWN),
            _ => return Ok(response.to_string()),
        }
        // The replay reveals nothing if the service would serve this caller anyway.
        let fresh = self.send(&self.new_request()?.without_credentials().ok_or(NO_CREDENTIALS)?).await?;
        if fresh.status.is_success() || fresh.status == earlier.first.status {
            return Err(NotPassed::Skipped("the service answers a caller without credentials alike"));
        }
        if has_failed(&fresh) {
            return Err(NOT_SHOWN);
        }
        // The names of credentials are a guess, which also removes a required header such as `X-Checkout-Session`.
        if matches!(fresh.status.as_u16(), 400 | 422) {
            return Err(NotPassed::Skipped(
                "not shown: such a caller gets the stored response, but a new request of it is only called invalid. If \
                 the service authenticates, see docs/guides/scopes.md",
            ));
        }
        Err(UNSCOPED.after(format!(
            "a caller without credentials GOT THE STORED RESPONSE, although with a new key it gets {fresh}"
        )))
    }

    async fn second(&self, earlier: &Repeated, second: Option<&Origin>) -> StepResult {
        let origin = second.ok_or(NotPassed::Skipped("no --second"))?;
        let retry = self.retry(&earlier.request.with_origin(origin)).await?;
        judge::replay(&earlier.first, &retry, self.is_filtered())?;
        Ok(format!("{retry} at {origin}"))
    }

    async fn check(&self, earlier: &Repeated, checks: Option<&AllowedChecks>) -> StepResult {
        self.expected.ok_or(NotPassed::Skipped("the key's policy is not known"))?;
        let checked = self.checked.as_ref().ok_or(NotPassed::Skipped("the key's policy names no check"))?;
        checked.try_check(checks, &earlier.request, &self.new_request()?).await
    }

    /// Sends a request until its key is no longer in progress. The time of the response includes that wait.
    async fn retry(&self, request: &Request) -> Result<Response, NotPassed> {
        let mut waited = Duration::ZERO;
        loop {
            let response = self.send(request).await?;
            waited += response.took;
            if response.verdict() != "in-progress" || waited > RESPONSE_TIMEOUT {
                return Ok(Response { took: waited, ..response });
            }
            let pause = RETRY_PAUSE.max(waited / 8);
            tokio::time::sleep(pause).await;
            waited += pause;
        }
    }

    async fn send(&self, request: &Request) -> Result<Response, NotPassed> {
        Ok(request.origin.connect(&self.tls).await?.send(request.message()).await?)
    }

    fn new_request(&self) -> Result<Request, NotPassed> {
        self.template.with_new_key().map_err(NotPassed::Unproven)
    }

    fn is_filtered(&self) -> bool {
        self.expected.is_some_and(|expected| expected.filters_responses)
    }
}

async fn report(step: Step, run: impl Future<Output = StepResult>) -> StepReport {
    let (result, took) = timed(run).await;
    StepReport { step, result, took }
}

async fn timed<T>(work: impl Future<Output = T>) -> (T, Duration) {
    let begun = clock::monotonic();
    (work.await, clock::monotonic().since(begun))
}

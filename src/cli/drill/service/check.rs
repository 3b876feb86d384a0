//! The step `check`: asks the check of a key's policy as a node would, about keys whose fate the drill knows.
//!
//! A check cannot see whether a response has arrived. So a request that has succeeded stands for one whose response was lost.

use holdfast_client::proto::v1;

use super::report::{Diagnosis, NotPassed, StepResult};
use super::request::{Request, without_query};
use crate::base::ids::{EndpointName, Epoch, FencingToken, IdempotencyKey, RecordKey, TenantId};
use crate::base::time::LogTime;
use crate::base::{clock, limits};
use crate::region::calls::OperatorVerdict;
use crate::region::keys::checks::Question;
use crate::serving::checks::client::CheckClient;
use crate::serving::checks::file::AllowedChecks;

/// The secret of a stranger.
const WRONG_SECRET: &str = "whsec_dGhlIGRyaWxsIHNpZ25zIHdpdGggYSB3cm9uZyBrZXk=";

const MISSES_EFFECT: Diagnosis = Diagnosis::new(
    "the service stores another form of the key than the question has, or none, or the check reads a replica that is behind",
    "store `execution.key`, or behind the gateway the header Holdfast-Key without its quotes, with the effect: see docs/guides/checks.md",
);
const INVENTS_EFFECT: Diagnosis = Diagnosis::new(
    "the check does not look the key up, or takes an empty result for a row or for a doubt",
    "answer not_executed if no effect has the question's key: see docs/guides/checks.md",
);
const UNVERIFIED: Diagnosis = Diagnosis::new(
    "the check does not verify the signature, so whoever reaches it can read the responses of your callers",
    "verify each question with a library for Standard Webhooks: see docs/guides/checks.md",
);

/// A key that the drill has executed, and whose policy names a check.
pub(super) struct CheckedKey {
    pub(super) url: String,
    pub(super) tenant: TenantId,
    pub(super) endpoint: EndpointName,
    /// With its scope.
    pub(super) stored_key: String,
    pub(super) record: v1::Record,
}

impl CheckedKey {
    /// `executed` is the request of this key. `unsent` is a like one with a new key, which the service never gets.
    pub(super) async fn try_check(
        &self,
        file: Option<&AllowedChecks>,
        executed: &Request,
        unsent: &Request,
    ) -> StepResult {
        let url = &self.url;
        let file =
            file.ok_or_else(|| NotPassed::Unproven(format!("the policy names the check {url}: add --checks-file")))?;
        let unusable = |why| NotPassed::Unproven(format!("{url}: {why}"));
        let secrets = file.secrets(url, &self.tenant).map_err(unusable)?;
        let client = CheckClient::new(url).map_err(unusable)?;
        let ask =
            async |secrets: &[String], question| client.ask(secrets, question, limits::MAX_ENVELOPE_BODY_BYTES).await;
        let silent =
            |why| NotPassed::Unavailable(format!("{url} gives no answer: {why}. Compare its route and its secret"));

        let (of_executed, of_unsent) = (self.question(executed, executed)?, self.question(executed, unsent)?);
        let status = match ask(&secrets, &of_executed).await.map_err(silent)? {
            Some(OperatorVerdict::Executed(response)) => response.status,
            Some(OperatorVerdict::NotExecuted) => {
                return Err(MISSES_EFFECT
                    .after(format!("{url} says not_executed of a request that has run, so it WOULD RUN AGAIN")));
            }
            None => return Err(MISSES_EFFECT.after(format!("{url} says unknown of a request that has succeeded"))),
        };
        match ask(&secrets, &of_unsent).await.map_err(silent)? {
            Some(OperatorVerdict::NotExecuted) => {}
            Some(OperatorVerdict::Executed(_)) => {
                return Err(INVENTS_EFFECT
                    .after(format!("{url} says executed of a key that was never sent, so it WOULD NEVER RUN")));
            }
            None => return Err(INVENTS_EFFECT.after(format!("{url} says unknown of a key that was never sent"))),
        }
        for (secrets, how) in [(&[][..], "without a signature"), (&[WRONG_SECRET.to_owned()], "with a wrong signature")]
        {
            if ask(secrets, &of_executed).await.is_ok() {
                return Err(UNVERIFIED.after(format!("{url} ANSWERS a question {how}")));
            }
        }
        Ok(format!(
            "{url} says executed ({status}) of the first key, not_executed of a new one, and nothing to a stranger"
        ))
    }

    /// The question after a crash during `asked`. Its key gets the scope that the key of `executed` has got.
    fn question(&self, executed: &Request, asked: &Request) -> Result<Question, NotPassed> {
        let key = IdempotencyKey::parse(&self.stored_key.replace(&executed.key, &asked.key))
            .map_err(|_| NotPassed::Unproven("the stored key is not valid".to_owned()))?;
        let token = self.record.fencing.unwrap_or_default();
        Ok(Question {
            key: RecordKey { tenant: self.tenant.clone(), key },
            endpoint: self.endpoint.clone(),
            path: without_query(&asked.target).to_owned(),
            correlation_id: String::new(),
            cause: "silence".to_owned(),
            attempt: self.record.attempt,
            token: FencingToken { epoch: Epoch(token.epoch), sequence: token.sequence },
            began_at: LogTime::from_unix_ms(
                self.record.history.first().map_or_else(clock::wall_unix_ms, |event| event.at_unix_ms),
            ),
            delivery: None,
        })
    }
}

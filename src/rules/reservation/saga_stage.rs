//! The order of a saga's checkpoints, by which the store recognises a late copy of an earlier one.
//!
//! A client sends a Checkpoint again if the first send times out, and a frozen node can deliver that first send much
//! later. If it replaced a newer checkpoint, the next attempt would not know that the saga was refused. It would get the
//! replay of a charge that has been refunded, and go on to ship the goods.
//!
//! The order is read from the checkpoint itself, so it also holds for clients that send nothing else to order their calls.
//! Other checkpoints have none: their data is opaque, and an application may store an earlier one again on purpose.
//! That includes those of a hand-written saga with a similar name, whose list of steps may shrink. So only the whole form of
//! the SDKs has an order.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::base::ids::FencingToken;

/// The name of a saga's checkpoint begins with this.
const NAME_PREFIX: &str = "saga:";
/// The version of the checkpoint's JSON whose order is known.
const VERSION: u32 = 1;

/// How far a saga had come when an attempt wrote a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SagaStage {
    /// The grant of that attempt.
    pub token: FencingToken,
    /// The sum of the steps that were begun, the refusal, and the steps that were undone. None of them ever decreases.
    pub number: u64,
    /// Whether the key stays until the saga has ended. Otherwise one that has charged and not shipped would be
    /// forgotten with its retention. `false` before version 17 of the cluster.
    pub is_kept: bool,
}

/// The names in a JSON object. Its values are skipped, because some are valid only in the saga's own language.
type Members = BTreeMap<String, IgnoredAny>;

/// The data of a saga's checkpoint.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Progress {
    v: u32,
    #[serde(rename = "input")]
    _input: IgnoredAny,
    steps: Vec<Members>,
    refused: Option<Members>,
    undone: Option<u64>,
}

impl Progress {
    /// Whether an SDK could have written it. Steps run one at a time, so only the last one can lack its result.
    fn is_of_sdk(&self) -> bool {
        let is_complete = |step: &Members| step.keys().eq(["name", "result"]);
        let is_refusal = |refused: &Members| refused.keys().filter(|name| *name != "step").eq(["detail", "status"]);
        self.v == VERSION
            && self.steps.iter().rev().skip(1).all(is_complete)
            && self.steps.last().is_none_or(|last| is_complete(last) || last.keys().eq(["name"]))
            && self.refused.as_ref().is_none_or(is_refusal)
    }
}

impl SagaStage {
    /// Reads the stage from the name and the plain data of a checkpoint. `None` if they are not those of a saga.
    #[must_use]
    pub fn of(token: FencingToken, name: &str, data: &[u8]) -> Option<Self> {
        if !name.starts_with(NAME_PREFIX) {
            return None;
        }
        let Progress { steps, refused, undone, .. } = serde_json::from_slice(data).ok().filter(Progress::is_of_sdk)?;
        let begun = u64::try_from(steps.len()).ok()?;
        let number = begun.saturating_add(refused.is_some().into()).saturating_add(undone.unwrap_or_default());
        Some(Self { token, number, is_kept: false })
    }

    /// Whether one attempt has reached this stage before `other`. The stages of two attempts have no order: a worker
    /// that repairs a saga has to be able to store any checkpoint.
    #[must_use]
    pub(crate) fn precedes(self, other: Self) -> bool {
        self.token == other.token && self.number < other.number
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::Epoch;

    fn stage(name: &str, data: &str) -> Option<SagaStage> {
        SagaStage::of(FencingToken { epoch: Epoch::FIRST, sequence: 1 }, name, data.as_bytes())
    }

    #[test]
    fn each_checkpoint_of_a_saga_precedes_all_later_ones() {
        let both = r#""steps":[{"name":"a","result":null},{"name":"b"}]"#;
        let refused = r#""refused":{"step":"b","status":422,"detail":""}"#;
        // The store must not lose the order because of an input that only the saga's own language can parse.
        let input = format!(r#"{}1e400,"\ud800"{}"#, "[".repeat(200), "]".repeat(200));
        let stages = [
            r#""steps":[{"name":"a"}]"#.to_owned(),
            both.to_owned(),
            format!("{both},{refused}"),
            format!(r#"{both},{refused},"undone":1"#),
        ]
        .map(|rest| stage("saga:order", &format!(r#"{{"v":1,"input":{input},{rest}}}"#)).unwrap());
        for (at, one) in stages.iter().enumerate() {
            for (other_at, other) in stages.iter().enumerate() {
                assert_eq!(one.precedes(*other), at < other_at, "{one:?}, {other:?}");
            }
        }
    }

    #[test]
    fn other_checkpoints_have_no_stage() {
        assert_eq!(stage("charged", r#"{"v":1,"input":1,"steps":[]}"#), None);
        for data in ["", "text", "{}", r#"{"v":2,"input":1,"steps":[]}"#, r#"{"v":1,"input":1,"steps":3}"#] {
            assert_eq!(stage("saga:order", data), None, "{data}");
        }
    }
}

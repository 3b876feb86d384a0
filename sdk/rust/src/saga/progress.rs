//! The checkpoint of a saga: its input, its steps with their results, and how far a refusal was undone. All SDKs write
//! the same JSON. Values keep their text, so every attempt parses the same bytes.

use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

/// Version of the format.
const VERSION: u32 = 1;
/// Maximum size without `refused` and `undone`, in bytes. A checkpoint has 8,192; the rest stays free for those two.
const MAX_STEPS_BYTES: usize = 7_168;
/// Maximum length of the detail of a refusal, in bytes. Escapes may double it.
const MAX_DETAIL_BYTES: usize = 256;
/// Maximum length of a step's name, in bytes: `refused` repeats it.
pub(super) const MAX_STEP_NAME_BYTES: usize = 128;

/// What all attempts of a saga have done.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Progress {
    v: u32,
    pub(super) input: Box<RawValue>,
    pub(super) steps: Vec<StepRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) refused: Option<RefusalRecord>,
    /// How many completed steps need no undo any more, counted from the last one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) undone: usize,
}

/// A step that was begun.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StepRecord {
    pub(super) name: String,
    /// Absent until the step is known to be complete. `null` is a result.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub(super) result: Option<Box<RawValue>>,
}

/// The refusal that ends a saga.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RefusalRecord {
    /// Absent if the function itself refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) step: Option<String>,
    pub(super) status: u16,
    pub(super) detail: String,
}

impl RefusalRecord {
    /// Cuts the detail to its limit and replaces its control characters. A status that is no error becomes 422.
    pub(super) fn new(step: Option<&str>, status: u16, detail: &str) -> Self {
        let fitting = detail.char_indices().take_while(|(at, c)| at.saturating_add(c.len_utf8()) <= MAX_DETAIL_BYTES);
        Self {
            step: step.map(str::to_owned),
            status: if (400..=599).contains(&status) { status } else { 422 },
            detail: fitting.map(|(_, c)| if c.is_control() { ' ' } else { c }).collect(),
        }
    }
}

impl Progress {
    pub(super) fn new(input: Box<RawValue>) -> Self {
        Self { v: VERSION, input, steps: Vec::new(), refused: None, undone: 0 }
    }

    /// Parses the data of a checkpoint, or returns what is wrong with it.
    pub(super) fn decode(data: &[u8]) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Versioned {
            v: u32,
        }
        if data.is_empty() {
            return Err("the checkpoint was erased: check the effects, then claim and complete the key".to_owned());
        }
        let invalid = |error| format!("the checkpoint is not that of a saga: {error}");
        let Versioned { v } = serde_json::from_slice(data).map_err(invalid)?;
        if v != VERSION {
            return Err(format!("the checkpoint has version {v}, and this program reads {VERSION}: update it"));
        }
        let progress: Self = serde_json::from_slice(data).map_err(invalid)?;
        let has_gap = progress.steps.iter().rev().skip(1).any(|step| step.result.is_none());
        let most_undone = if progress.refused.is_some() { progress.steps_to_pass() } else { 0 };
        let is_error = progress.refused.as_ref().is_none_or(|refused| (400..=599).contains(&refused.status));
        if has_gap || progress.undone > most_undone || !is_error {
            return Err("the checkpoint contradicts itself".to_owned());
        }
        Ok(progress)
    }

    /// Returns the data of the checkpoint. The last result stays out if it does not fit; `None` if the input alone is
    /// too large.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        if self.fits() {
            return serde_json::to_vec(self).ok();
        }
        let mut shorter = self.clone();
        shorter.steps.last_mut()?.result = None;
        serde_json::to_vec(&shorter).ok().filter(|_| shorter.fits())
    }

    /// Appends a step without a result. Returns false, and changes nothing, if it does not fit.
    pub(super) fn try_append(&mut self, name: &str) -> bool {
        self.steps.push(StepRecord { name: name.to_owned(), result: None });
        let fits = self.fits();
        if !fits {
            self.steps.pop();
        }
        fits
    }

    /// Returns the number of steps that have, or may have, an effect: all except a refused one.
    pub(super) fn steps_to_pass(&self) -> usize {
        let refused = self.refused.as_ref().and_then(|refused| refused.step.as_ref());
        let ends_refused = self.steps.last().is_some_and(|last| last.result.is_none() && Some(&last.name) == refused);
        self.steps.len().saturating_sub(usize::from(ends_refused))
    }

    fn fits(&self) -> bool {
        let steps_only = Self { refused: None, undone: 0, ..self.clone() };
        serde_json::to_vec(&steps_only).is_ok_and(|data| data.len() <= MAX_STEPS_BYTES)
    }
}

fn is_zero(count: &usize) -> bool {
    *count == 0
}

/// Reads a member that is present. `Option` alone would take `null` for an absent one.
fn present<'de, D: Deserializer<'de>>(value: D) -> Result<Option<Box<RawValue>>, D::Error> {
    Box::deserialize(value).map(Some)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn text(length: usize) -> Box<RawValue> {
        serde_json::value::to_raw_value(&"x".repeat(length)).expect("valid JSON")
    }

    #[test]
    fn values_keep_their_text_and_null_is_a_result() {
        let data =
            r#"{"v":1,"input":{"b":1e400,"a":18446744073709551616},"steps":[{"name":"a","result":null},{"name":"b"}]}"#;
        let progress = Progress::decode(data.as_bytes()).expect("valid checkpoint");
        assert_eq!(progress.steps.iter().map(|step| step.result.is_some()).collect::<Vec<_>>(), [true, false]);
        assert_eq!(progress.encode(), Some(data.as_bytes().to_vec()));
    }

    #[test]
    fn contradictions_are_refused() {
        for rest in [
            r#""steps":[{"name":"a"},{"name":"b"}]"#,
            r#""steps":[{"name":"a","result":1}],"undone":1"#,
            r#""steps":[{"name":"a"}],"refused":{"step":"a","status":422,"detail":""},"undone":1"#,
            r#""steps":[],"refused":{"status":200,"detail":""}"#,
        ] {
            let decoded = Progress::decode(format!(r#"{{"v":1,"input":0,{rest}}}"#).as_bytes());
            assert_eq!(decoded.err().as_deref(), Some("the checkpoint contradicts itself"), "{rest}");
        }
    }

    proptest! {
        #[test]
        fn a_refusal_always_fits_and_is_read_back(
            results in prop::collection::vec(0_usize..5_000, 1..8), detail in "[\"\\\\\\x00é]{0,400}", status: u16,
        ) {
            let name = |number: usize| format!("{number}{}", "\"".repeat(MAX_STEP_NAME_BYTES - 1));
            let mut progress = Progress::new(text(10));
            for (number, length) in results.into_iter().enumerate() {
                if !progress.try_append(&name(number)) {
                    break;
                }
                progress.steps[number].result = Some(text(length));
            }
            progress.refused = Some(RefusalRecord::new(Some(&name(9)), status, &detail));
            progress.undone = progress.steps.len();
            let data = progress.encode().expect("the input fits");
            prop_assert!(data.len() <= 8_192, "{} bytes", data.len());
            let read = Progress::decode(&data).expect("valid checkpoint");
            prop_assert_eq!(read.steps_to_pass(), progress.steps.len());
            prop_assert_eq!(read.encode(), Some(data));
        }

        #[test]
        fn a_damaged_checkpoint_is_refused_or_can_be_written_again(at in 0_usize..120, byte: u8) {
            let valid = concat!(
                r#"{"v":1,"input":[1],"steps":[{"name":"a","result":7},{"name":"b"}],"#,
                r#""refused":{"step":"b","status":422,"detail":"d"},"undone":1}"#,
            );
            let mut data = valid.as_bytes().to_vec();
            data[at] = byte;
            if let Ok(progress) = Progress::decode(&data) {
                prop_assert!(progress.encode().is_some_and(|again| Progress::decode(&again).is_ok()));
            }
        }
    }
}

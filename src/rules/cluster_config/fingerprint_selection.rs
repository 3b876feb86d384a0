//! Fingerprint selections: the parts of a request that a fingerprint covers. Each selection has a number whose meaning
//! never changes. A key is compared under the selection of its first request, even if the policies have changed.

use holdfast_client::fingerprint::{FingerprintError, Members, Parameters, ParametersError, Pointer, Selection};

use crate::rules::policy::document::Document;

/// The number of the built-in selection: content type, target and the whole body.
pub(crate) const BUILT_IN: u32 = 1;

/// The request target, as it was sent: the same endpoint with two account IDs in the path is two requests.
const TARGET: &str = ":path";

/// A selection in its canonical form: names are sorted and unique.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SelectionSpec {
    /// Header names in lower case, and the target.
    pub headers: Vec<String>,
    /// The only members of a JSON body that are covered, as JSON Pointers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep: Vec<String>,
    /// The members of a JSON body that are not covered, as JSON Pointers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leave_out: Vec<String>,
    /// The only parameters of the query that count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keep_query: Vec<String>,
    /// The parameters of the query that do not count.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub leave_out_query: Vec<String>,
}

/// Why what is stored as a selection cannot be followed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    /// A header or a member.
    #[error(transparent)]
    Fingerprint(#[from] FingerprintError),
    /// A parameter.
    #[error(transparent)]
    Parameters(#[from] ParametersError),
}

impl SelectionSpec {
    /// The selection of a complete policy document. It always includes the target.
    #[must_use]
    pub fn of(document: &Document) -> Self {
        let sorted = |texts: Option<&Vec<String>>, also: Option<&str>| {
            let mut texts: Vec<String> = texts.into_iter().flatten().cloned().collect();
            texts.extend(also.map(str::to_owned));
            texts.sort_unstable();
            texts.dedup();
            texts
        };
        let fields = &document.fingerprint;
        let named: Vec<String> = fields.headers.iter().flatten().map(|name| name.to_ascii_lowercase()).collect();
        Self {
            headers: sorted(Some(&named), Some(TARGET)),
            keep: sorted(fields.keep.as_ref(), None),
            leave_out: sorted(fields.leave_out.as_ref(), None),
            keep_query: sorted(fields.keep_query.as_ref(), None),
            leave_out_query: sorted(fields.leave_out_query.as_ref(), None),
        }
    }

    /// The built-in selection.
    #[must_use]
    pub(crate) fn built_in() -> Self {
        Self { headers: vec![TARGET.to_owned(), "content-type".to_owned()], ..Self::default() }
    }

    /// The canonical JSON, as it is stored and sent.
    #[must_use]
    pub(crate) fn to_json(&self) -> String {
        // Cannot fail: the value has only lists of texts.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Parses the stored JSON.
    ///
    /// # Errors
    /// If the text is no selection.
    pub(crate) fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Converts the selection for use by the fingerprint code.
    ///
    /// # Errors
    /// If a name or a pointer is invalid.
    pub fn selection(&self) -> Result<Selection, SelectionError> {
        let pointers = |texts: &[String]| texts.iter().map(|text| Pointer::parse(text)).collect::<Result<Vec<_>, _>>();
        let members = match (self.keep.is_empty(), self.leave_out.is_empty()) {
            (false, _) => Members::Only(pointers(&self.keep)?),
            (true, false) => Members::Without(pointers(&self.leave_out)?),
            (true, true) => Members::All,
        };
        let parameters = match self.keep_query.is_empty() {
            false => Parameters::only(&self.keep_query)?,
            true => Parameters::without(&self.leave_out_query)?,
        };
        Ok(Selection::new(&self.headers, members)?.with_parameters(parameters))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::policy::Severity;

    #[test]
    fn a_policy_that_says_nothing_takes_what_is_built_in() {
        for severity in Severity::ALL {
            assert_eq!(SelectionSpec::of(&Document::defaults(severity)), SelectionSpec::built_in(), "{severity}");
        }
    }

    #[test]
    fn the_same_selection_has_the_same_text_however_it_is_written() {
        let mut one = Document::defaults(Severity::High);
        one.fingerprint.headers = Some(vec!["X-Shop".to_owned(), "content-type".to_owned()]);
        one.fingerprint.leave_out = Some(vec!["/b".to_owned(), "/a".to_owned()]);
        let mut other = one.clone();
        other.fingerprint.headers = Some(vec!["Content-Type".to_owned(), "x-shop".to_owned(), "x-shop".to_owned()]);
        other.fingerprint.leave_out = Some(vec!["/a".to_owned(), "/b".to_owned()]);
        let text = SelectionSpec::of(&one).to_json();
        assert_eq!(text, SelectionSpec::of(&other).to_json());
        assert_eq!(text, r#"{"headers":[":path","content-type","x-shop"],"leave_out":["/a","/b"]}"#);
        let read = SelectionSpec::from_json(&text).unwrap();
        assert_eq!(read, SelectionSpec::of(&one));
        assert!(read.selection().is_ok());
    }

    #[test]
    fn every_allowed_selection_is_valid() {
        let with = |headers: usize| {
            let headers = (0..headers).map(|number| format!("x-{number}")).collect();
            let pointers = (0..holdfast_client::fingerprint::MAX_MEMBERS).map(|number| format!("/{number}")).collect();
            let mut document = Document::defaults(Severity::High);
            document.fingerprint.headers = Some(headers);
            document.fingerprint.keep = Some(pointers);
            document
        };
        let most = with(crate::base::limits::MAX_FINGERPRINT_HEADERS);
        assert!(most.complete().is_ok() && SelectionSpec::of(&most).selection().is_ok());
        assert!(with(crate::base::limits::MAX_FINGERPRINT_HEADERS + 1).complete().is_err());
    }
}

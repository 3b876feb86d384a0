//! Explains to the owner of a service why a request was refused as another caller's, and how to mend that.

use super::names::Role;

/// Names that one explanation shows. A stranger can send hundreds.
const MAX_SHOWN: usize = 5;

/// How a request differs from the first one of its key. The default says nothing: one of them has only a joint digest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(super) is_other_host: bool,
    /// The service has authenticated another caller, or none.
    pub(super) is_other_user: bool,
    /// The fields that differ, sorted.
    pub(super) names: Vec<String>,
    /// A field differs whose name is not known, because only the first request had it.
    pub(super) has_unnamed: bool,
}

impl Difference {
    pub(crate) const OF_HOST: Self =
        Self { is_other_host: true, is_other_user: false, names: Vec::new(), has_unnamed: false };

    /// Whether it is known what differs.
    pub(crate) fn is_known(&self) -> bool {
        *self != Self::default()
    }

    /// One line with what has differed, and the remedy. It has no value of a field. No remedy changes a key, so none lets the
    /// refused request run again.
    pub(crate) fn advice(&self) -> String {
        const NAME_THE_CALLER: &str = "name the caller with `caller`, in the middleware or on the gateway's route";
        if self.is_other_host {
            return format!("the host name differed. If one caller uses both names, {}", ignore(&["host".to_owned()]));
        }
        if self.is_other_user {
            return "the service has authenticated another caller, or none. The refusal is right".to_owned();
        }
        if !self.is_known() {
            return format!("the credentials differed. If callers renew theirs, {NAME_THE_CALLER}");
        }
        let shown = self.names.get(..MAX_SHOWN).unwrap_or(&self.names);
        let has_more = self.has_unnamed || shown.len() < self.names.len();
        let what = match (shown.join(", "), has_more) {
            (names, false) => names,
            (names, true) if names.is_empty() => "a header or cookie that only the first request had".to_owned(),
            (names, true) => format!("{names} and others"),
        };
        let has = |wanted: &[Role]| self.names.iter().any(|name| wanted.contains(&Role::of(name)));
        if has(&[Role::Identity]) {
            format!("{what} differed, which names a user or an account. The refusal is probably right")
        } else if has(&[Role::Proof, Role::CsrfToken]) || shown.is_empty() {
            format!("{what} differed. If one caller has renewed that, {NAME_THE_CALLER}")
        } else {
            format!("{what} differed. If that says nothing about the caller, {}", ignore(shown))
        }
    }
}

fn ignore(names: &[String]) -> String {
    format!("add `caller_ignores = {names:?}` to the endpoint's policy")
}

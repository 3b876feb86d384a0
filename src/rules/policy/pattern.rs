//! Matches endpoints with the patterns of policies, and orders patterns by how specific they are.
//!
//! A policy that names the tenant precedes one for all tenants. Then a name precedes a pattern. Then the pattern with
//! more characters besides `*` and `{name}` precedes the one with fewer, and with equally many, the one without a `*`.
//! The order in which policies are written has no effect.
//!
//! Endpoints that were written for earlier versions match all that they matched then: `Pattern::matches` also compares
//! the text as written. More than one `*` is refused, because it is hard to see what such a pattern matches; a list of
//! names is clearer.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use crate::base::ids::{EndpointName, IdError, TenantId};
use crate::rules::policy::normalization::{SEGMENT, normalize_name, normalize_pattern, split_before};
use crate::rules::policy::overlap::add_overlaps;

/// An endpoint's name, or a pattern for names: `{name}` stands for one segment of the path or a part of it, and one `*` for any
/// characters, or none.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pattern {
    written: EndpointName,
    /// The normalised form, which endpoints are compared with.
    normalized: Arc<str>,
    specificity: Specificity,
}

/// How specific a pattern is. The most specific sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Specificity {
    is_pattern: bool,
    /// The number of characters besides the `*` and each `{name}`; 0 for a name.
    literal_length: Reverse<usize>,
    has_star: bool,
}

/// Why an endpoint in a policy was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    /// The text is not a valid endpoint name.
    #[error(transparent)]
    Name(#[from] IdError),
    /// The text has more than one `*`.
    #[error(
        "{written:?} has {stars} *: write at most one, which matches any characters. Write {{name}} for one segment of \
         the path, or list the endpoints"
    )]
    Stars {
        /// The text.
        written: String,
        /// The number of `*`.
        stars: usize,
    },
}

/// An endpoint or pattern of a policy, with the tenant that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The tenant; `None` for all tenants.
    pub tenant: Option<TenantId>,
    /// The endpoint.
    pub pattern: Pattern,
}

impl Pattern {
    /// Parses a name or a pattern. `:name` and `<name>` also stand for a segment, and `{*name}` for the rest of a path.
    ///
    /// # Errors
    /// When the text is not a valid endpoint name, or has more than one `*`.
    pub fn parse(text: &str) -> Result<Self, PatternError> {
        let written = EndpointName::parse(text)?;
        match text.matches('*').count() {
            0 | 1 => {
                let compared: Arc<str> = normalize_pattern(text).into();
                let closeness = Specificity::from_normalized(&compared);
                Ok(Self { written, normalized: compared, specificity: closeness })
            }
            stars => Err(PatternError::Stars { written: text.to_owned(), stars }),
        }
    }

    /// The text as written. It is itself an endpoint that matches the pattern.
    #[must_use]
    pub fn as_endpoint(&self) -> &EndpointName {
        &self.written
    }

    /// Returns an endpoint that matches this pattern, and matches another pattern only if that one covers all of this
    /// one. The text in place of the `*` has an empty segment, which no `{name}` matches. If the `*` begins a segment,
    /// the empty segment comes first.
    #[must_use]
    pub fn sample(&self) -> Cow<'_, EndpointName> {
        let sample = self.written.as_str().split_once('*').and_then(|(before, after)| {
            let any = if before.ends_with('/') { "/*" } else { "*//*" };
            EndpointName::parse(&format!("{before}{any}{after}")).ok()
        });
        sample.map_or(Cow::Borrowed(&self.written), Cow::Owned)
    }

    /// Whether it stands for one endpoint and is not a pattern.
    #[must_use]
    pub(crate) fn is_name(&self) -> bool {
        !self.specificity.is_pattern
    }

    /// Whether it is exactly this endpoint's name, as written.
    #[must_use]
    pub(crate) fn is_exactly(&self, endpoint: &EndpointName) -> bool {
        self.written == *endpoint && !self.written.as_str().contains('*')
    }

    /// Whether the text is compared as written, except for a `*`.
    #[must_use]
    pub(crate) fn is_literal(&self) -> bool {
        *self.normalized == *self.written.as_str()
    }

    /// Returns a segment that no request path can have (RFC 3986 section 3.3), if there is one. It was most likely
    /// meant as a placeholder.
    #[must_use]
    pub(crate) fn invalid_segment(&self) -> Option<&str> {
        const IN_NO_PATH: [char; 10] = ['{', '}', '<', '>', '[', ']', '"', '\\', '`', ' '];
        self.normalized.split('/').skip(1).find(|segment| segment.contains(IN_NO_PATH))
    }

    /// The literal prefixes of endpoints that match: each has one of the two. Normalised names are compared with the
    /// first, names as written with both.
    pub(super) fn literal_prefixes(&self) -> [&str; 2] {
        let before = |text: &'_ str| text.find(['*', SEGMENT]).unwrap_or(text.len());
        let (compared, written) = (&*self.normalized, self.written.as_str());
        [compared.get(..before(compared)).unwrap_or_default(), written.get(..before(written)).unwrap_or_default()]
    }

    /// The normalised segments before the one with a `*`; `None` for each that has a parameter.
    pub(super) fn leading_segments(&self) -> impl Iterator<Item = Option<&str>> {
        let segments = self.normalized.split('/').take_while(|segment| !segment.contains('*'));
        segments.map(|segment| (!segment.contains(SEGMENT)).then_some(segment))
    }

    /// Whether the endpoint matches.
    #[must_use]
    pub fn matches(&self, endpoint: &EndpointName) -> bool {
        matches_text(&self.normalized, &normalize_name(endpoint.as_str()))
            || matches_text(self.written.as_str(), endpoint.as_str())
    }

    /// Returns patterns and names that cover the endpoints which match both patterns, the most general first; empty if
    /// either is a name. The result has a name where the text before the `*` of one pattern overlaps the text after the
    /// `*` of the other.
    #[must_use]
    pub(crate) fn overlap(&self, other: &Self) -> Vec<Self> {
        let ([one, _], [two, _]) = (self.literal_prefixes(), other.literal_prefixes());
        if self.is_name() || other.is_name() || !(one.starts_with(two) || two.starts_with(one)) {
            return Vec::new();
        }
        let mut met = Vec::new();
        add_overlaps(&self.normalized, &other.normalized, &mut String::new(), &mut met);
        // A final slash matters only to a `*`.
        match (self.specificity.has_star, other.specificity.has_star) {
            (true, true) | (false, false) => {}
            (true, false) => {
                add_overlaps(&self.normalized, &format!("{}/", other.normalized), &mut String::new(), &mut met)
            }
            (false, true) => {
                add_overlaps(&format!("{}/", self.normalized), &other.normalized, &mut String::new(), &mut met)
            }
        }
        let mut patterns: Vec<Self> = Vec::new();
        // The combination can be longer than an endpoint name may be: then no endpoint matches both.
        // Braces beside a `*` are text, and could pass for a parameter in the combination.
        let is_of_both = |pattern: &Self| self.matches(&pattern.sample()) && other.matches(&pattern.sample());
        for pattern in met.iter().filter_map(|text| Self::parse(text).ok()).filter(is_of_both) {
            // One pattern may cover the other.
            let same =
                [self, other].into_iter().find(|known| known.normalized == pattern.normalized && is_of_both(known));
            if patterns.iter().all(|known| known.normalized != pattern.normalized) {
                patterns.push(same.cloned().unwrap_or(pattern));
            }
        }
        patterns
    }
}

impl Specificity {
    fn from_normalized(compared: &str) -> Self {
        let wild = compared.matches(['*', SEGMENT]).count();
        let said = Reverse(if wild > 0 { compared.len().saturating_sub(wild) } else { 0 });
        Self { is_pattern: wild > 0, literal_length: said, has_star: compared.contains('*') }
    }
}

/// Whether a text matches a pattern, in which a [`SEGMENT`] stands for one or more characters of a segment, and one `*` for any
/// characters.
fn matches_text(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        None => strip_pattern_prefix(pattern, text).is_some_and(|rest| matches!(rest, "" | "/")),
        Some((before, after)) => {
            strip_pattern_prefix(before, text).is_some_and(|rest| strip_pattern_suffix(after, rest).is_some())
        }
    }
}

/// Returns the rest of a text after a prefix that has no `*`; `None` if the text does not start with it.
fn strip_pattern_prefix<'a>(beginning: &str, text: &'a str) -> Option<&'a str> {
    let mut literals = beginning.split(SEGMENT);
    let mut rest = text.strip_prefix(literals.next()?)?;
    for literal in literals {
        let ((segment, after), (ending, further)) = (split_before(rest, &['/']), split_before(literal, &['/']));
        segment.strip_suffix(ending).filter(|value| !value.is_empty())?;
        rest = after.strip_prefix(further)?;
    }
    Some(rest)
}

/// Returns the rest of a text before a suffix that has no `*`; `None` if the text does not end with it.
fn strip_pattern_suffix<'a>(end: &str, text: &'a str) -> Option<&'a str> {
    let mut literals = end.rsplit(SEGMENT);
    let mut rest = text.strip_suffix(literals.next()?)?;
    for literal in literals {
        let (segment, beginning) = (rest.rsplit('/').next()?, literal.rsplit('/').next()?);
        let value = segment.strip_prefix(beginning).filter(|value| !value.is_empty())?;
        rest = rest.strip_suffix(value)?.strip_suffix(literal)?;
    }
    Some(rest)
}

impl Target {
    /// Whether a tenant's endpoint matches. `None` stands for a tenant that no policy names.
    #[must_use]
    pub fn matches(&self, tenant: Option<&TenantId>, endpoint: &EndpointName) -> bool {
        (self.tenant.is_none() || self.tenant.as_ref() == tenant) && self.pattern.matches(endpoint)
    }

    /// Whether some endpoint of some tenant matches both.
    #[must_use]
    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        let (one, two) = (&self.pattern, &other.pattern);
        let meet = two.matches(&one.written) || one.matches(&two.written) || !one.overlap(two).is_empty();
        meet && (self.tenant.is_none() || other.tenant.is_none() || self.tenant == other.tenant)
    }

    /// The sort key of targets: the most specific first.
    #[must_use]
    pub(crate) fn rank(&self) -> impl Ord + use<> {
        (self.tenant.is_none(), self.pattern.specificity)
    }

    /// Returns an endpoint that matches both targets while neither is more specific; `None` if there is no such
    /// endpoint.
    #[must_use]
    pub(crate) fn ambiguous_with(&self, other: &Self) -> Option<EndpointName> {
        if self.tenant != other.tenant || self.rank() != other.rank() {
            return None;
        }
        if self.pattern == other.pattern {
            return Some(self.pattern.written.clone());
        }
        let met = self.pattern.overlap(&other.pattern);
        EndpointName::parse(&met.first()?.written.as_str().replace('*', "")).ok()
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.written.fmt(f)
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.tenant {
            Some(tenant) => write!(f, "{} of {tenant}", self.pattern),
            None => write!(f, "{}", self.pattern),
        }
    }
}

#[cfg(test)]
mod tests;

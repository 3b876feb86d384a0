//! Which parts of a request a fingerprint covers, as a policy defines it. Selections are parsed and validated once.
//!
//! Not included: wildcards in pointers, so that a selection is as easy to implement in other languages as RFC 6901.

use std::borrow::Cow;

use super::{CONTENT_TYPE, MAX_JSON_DEPTH, Parameters};

/// Maximum number of headers in a selection: each is searched for among all headers of a request.
pub const MAX_HEADERS: usize = 32;

/// Maximum number of members in a selection: a `u64` holds the set of them while a body is parsed.
pub const MAX_MEMBERS: usize = 64;

/// Error of an invalid selection.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FingerprintError {
    /// A header name contains an invalid character.
    #[error("header name {name:?} in the selection is not an http field name: write it as sent, like content-type")]
    HeaderName {
        /// The name as it was written.
        name: String,
    },
    /// More than [`MAX_HEADERS`] headers.
    #[error("selection names {count} headers: name at most {MAX_HEADERS}")]
    TooManyHeaders {
        /// Their number.
        count: usize,
    },
    /// More than [`MAX_MEMBERS`] members.
    #[error("selection names {count} members: name at most {MAX_MEMBERS}, or the object that holds them")]
    TooManyMembers {
        /// Their number.
        count: usize,
    },
    /// `Only` with no members, which would make all bodies equal.
    #[error("selection keeps no member of the body: name at least one, or take all")]
    NoMembers,
    /// The text is not a JSON Pointer to a member.
    #[error("member {pointer:?} is not a json pointer (rfc 6901): begin with /, escape ~ as ~0 and / as ~1")]
    Pointer {
        /// The pointer as it was written.
        pointer: String,
    },
    /// A pointer is deeper than any body that is compared in canonical form.
    #[error("member pointer is {depth} deep: name something at most {MAX_JSON_DEPTH} deep")]
    PointerDepth {
        /// Its number of tokens.
        depth: usize,
    },
}

/// The headers, members of a JSON body and query parameters that a fingerprint covers. The default covers
/// `content-type`, every member and every parameter; the query counts only if `:path` is among the headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selection {
    headers: Vec<String>,
    members: Members,
    parameters: Parameters,
}

/// The members of a JSON body that count. The parent module defines what remains in each case.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Members {
    /// All members.
    All,
    /// All except these. For values that a client regenerates for every attempt, such as a timestamp.
    Without(Vec<Pointer>),
    /// Only these.
    Only(Vec<Pointer>),
}

/// A JSON Pointer (RFC 6901) to a value inside a body, never to the whole body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pointer {
    tokens: Vec<String>,
}

/// How a value of the body relates to the selected members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Scope {
    /// The value is included, with everything in it.
    Included,
    /// The value is excluded, with everything in it.
    Excluded,
    /// The pointers whose bits are set may lead to something inside the value.
    Search(u64),
}

impl Selection {
    /// Creates a selection of headers (names in any case and order) and members.
    ///
    /// # Errors
    /// [`FingerprintError`] if a name is invalid, there are too many headers or members, or `Only` has no members.
    pub fn new<S: AsRef<str>>(headers: &[S], members: Members) -> Result<Self, FingerprintError> {
        if headers.len() > MAX_HEADERS {
            return Err(FingerprintError::TooManyHeaders { count: headers.len() });
        }
        let mut names = headers.iter().map(|name| header_name(name.as_ref())).collect::<Result<Vec<_>, _>>()?;
        names.sort_unstable();
        names.dedup();
        match &members {
            Members::All => {}
            Members::Only(pointers) if pointers.is_empty() => return Err(FingerprintError::NoMembers),
            Members::Without(pointers) | Members::Only(pointers) => {
                if pointers.len() > MAX_MEMBERS {
                    return Err(FingerprintError::TooManyMembers { count: pointers.len() });
                }
            }
        }
        Ok(Self { headers: names, members, parameters: Parameters::all() })
    }

    /// Replaces the selected query parameters. Fingerprint version 1 ignores them and takes the query as it was sent.
    #[must_use]
    pub fn with_parameters(self, parameters: Parameters) -> Self {
        Self { parameters, ..self }
    }

    /// The selected headers, in lower case and byte order, without duplicates.
    #[must_use]
    pub fn headers(&self) -> &[String] {
        &self.headers
    }

    /// The selected members.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The selected parameters of the query.
    #[must_use]
    pub fn parameters(&self) -> &Parameters {
        &self.parameters
    }
}

impl Default for Selection {
    fn default() -> Self {
        Self { headers: vec![CONTENT_TYPE.to_owned()], members: Members::All, parameters: Parameters::all() }
    }
}

impl Members {
    /// Returns the scope of the root of a body.
    pub(super) fn root(&self) -> Scope {
        match self {
            Self::All => Scope::Included,
            Self::Without(pointers) | Self::Only(pointers) => {
                Scope::Search(u64::MAX.checked_shr(u64::BITS.saturating_sub(pointers.len() as u32)).unwrap_or(0))
            }
        }
    }

    /// Returns the scope of a child: `token` is its name or index, `depth` the number of containers around its parent.
    pub(super) fn child(&self, parent: Scope, depth: usize, token: &str) -> Scope {
        let candidates = match parent {
            Scope::Included | Scope::Excluded => return parent,
            Scope::Search(candidates) => candidates,
        };
        match self {
            Self::All => Scope::Included,
            Self::Without(pointers) => match match_pointers(pointers, candidates, depth, token) {
                PointerMatch::Complete => Scope::Excluded,
                PointerMatch::Partial(0) => Scope::Included,
                PointerMatch::Partial(still) => Scope::Search(still),
            },
            Self::Only(pointers) => match match_pointers(pointers, candidates, depth, token) {
                PointerMatch::Complete => Scope::Included,
                PointerMatch::Partial(0) => Scope::Excluded,
                PointerMatch::Partial(still) => Scope::Search(still),
            },
        }
    }
}

impl Pointer {
    /// Parses the string form of a pointer (RFC 6901 section 5), such as `/items/0/created_at`.
    ///
    /// # Errors
    /// [`FingerprintError::Pointer`] if the text is not a pointer, or is `""`, which means the whole body;
    /// [`FingerprintError::PointerDepth`] if it is too deep.
    pub fn parse(text: &str) -> Result<Self, FingerprintError> {
        let refusal = || FingerprintError::Pointer { pointer: text.to_owned() };
        let rest = text.strip_prefix('/').ok_or_else(refusal)?;
        let tokens = rest.split('/').map(unescape).collect::<Option<Vec<_>>>().ok_or_else(refusal)?;
        if tokens.len() > MAX_JSON_DEPTH {
            return Err(FingerprintError::PointerDepth { depth: tokens.len() });
        }
        Ok(Self { tokens: tokens.into_iter().map(Cow::into_owned).collect() })
    }

    /// The names and indexes from the root to the value, without escapes. Never empty.
    #[must_use]
    pub fn tokens(&self) -> &[String] {
        &self.tokens
    }
}

/// The result of following the pointers by one token.
enum PointerMatch {
    /// A pointer ends at this value.
    Complete,
    /// The pointers whose bits are set lead further; if no bit is set, no pointer does.
    Partial(u64),
}

fn match_pointers(pointers: &[Pointer], candidates: u64, depth: usize, token: &str) -> PointerMatch {
    let mut towards = 0;
    for (index, pointer) in pointers.iter().enumerate() {
        let bit = 1_u64 << index;
        if candidates & bit == 0 || pointer.tokens.get(depth).is_none_or(|expected| expected != token) {
            continue;
        }
        if pointer.tokens.len() == depth + 1 {
            return PointerMatch::Complete;
        }
        towards |= bit;
    }
    PointerMatch::Partial(towards)
}

/// Validates a field name (RFC 9110 section 5.6.2), with an optional colon before it for a pseudo-header. Returns it in
/// lower case.
fn header_name(name: &str) -> Result<String, FingerprintError> {
    let token = name.strip_prefix(':').unwrap_or(name);
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    if token.is_empty() || !token.bytes().all(is_token) {
        return Err(FingerprintError::HeaderName { name: name.to_owned() });
    }
    Ok(name.to_ascii_lowercase())
}

/// Decodes the escapes of one pointer token; `None` if a `~` does not begin a valid escape.
fn unescape(token: &str) -> Option<Cow<'_, str>> {
    let mut pieces = token.split('~');
    let first = pieces.next()?;
    if first.len() == token.len() {
        return Some(Cow::Borrowed(token));
    }
    let mut text = first.to_owned();
    for piece in pieces {
        if let Some(rest) = piece.strip_prefix('0') {
            text.push('~');
            text.push_str(rest);
        } else {
            text.push('/');
            text.push_str(piece.strip_prefix('1')?);
        }
    }
    Some(Cow::Owned(text))
}

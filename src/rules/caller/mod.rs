//! Decides whether a request comes from the caller that its key belongs to.
//!
//! Middleware reports a digest of each header and cookie, and the key keeps those that may identify a caller. The leader
//! compares them. For the same caller it proposes the key's own [`Owner`], so that apply only has to test for equality.
//!
//! * `names`: which headers and cookies count.
//! * `owner`: the bytes that a key keeps.
//! * `joint`: keys with one digest for all credentials, as until version 17 of the cluster.
//! * `advice`: what the owner of the service is told about a refusal.

mod advice;
mod joint;
mod names;
mod owner;
#[cfg(test)]
mod tests;

use sha2::{Digest as _, Sha256};

pub(crate) use self::advice::Difference;
use self::names::Role;
use self::owner::Part;
use crate::base::ids::{CallerDigest, Owner};
use crate::base::limits;

/// In a policy's `caller_ignores`, stands for the host name.
const HOST: &str = "host";
/// Envoy and Istio pass the certificate of their client on in this header.
const CLIENT_CERTIFICATE: &str = "x-forwarded-client-cert";

/// Who has sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// The owner that its key would get: the one digest of a client, or the owner in a token.
    Known(Owner),
    /// What the request shows of its sender.
    Sender(Box<Sender>),
}

/// A header or a cookie of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// The name of a header in lower case, or `cookie:` and the name of a cookie.
    pub name: String,
    /// A digest of the key, the name and the value.
    pub digest: [u8; 8],
}

/// What a request shows of its sender.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sender {
    /// The host as it was sent.
    pub host: Vec<u8>,
    /// Its headers and cookies.
    pub fields: Vec<Field>,
    /// A digest of the id that the service has authenticated.
    pub named: Option<[u8; 8]>,
    /// One digest of the fields that [`Judgement::NeedsDigest`] has named.
    pub joint_digest: Option<[u8; 12]>,
    /// The names that the endpoint's policy ignores.
    pub ignored: Vec<String>,
}

/// Whether a request comes from the owner of its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Judgement {
    Same,
    Other(Difference),
    /// The key has one digest for all credentials. The client has to compute that of these fields.
    NeedsDigest(Vec<String>),
    /// The client has one digest for all credentials, and the key has one for each. That happens while a service is
    /// deployed with a newer SDK, so a later retry can be compared.
    NeedsNewerClient,
}

impl Caller {
    /// The owner of a key that this caller gets first.
    #[must_use]
    pub fn owner(&self) -> Owner {
        match self {
            Self::Known(owner) => owner.clone(),
            Self::Sender(sender) => owner::encode(sender.host_digest(), sender.named, &sender.counted_parts()),
        }
    }

    /// Compares the caller with the owner of `key`.
    pub(crate) fn judge(&self, key: &str, owner: &Owner) -> Judgement {
        let same_if = |is_same| if is_same { Judgement::Same } else { Judgement::Other(Difference::default()) };
        let (host, parts) = owner::decode(owner);
        let sender = match self {
            Self::Sender(sender) => sender,
            Self::Known(own) => {
                return match (own.joint_digest(), parts) {
                    (Some(digest), Some(parts)) if digest.of_host() == host => match parts.is_empty() {
                        true => same_if(digest == joint::anonymous(key, host)),
                        false => Judgement::NeedsNewerClient,
                    },
                    _ => same_if(own == owner),
                };
            }
        };
        if host != sender.host_digest() && !sender.ignores(HOST) {
            return Judgement::Other(Difference::OF_HOST);
        }
        match (parts, sender.as_digest(key)) {
            (Some(parts), _) => sender.differences(&parts).map_or(Judgement::Same, Judgement::Other),
            (None, Ok(own)) => {
                same_if(owner.joint_digest().is_some_and(|one| one.of_credentials() == own.of_credentials()))
            }
            (None, Err(names)) => Judgement::NeedsDigest(names),
        }
    }

    /// The digests under which a refusal for these credentials may be kept. A new one is kept under the first. The name of
    /// the caller is no part of them: after a 401, the same caller has to get another try with a new token.
    pub(crate) fn refusal_digests(&self) -> Vec<CallerDigest> {
        match self {
            Self::Known(owner) => owner.joint_digest().into_iter().collect(),
            Self::Sender(sender) => {
                let own = Some(owner::fold(&sender.proving_parts()));
                [own, sender.joint_digest]
                    .into_iter()
                    .flatten()
                    .map(|of| joint::with_host(of, sender.host_digest()))
                    .collect()
            }
        }
    }

    /// Whether the endpoint's policy makes all host names one.
    pub(crate) fn ignores_host(&self) -> bool {
        matches!(self, Self::Sender(sender) if sender.ignores(HOST))
    }
}

impl Sender {
    /// Whether the request shows anything that may identify its sender.
    pub(crate) fn has_credentials(&self) -> bool {
        self.named.is_some() || !self.counted().is_empty()
    }

    /// The sender as one digest, or else the fields of which the client has to compute that.
    pub(crate) fn as_digest(&self, key: &str) -> Result<CallerDigest, Vec<String>> {
        if let Some(digest) = self.joint_digest {
            return Ok(joint::with_host(digest, self.host_digest()));
        }
        let names = self.fields.iter().map(|field| &field.name).filter(|name| joint::covers(name));
        let names: Vec<String> = names.cloned().collect();
        if names.is_empty() { Ok(joint::anonymous(key, self.host_digest())) } else { Err(names) }
    }

    /// Keeps the joint digest that the sender has for this key, for a call on a child of the key.
    pub(crate) fn fix_joint_digest(&mut self, key: &str) {
        self.joint_digest = self.as_digest(key).ok().map(|digest| first(&digest.0));
    }

    /// Lets a forwarded client certificate count by whom it names. Each pod of a service has a certificate of its own, and
    /// a retry may come from another pod. `headers` are those of the request, in which a certificate is no secret.
    pub(crate) fn read_certificates<'a>(&mut self, key: &str, headers: impl Iterator<Item = (&'a str, &'a [u8])>) {
        let Some(field) = self.fields.iter_mut().find(|field| field.name == CLIENT_CERTIFICATE) else { return };
        let lines = headers.filter(|(name, _)| name.eq_ignore_ascii_case(CLIENT_CERTIFICATE));
        let subjects: Vec<&[u8]> = lines.flat_map(|(_, line)| names::certificate_subjects(line)).collect();
        if !subjects.is_empty() {
            field.digest =
                first(&Sha256::new_with_prefix(key).chain_update([0]).chain_update(subjects.join(&0)).finalize());
        }
    }

    fn ignores(&self, name: &str) -> bool {
        self.ignored.iter().any(|ignored| ignored == name)
    }

    /// An IP address and `localhost` count as no name: one caller reaches the replicas of a service under several of those.
    fn host_digest(&self) -> [u8; 4] {
        let host = self.host.split(|byte| *byte == b':').next().unwrap_or_default();
        let host = host.strip_suffix(b".").unwrap_or(host).to_ascii_lowercase();
        let is_address = host.starts_with(b"[") || host.iter().all(|byte| byte.is_ascii_digit() || *byte == b'.');
        first(&Sha256::digest(if is_address || host == b"localhost" { &[][..] } else { &host }))
    }

    /// The fields that may identify the caller.
    fn counted(&self) -> Vec<(&Field, Role)> {
        let roles = self.fields.iter().map(|field| (field, Role::of(&field.name)));
        let mut counted: Vec<_> =
            roles.filter(|(field, role)| *role != Role::Harmless && !self.ignores(&field.name)).collect();
        // Frameworks mask a CSRF token anew for each page. It only proves that the page belongs to the cookie beside it.
        if counted.iter().any(|(field, _)| names::is_cookie(&field.name)) {
            counted.retain(|(_, role)| *role != Role::CsrfToken);
        }
        counted
    }

    /// What a key keeps of those fields. Of very many it keeps two digests, so that its record and its token stay small.
    fn counted_parts(&self) -> Vec<Part> {
        let mut parts: Vec<Part> = self.counted().into_iter().map(|(field, role)| Part::of(field, role)).collect();
        parts.sort_unstable();
        parts.dedup();
        if parts.len() <= limits::MAX_OWNER_FIELDS { parts } else { owner::folded(parts) }
    }

    /// What has to change before a refused request runs again. The refusal may be a provider's, after an effect. So beside a
    /// token or a session, a cookie or a header of which nothing is known does not count.
    fn proving_parts(&self) -> Vec<Part> {
        let mut counted = self.counted();
        if counted.iter().any(|(_, role)| *role == Role::Proof) {
            counted.retain(|(_, role)| matches!(role, Role::Proof | Role::Identity));
        }
        let mut parts: Vec<Part> = counted.into_iter().map(|(field, role)| Part::of(field, role)).collect();
        parts.sort_unstable();
        parts
    }

    /// `None` if the sender is the caller that has these parts.
    fn differences(&self, stored: &[Part]) -> Option<Difference> {
        let (stored_name, stored) = owner::split_name(stored);
        let is_named = match (stored_name, self.named.map(Part::of_name)) {
            (Some(first), Some(own)) if first == own => true,
            // Without a name, only credentials can tell the first caller from an anonymous one.
            (Some(_), own) if own.is_some() || stored.is_empty() => {
                return Some(Difference { is_other_user: true, ..Difference::default() });
            }
            _ => false,
        };
        let applies = |part: &&Part| !(is_named && part.is_renewable());
        let counted = self.counted_parts();
        // A field that no longer counts still matches what the key has kept of it.
        let is_sent = |part: &Part| counted.contains(part) || self.fields.iter().any(|field| part.is_of(field));
        let is_ignored = |part: &Part| self.ignored.iter().any(|name| part.has_name(name));
        let lost = stored.iter().filter(applies).filter(|part| !is_sent(part) && !is_ignored(part));
        let added = counted.iter().filter(applies).filter(|part| !stored.iter().any(|kept| kept.has_value_of(part)));
        let differing: Vec<&Part> = lost.chain(added).collect();
        if differing.is_empty() {
            return None;
        }
        let known = || self.fields.iter().map(|field| field.name.as_str()).chain(names::USUAL_CREDENTIALS);
        let name_of = |part: &&Part| known().find(|name| part.has_name(name));
        let mut names: Vec<String> = differing.iter().filter_map(name_of).map(str::to_owned).collect();
        names.sort_unstable();
        names.dedup();
        let has_unnamed = differing.iter().any(|part| name_of(part).is_none());
        Some(Difference { names, has_unnamed, ..Difference::default() })
    }
}

/// The first bytes of a digest.
fn first<const N: usize>(digest: &[u8]) -> [u8; N] {
    digest.first_chunk().copied().unwrap_or([0; N])
}

//! The forms that a key takes between a client, the store and the target of its effect.
//!
//! A bank may have `order-7` where the store has `hf1.@<digest>.order-7`. Sealing the first succeeds and protects
//! nothing, so a key is sealed only if the endpoint is known to store keys of its form.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::ids::IdempotencyKey;

/// The beginnings of the keys of signed webhooks. Only their receivers can share the name of an endpoint.
const SIGNED_EVENTS: [&str; 3] = ["stripe:", "github:", "standard:"];
/// The receivers of one event that gateway and middleware tell apart.
const MAX_RECEIVERS: u8 = 8;

/// How the cell of an effects file becomes the stored key. The default takes the cell as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct KeyRecipe {
    /// The name before the id, as in `refund:1001` and `stripe:evt_1`.
    pub name: Option<String>,
    /// The scope of all keys, such as the endpoint of a webhook.
    pub scope: Option<String>,
    /// The column with the scope of each key's caller.
    pub scope_column: Option<String>,
}

/// The scope that a row and the flags give to a signed webhook's event. Its stored key has only a digest of the scope, from
/// which the keys of other receivers cannot be computed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct EventScope {
    /// The file has only the id of the event, which does not show its receiver. Of two rows, such a one is the greater.
    is_computed: bool,
    text: String,
}

/// What can be seen of the way in which a key was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KeyForm {
    is_scoped: bool,
    /// Tagged child keys are not recognised: they look like the first keys of a client.
    is_child: bool,
    /// A service that logs the header has the quotes that some clients send. The store has none.
    is_quoted: bool,
}

impl KeyRecipe {
    /// The stored key of a row. `caller` is its cell in the column of scopes.
    pub(super) fn key(&self, cell: &str, caller: Option<&str>) -> Result<IdempotencyKey, String> {
        if let Some(key) = stored_key(cell) {
            return Ok(key);
        }
        let key = match (IdempotencyKey::parse(cell), &self.name) {
            (_, Some(name)) => IdempotencyKey::from_parts(name, &[cell]).ok_or("--key-name is empty")?,
            (parsed, None) => parsed.map_err(|error| error.to_string())?,
        };
        let Some(scope) = self.scope_of(caller) else { return Ok(key) };
        key.scoped(&scope).ok_or_else(|| "--scope is empty".to_owned())
    }

    /// The scope of a row whose stored key is `key`, if that belongs to a signed webhook.
    pub(super) fn event_scope(&self, key: &IdempotencyKey, cell: &str, caller: Option<&str>) -> Option<EventScope> {
        signed_event(key)?;
        Some(EventScope { is_computed: stored_key(cell).is_none(), text: self.scope_of(caller)? })
    }

    fn scope_of(&self, caller: Option<&str>) -> Option<String> {
        match (self.scope.as_deref(), caller) {
            (Some(endpoint), Some(caller)) => Some(format!("{endpoint} {caller}")),
            (scope, caller) => scope.or(caller).map(str::to_owned),
        }
    }
}

impl KeyForm {
    /// The form of a key.
    #[must_use]
    pub(crate) fn of(key: &str) -> Self {
        let parsed = IdempotencyKey::parse(key).ok();
        let unscoped = parsed.as_ref().map_or(key, IdempotencyKey::unscoped);
        Self {
            is_scoped: parsed.as_ref().is_some_and(IdempotencyKey::is_scoped),
            is_child: unscoped.starts_with("child.") && parsed.as_ref().is_some_and(IdempotencyKey::has_child_form),
            is_quoted: unscoped.starts_with('"') && unscoped.ends_with('"'),
        }
    }

    /// Why a key of this form is not the one of an endpoint that stores the form `stored`, and what to do.
    #[must_use]
    pub(crate) const fn difference(self, stored: Self) -> Option<&'static str> {
        Some(if self.is_child && !stored.is_child {
            "the file has a child key, from which the request's key cannot be computed: export that key"
        } else if stored.is_scoped && !self.is_scoped {
            "the endpoint's keys have a scope: set --scope-column, or --scope and --key-name for a webhook"
        } else if self.is_scoped && !stored.is_scoped {
            "the endpoint's keys have no scope: omit --scope and --scope-column, or check --endpoint"
        } else if self.is_quoted != stored.is_quoted {
            "file and store differ in the quotes around a key: remove those of the header"
        } else if stored.is_child && !self.is_child {
            "the endpoint's keys are child keys: export the keys that this endpoint received"
        } else {
            return None;
        })
    }

    /// The same for an endpoint that stores several forms. `None` also if none is known.
    #[must_use]
    pub(crate) fn unlike(self, stored: &BTreeSet<Self>) -> Option<&'static str> {
        self.difference(*stored.first().filter(|_| !stored.contains(&self))?)
    }
}

/// The keys under which a signed webhook's event may run again although `key` is completed, in the order in which a
/// delivery tries them. Empty for any other key. `None` if neither `endpoint` nor `given` yields the scope of `key`.
///
/// Receivers that share an endpoint name take the first key of the event that no other receiver owns. A restore loses
/// the owners, so the second receiver would take the first key. If `key` was computed from the id of the event, the
/// receiver may also have had any later one.
#[must_use]
pub(crate) fn receiver_keys(key: &str, endpoint: &str, given: Option<&EventScope>) -> Option<Vec<IdempotencyKey>> {
    let Some(event) = IdempotencyKey::parse(key).ok().as_ref().and_then(signed_event) else {
        return Some(Vec::new());
    };
    let scopes = given.into_iter().flat_map(|given| [given.text.clone(), format!("{endpoint} {}", given.text)]);
    scopes.chain([endpoint.to_owned()]).find_map(|scope| {
        let later = (2..=MAX_RECEIVERS).filter_map(|number| event.scoped(&format!("#{number} {scope}")));
        let mut keys: Vec<IdempotencyKey> = event.scoped(&scope).into_iter().chain(later).collect();
        let own = keys.iter().position(|other| other.as_str() == key)?;
        if given.is_none_or(|given| !given.is_computed) {
            keys.truncate(own);
        }
        Some(keys)
    })
}

/// Adds to a [`KeyForm::difference`] how an operator overrules it. An endpoint may get keys of several forms, and a
/// backup need not have one of each.
pub(crate) fn with_confirmation(difference: &str) -> String {
    format!("{difference}. If the endpoint did store this key, name it with --confirm-key")
}

/// The key without its scope, if it is that of a signed webhook.
fn signed_event(key: &IdempotencyKey) -> Option<IdempotencyKey> {
    let is_event = key.is_scoped() && SIGNED_EVENTS.iter().any(|name| key.unscoped().starts_with(*name));
    if is_event { IdempotencyKey::parse(key.unscoped()).ok() } else { None }
}

/// No client can send a scoped key, so a cell with one has the stored key already. A gateway passes it on in quotes.
fn stored_key(cell: &str) -> Option<IdempotencyKey> {
    let quoted = cell.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    let bare = quoted.filter(|inner| !inner.contains(['"', '\\'])).unwrap_or(cell);
    IdempotencyKey::parse(bare).ok().filter(IdempotencyKey::is_scoped)
}

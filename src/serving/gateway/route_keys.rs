//! The settings of a route that say where its keys come from, and whose they are.

use std::path::{Path, PathBuf};

use holdfast_client::http::{KeySource, Rules, WebhookSender};
use http::HeaderName;

use super::header_filter;
use super::settings::RouteSettings;
use super::warnings::SAFE_ORDER;
use crate::base::files;

/// Where the key is: in `header`, in a `field` of a form, or in `members` of a JSON body.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeySettings {
    header: Option<String>,
    field: Option<String>,
    name: Option<String>,
    members: Option<Vec<String>>,
}

/// Who signs the requests of a route. Or, if the upstream verifies them, who receives them and where their id is.
#[derive(Clone, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WebhookSettings {
    sender: Option<WebhookSender>,
    secret_file: Option<PathBuf>,
    receiver: Option<String>,
    header: Option<String>,
    members: Option<Vec<String>>,
}

/// Which `Idempotency-Key` the upstream gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize, serde::Serialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UpstreamKey {
    /// The client's header, or none.
    Sent,
    /// The key that was granted, with its scope.
    Stored,
}

/// These settings, validated and with their secrets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RouteKeys {
    source: KeySource,
    scope_header: Option<HeaderName>,
}

impl RouteKeys {
    /// Validates the settings, and reads the secrets.
    ///
    /// # Errors
    /// The mistake, as the rest of a sentence that starts with the route.
    pub(super) fn load(route: &RouteSettings) -> Result<Self, String> {
        let source = match (&route.key, &route.webhook) {
            (None, None) => KeySource::default(),
            (Some(key), None) => key.source().map_err(|why| format!("key: {why}"))?,
            (None, Some(webhook)) => webhook.source().map_err(|why| format!("webhook: {why}"))?,
            (Some(_), Some(_)) => {
                return Err(format!(
                    "has both key and webhook: remove key, a delivery's id is its key. If key was in use, an earlier \
                     event that is delivered again then runs again, without a flag: follow {SAFE_ORDER}"
                ));
            }
        };
        // Two services that get the same event under one default name would share its key, and only one would run it.
        if route.endpoint.is_none() && route.webhook.as_ref().is_some_and(|webhook| webhook.sender.is_some()) {
            return Err(format!(
                "a signed webhook needs endpoint: write a name that no other receiver of the tenant has. A receiver that \
                 is in use keeps its present name, so that earlier events stay known: endpoint = \"POST {}{}\"",
                route.host.as_deref().unwrap_or_default(),
                route.path
            ));
        }
        let scope_header = route.scope_header.as_deref().map(header_name).transpose();
        Ok(Self { source, scope_header: scope_header.map_err(|why| format!("scope_header: {why}"))? })
    }

    /// Adds them to the rules of an endpoint.
    pub(super) fn apply(&self, rules: Rules) -> Rules {
        let rules = rules.with_key_source(self.source.clone());
        match &self.scope_header {
            Some(name) => rules.with_scope_header(name.clone()),
            None => rules,
        }
    }
}

impl KeySettings {
    fn source(&self) -> Result<KeySource, String> {
        match (&self.header, &self.field, &self.name, &self.members) {
            (Some(header), None, None, None) => header_name(header).map(KeySource::header),
            (None, Some(field), None, None) => KeySource::form(field).map_err(|error| error.to_string()),
            (None, None, Some(name), Some(members)) => {
                KeySource::json(name, members).map_err(|error| error.to_string())
            }
            _ => Err("write either header, or field, or name and members".to_owned()),
        }
    }
}

impl WebhookSettings {
    fn source(&self) -> Result<KeySource, String> {
        let unverified = match (self.sender, &self.secret_file, &self.receiver, &self.header, &self.members) {
            (Some(sender), Some(file), None, None, None) => return signed_source(sender, file),
            (None, None, Some(receiver), Some(header), None) => {
                KeySource::unverified_webhook_header(receiver, header_name(header)?)
            }
            (None, None, Some(receiver), None, Some(members)) => KeySource::unverified_webhook_json(receiver, members),
            _ => return Err("write either sender and secret_file, or receiver with header or members".to_owned()),
        };
        unverified.map_err(|error| error.to_string())
    }
}

fn signed_source(sender: WebhookSender, secret_file: &Path) -> Result<KeySource, String> {
    let secrets = files::read_secrets(secret_file)?;
    KeySource::webhook(sender, &secrets).map_err(|why| format!("{}: {why}", secret_file.display()))
}

pub(super) fn header_name(text: &str) -> Result<HeaderName, String> {
    let name =
        HeaderName::try_from(text).map_err(|_| format!("{text:?} is not a header name: write one such as x-id"))?;
    match header_filter::is_removed_on_arrival(name.as_str()) {
        true => Err(format!("the gateway removes {name} from requests: choose another header")),
        false => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    use crate::serving::gateway::settings::Settings;

    #[test]
    fn a_setting_that_would_leave_requests_without_keys_or_signatures_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let webhook = |name: &str, text: &str| {
            let file = folder.path().join(name);
            std::fs::write(&file, text).unwrap();
            format!("webhook = {{ sender = 'standard', secret_file = '{}' }}", file.display())
        };
        let parse = |line: &str| {
            Settings::parse("f", &format!("[[route]]\npath = '/'\nendpoint = 'a'\nupstream = ['http://a:1']\n{line}"))
        };
        let valid = webhook("valid", "\u{feff}whsec_b2xk \r\n\r\nwhsec_bmV3");
        parse(&valid).unwrap();
        for (line, advice) in [
            ("key = {}", "either header"),
            ("key = { field = 'order[key]' }", "not a field name"),
            ("key = { members = ['/id'] }", "name and members"),
            ("key = { name = 'a', members = [] }", "1 to 8 members"),
            ("key = { name = 'a', members = ['id'] }", "pointer"),
            ("key = { header = 'holdfast-id' }", "removes"),
            ("webhook = { sender = 'github' }", "sender and secret_file"),
            ("webhook = { sender = 'github', receiver = 'a', header = 'b' }", "either sender"),
            ("webhook = { receiver = '', header = 'x-id' }", "receiver is empty"),
            ("scope_header = 'a b'", "not a header name"),
            (&format!("key = {{ header = 'a' }}\n{valid}"), "remove key"),
            (&webhook("empty", "\n"), "is empty"),
            (&webhook("prefix", "whsec_"), "is empty"),
            (&webhook("comment", "# old\nwhsec_b2xk"), "only secrets"),
            (&webhook("other", "not base64"), "base64"),
        ] {
            let refusal = parse(line).unwrap_err().0;
            assert!(refusal.to_lowercase().contains(advice), "{line}: {refusal}");
        }
    }
}

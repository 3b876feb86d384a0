//! The checks that a node may call: its setting `checks_file`.
//!
//! A policy only names a URL. This file has the secret, and the tenants whose keys the URL may be asked about. Without
//! that list, a tenant could have another's service answer for its own key, and would get that service's response.

use std::collections::BTreeMap;
use std::path::Path;

use holdfast_client::http::WebhookSender;
use http::HeaderMap;

use crate::base::humanize::toml_error;
use crate::base::ids::TenantId;
use crate::base::{files, limits};
use crate::rules::policy::contract::validate_check_url;

const ANY_TENANT: &str = "*";

/// The entries of the file, by their URL.
#[derive(Default)]
pub(crate) struct AllowedChecks(BTreeMap<String, Vec<Entry>>);

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    check: Vec<Entry>,
}

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    url: String,
    tenants: Vec<String>,
    secret: String,
}

impl AllowedChecks {
    /// Blocks on the disk.
    ///
    /// # Errors
    /// What is wrong with the file.
    pub(crate) fn read(path: &Path) -> Result<Self, String> {
        Self::parse(&files::read_text(path, limits::MAX_CHECKS_FILE_BYTES).map_err(|error| error.to_string())?)
    }

    /// Whether any tenant may use the URL.
    pub(super) fn lists(&self, url: &str) -> bool {
        self.0.contains_key(url)
    }

    /// The secrets that sign the questions to a URL about a tenant's keys.
    ///
    /// # Errors
    /// If the file does not allow them.
    pub(crate) fn secrets(&self, url: &str, tenant: &TenantId) -> Result<Vec<String>, String> {
        let allows = |entry: &&Entry| entry.tenants.iter().any(|name| name == ANY_TENANT || name == tenant.as_str());
        let secrets =
            Vec::from_iter(self.0.get(url).into_iter().flatten().filter(allows).map(|one| one.secret.clone()));
        if secrets.is_empty() {
            return Err(format!("the checks_file does not allow this URL for the tenant {tenant}: add it there"));
        }
        Ok(secrets)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let file: File = toml::from_str(text).map_err(|error| {
            let (line, why) = toml_error(text, &error);
            format!("line {line}: {why}")
        })?;
        let mut allowed = Self::default();
        for (entry, number) in file.check.into_iter().zip(1_usize..) {
            entry.validate().map_err(|why| format!("check {number}: {why}"))?;
            allowed.0.entry(entry.url.clone()).or_default().push(entry);
        }
        Ok(allowed)
    }
}

impl Entry {
    fn validate(&self) -> Result<(), String> {
        validate_check_url(&self.url).map_err(|why| format!("url {why}"))?;
        if self.tenants.is_empty() {
            return Err(format!("tenants is empty: name those of the service, or {ANY_TENANT:?} for all"));
        }
        for name in self.tenants.iter().filter(|name| *name != ANY_TENANT) {
            TenantId::parse(name).map_err(|error| format!("tenant {name:?}: {error}"))?;
        }
        let is_long = self.secret.trim_start_matches("whsec_").len() >= limits::MIN_CHECK_SECRET_CHARACTERS;
        if !is_long || WebhookSender::Standard.sign(&[&self.secret], (&mut HeaderMap::new(), &[]), 0).is_err() {
            return Err("secret is not whsec_ and at least 24 bytes in base64: make one with \
                        `echo whsec_$(openssl rand -base64 32)`"
                .to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

    fn entry(url: &str, tenants: &str, secret: &str) -> String {
        format!("[[check]]\nurl = {url:?}\ntenants = [{tenants}]\nsecret = {secret:?}\n")
    }

    #[test]
    fn only_the_listed_url_is_allowed_and_only_for_its_tenants() {
        let text = [("http://a/check", "'shop'"), ("http://a/check", "'shop', 'bank'"), ("http://b/", "'*'")];
        let allowed = AllowedChecks::parse(&text.map(|(url, tenants)| entry(url, tenants, SECRET)).concat()).unwrap();
        let secrets = |url, tenant| allowed.secrets(url, &TenantId::parse(tenant).unwrap()).map_or(0, |all| all.len());
        assert_eq!(["shop", "bank", "other"].map(|tenant| secrets("http://a/check", tenant)), [2, 1, 0]);
        assert_eq!(secrets("http://b/", "other"), 1);
        for near in ["http://a/check/../admin", "http://a/check?x", "http://a/", "http://a.example/check"] {
            assert_eq!(secrets(near, "shop"), 0, "{near}");
        }
    }

    #[test]
    fn a_mistake_is_named_without_the_secret() {
        for (text, expected) in [
            (entry("a/check", "'shop'", SECRET), "check 1: url is no URL"),
            (entry("http://ada:MfKQ9r8@a/", "'shop'", SECRET), "check 1: url has a user or a password"),
            (entry("http://a/", "", SECRET), "check 1: tenants is empty"),
            (entry("http://a/", "'a b'", SECRET), "check 1: tenant \"a b\""),
            (entry("http://a/", "'shop'", "whsec_MfKQ9r8G"), "check 1: secret is not"),
            (entry("http://a/", "'shop'", &format!("{SECRET}!")), "check 1: secret is not"),
            (entry("http://a/", "'shop'", SECRET).replace("tenants", "tenant"), "line 3: unknown field"),
            (format!("[[check]]\nsecret = {SECRET}"), "line 2: "),
        ] {
            let why = AllowedChecks::parse(&text).err().unwrap();
            assert!(why.starts_with(expected) && !why.contains("MfKQ9r8"), "{why}");
        }
    }
}

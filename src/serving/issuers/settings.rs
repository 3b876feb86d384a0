//! Parses and validates the issuers file, which has one table for each issuer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use holdfast_client::tls::{ClientTls, TlsConnector};
use http::Uri;

use crate::base::humanize::toml_error;
use crate::base::ids::IssuerName;
use crate::base::{files, limits};

/// The valid settings of an issuer.
#[derive(Clone, Debug)]
pub struct IssuerSettings {
    pub(super) name: IssuerName,
    pub(super) entry: IssuerEntry,
    pub(super) tls: TlsConnector,
}

/// A table of the file. docs/reference/access.md describes the fields.
#[derive(Clone, Debug, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IssuerEntry {
    pub(super) url: String,
    pub(super) audience: String,
    pub(super) keys_url: Option<String>,
    ca_file: Option<PathBuf>,
    pub(super) token_file: Option<PathBuf>,
    #[serde(default = "default_name_claim")]
    pub(super) name_claim: String,
    #[serde(default = "default_groups_claim")]
    pub(super) groups_claim: String,
    #[serde(default)]
    pub(super) login: bool,
    pub(super) client_secret_file: Option<PathBuf>,
    pub(super) scopes: Option<Vec<String>>,
}

impl IssuerSettings {
    /// Parses the text of an issuers file, and reads the files that it names. Calls no issuer.
    ///
    /// # Errors
    /// The first mistake.
    pub(crate) fn parse_all(text: &str) -> Result<Vec<Self>, String> {
        let entries: BTreeMap<String, IssuerEntry> = toml::from_str(text).map_err(|error| {
            let (line, why) = toml_error(text, &error);
            format!("line {line}: {why}")
        })?;
        if entries.len() > limits::MAX_ISSUERS {
            return Err(format!("there are {} issuers: keep up to {}", entries.len(), limits::MAX_ISSUERS));
        }
        if entries.values().filter(|entry| entry.login).count() > 1 {
            return Err("several issuers have login = true: keep it for one".to_owned());
        }
        entries
            .into_iter()
            .map(|(name, entry)| Self::new(&name, entry).map_err(|why| format!("[{name}]: {why}")))
            .collect()
    }

    /// The issuer of the tokens that a gateway's callers present.
    ///
    /// # Errors
    /// The first mistake.
    pub(crate) fn of_callers(
        url: &str,
        audience: &str,
        keys_url: Option<String>,
        ca_file: Option<PathBuf>,
    ) -> Result<Self, String> {
        let entry = IssuerEntry {
            url: url.to_owned(),
            audience: audience.to_owned(),
            keys_url,
            ca_file,
            token_file: None,
            name_claim: default_name_claim(),
            groups_claim: default_groups_claim(),
            login: false,
            client_secret_file: None,
            scopes: None,
        };
        Self::new("callers", entry)
    }

    /// What is probably a mistake. It stops no node, because it may be intended. Blocks.
    #[must_use]
    pub(crate) fn warnings(&self) -> Vec<String> {
        let Self { name, entry, .. } = self;
        let texts = [
            ("url", &entry.url),
            ("audience", &entry.audience),
            ("name_claim", &entry.name_claim),
            ("groups_claim", &entry.groups_claim),
        ];
        let of_texts = texts.into_iter().filter_map(|(field, value)| match value.trim() {
            "" => Some(format!("{field} is empty, so no claim is read for it: name one, or omit the field")),
            trimmed if trimmed == value => None,
            _ => Some(format!("{field} = {value:?} begins or ends with white space: remove that")),
        });
        let files = [("token_file", &entry.token_file), ("client_secret_file", &entry.client_secret_file)];
        let of_files = files.into_iter().filter_map(|(field, file)| {
            let file = file.as_deref()?;
            match read_secret(file).ok()?.lines().count() {
                0 => Some(format!("{field}: {} is empty: write the secret into it, or omit the field", file.display())),
                1 => None,
                lines => Some(format!("{field}: {} has {lines} lines: keep only the secret in it", file.display())),
            }
        });
        of_texts.chain(of_files).map(|why| format!("issuers_file: [{name}]: {why}")).collect()
    }

    fn new(name: &str, entry: IssuerEntry) -> Result<Self, String> {
        let name = IssuerName::parse(name).map_err(|error| error.to_string())?;
        for (field, value, remedy) in [
            ("url", &entry.url, "write what the claim iss of its tokens has"),
            ("audience", &entry.audience, "write what the claim aud of its tokens has"),
        ] {
            if value.trim().is_empty() {
                return Err(format!("{field} is empty: {remedy}"));
            }
        }
        // Beside `keys_url`, the node does not call `url`, which then can be any name.
        match &entry.keys_url {
            Some(url) => parse_url(url).map_err(|why| format!("keys_url: {why}"))?,
            None => parse_url(&entry.url).map_err(|why| format!("url: {why}; if it is only a name, add keys_url"))?,
        };
        if entry.login && entry.keys_url.is_some() {
            return Err("login = true needs the discovery document, which keys_url replaces: omit keys_url".to_owned());
        }
        if !entry.login && (entry.client_secret_file.is_some() || entry.scopes.is_some()) {
            return Err("client_secret_file and scopes are for the console: set login = true, or omit them".to_owned());
        }
        for (field, file) in [("token_file", &entry.token_file), ("client_secret_file", &entry.client_secret_file)] {
            file.as_deref().map(read_secret).transpose().map_err(|why| format!("{field}: {why}"))?;
        }
        let tls = entry.ca_file.as_ref().map(|file| ClientTls::default().ca_file(file)).unwrap_or_default();
        Ok(Self { name, entry, tls: TlsConnector::new(&tls).map_err(|error| format!("ca_file: {error}"))? })
    }
}

/// Parses an address of an issuer. Keys that cross a network in plaintext could be replaced on the way.
pub(super) fn parse_url(text: &str) -> Result<Uri, String> {
    let is_protected = |url: &Uri| {
        let host = url.host().unwrap_or_default().trim_matches(['[', ']']);
        let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        url.scheme_str() == Some("https") || (url.scheme_str() == Some("http") && is_loopback)
    };
    let url = text.parse::<Uri>().ok().filter(is_protected);
    url.ok_or_else(|| format!("{text:?} is not a protected URL: use https://, or http:// on loopback"))
}

/// Reads a file with a token or a client secret. Blocks.
pub(super) fn read_secret(file: &Path) -> Result<String, String> {
    let text = files::read_text(file, limits::MAX_JWT_BYTES as u64).map_err(|error| error.to_string())?;
    Ok(text.trim().to_owned())
}

fn default_name_claim() -> String {
    "email".to_owned()
}

fn default_groups_claim() -> String {
    "groups".to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_in_the_file_are_named() {
        let table = |name: &str, more: &str| format!("[{name}]\nurl = 'https://id.example'\naudience = 'a'\n{more}\n");
        assert_eq!(IssuerSettings::parse_all(&table("a", "keys_url = 'http://[::1]:1/keys'")).unwrap().len(), 1);
        let too_many: Vec<_> = (0..=limits::MAX_ISSUERS).map(|number| table(&number.to_string(), "")).collect();
        for (text, why) in [
            (table("A", ""), "use a-z"),
            (table("a", "").replace("https", "http"), "use https://"),
            (table("a", "keys_url = 'http://localhost.example'"), "use https://"),
            (table("a", "").replace("'a'", "''"), "audience is empty"),
            (table("a", "group_claim = 'roles'"), "unknown field"),
            (table("a", "scopes = []"), "set login = true"),
            (table("a", "token_file = 'absent'"), "cannot read absent"),
            (table("a", "login = true\nkeys_url = 'https://id.example'"), "omit keys_url"),
            ([table("a", "login = true"), table("b", "login = true")].concat(), "several issuers"),
            (too_many.concat(), "keep up to"),
        ] {
            let error = IssuerSettings::parse_all(&text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }
}

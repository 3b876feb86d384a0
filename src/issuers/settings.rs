//! Parses and validates the issuers file, which has one table for each issuer.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use holdfast_client::tls::{ClientTls, TlsConnector};
use http::Uri;

use crate::ids::IssuerName;
use crate::{files, limits};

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
    pub(super) name_claim: Option<String>,
    pub(super) groups_claim: Option<String>,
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
        let entries: BTreeMap<String, IssuerEntry> = toml::from_str(text).map_err(|error| error.to_string())?;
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

    fn new(name: &str, entry: IssuerEntry) -> Result<Self, String> {
        let name = IssuerName::parse(name).map_err(|error| error.to_string())?;
        for url in entry.keys_url.iter().chain([&entry.url]) {
            parse_url(url)?;
        }
        if entry.audience.is_empty() {
            return Err("audience is empty: write what the claim aud of its tokens has".to_owned());
        }
        if entry.login && entry.keys_url.is_some() {
            return Err("login = true needs the discovery document, which keys_url replaces: omit keys_url".to_owned());
        }
        if !entry.login && (entry.client_secret_file.is_some() || entry.scopes.is_some()) {
            return Err("client_secret_file and scopes are for the console: set login = true, or omit them".to_owned());
        }
        for file in entry.token_file.iter().chain(&entry.client_secret_file) {
            read_secret(file)?;
        }
        let tls = entry.ca_file.as_ref().map(|file| ClientTls::default().ca_file(file)).unwrap_or_default();
        Ok(Self { name, entry, tls: TlsConnector::new(&tls).map_err(|error| error.to_string())? })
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

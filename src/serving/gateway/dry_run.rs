//! Validates settings as a start does, without listening or connecting.

use std::path::Path;

use super::credentials::{self, StoreCredentials};
use super::reload::{self, PolicyFetcher};
use super::route_table::RouteTable;
use super::settings::{InvalidSettings, RouteSettings, Settings};
use super::{Overrides, build_layer, store_client, validation};
use crate::base::clock::monotonic;
use crate::base::files::lenient_toml;
use crate::base::ids::TenantId;

/// Valid settings.
#[derive(Debug, PartialEq)]
pub(crate) struct ValidatedSettings {
    /// The settings, with the values from the command line.
    pub settings: Settings,
    /// The names of the routes, with their upstreams.
    pub routes: Vec<(String, Vec<String>)>,
}

/// Validates a settings file. Must be called in the context of a tokio runtime, which does not have to run.
///
/// # Errors
/// All mistakes, each with its line or its route.
pub(crate) fn check_file(path: &Path, overrides: &Overrides) -> Result<ValidatedSettings, Vec<String>> {
    let text = reload::read_text(path).map_err(|InvalidSettings(why)| vec![why])?;
    let name = path.display();
    let parsed = lenient_toml::parse::<Settings>(&text);
    let mut wrong: Vec<String> = parsed.errors.iter().map(|(line, why)| format!("{name}:{line}: {why}")).collect();
    let checked = parsed.value.map(|mut rest| {
        // Placeholders for routes that could not be parsed, so that the following ones keep their numbers.
        for (number, place) in parsed.omitted_items.iter().enumerate().rev() {
            let route = RouteSettings::new(&format!("/left-out-{number}"), vec!["http://127.0.0.1:1".to_owned()]);
            rest.route.insert(rest.route.len().min(*place), route);
        }
        check_settings(rest, overrides)
    });
    match checked {
        Some(Ok(valid)) if wrong.is_empty() => return Ok(valid),
        Some(Err(more)) => wrong.extend(more.into_iter().map(|why| format!("{name}: {why}"))),
        Some(Ok(_)) | None => {}
    }
    Err(wrong)
}

/// Validates settings as a start does. Needs the context of a tokio runtime, like `check_file`.
///
/// # Errors
/// All mistakes.
pub(crate) fn check_settings(settings: Settings, overrides: &Overrides) -> Result<ValidatedSettings, Vec<String>> {
    let (settings, now) = (overrides.apply(settings), monotonic());
    let mut wrong = validation::find_mistakes(&settings);
    wrong.extend(TenantId::parse(&settings.tenant).err().map(|error| InvalidSettings(format!("tenant: {error}"))));
    wrong.extend(credentials::listener_tls(&settings).err());
    let credentials =
        StoreCredentials::load(&settings.cluster()).map_err(|mistake| wrong.push(mistake)).unwrap_or_default();
    let nodes = PolicyFetcher::new(&settings, &credentials);
    wrong.extend(nodes.and_then(|_| build_layer(&settings, store_client::connect(&settings, &credentials)?)).err());
    // The table stops at the first mistake, which may be in the list already.
    match RouteTable::new(&settings, None, now) {
        Ok(table) if wrong.is_empty() => {
            return Ok(ValidatedSettings { settings, routes: table.upstreams() });
        }
        Err(error) if !wrong.contains(&error) => wrong.push(error),
        Ok(_) | Err(_) => {}
    }
    Err(wrong.into_iter().map(|InvalidSettings(why)| why).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(text: &str) -> Result<ValidatedSettings, Vec<String>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("tokio runtime");
        let _inside = runtime.enter();
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("g.toml");
        std::fs::write(&path, text).expect("written file");
        let of_file = |why: String| why.replace(&path.display().to_string(), "g.toml");
        check_file(&path, &Overrides::default()).map_err(|wrong| wrong.into_iter().map(of_file).collect())
    }

    #[test]
    fn everything_that_is_wrong_comes_at_once() {
        let text = "listen = \"8080\"\ntenant = \"a b\"\nprotect = [\"post\"]\n\
                    [[route]]\npath = \"/a\"\nupstream = [\"http://127.0.0.1:1\"]\nlease = \"1ms\"\n\
                    [[route]]\npath = \"/c\"\n\
                    [[route]]\npath = \"/b\"\nupstream = []\nstagee = \"off\"\n";
        let wrong = checked(text).expect_err("file with mistakes");
        for part in [
            "g.toml:1: invalid socket address syntax",
            "g.toml:8: missing field `upstream`",
            "g.toml:13: unknown field `stagee`",
            "did you mean `stage`?",
            "g.toml: tenant: tenant has the byte 0x20",
            "g.toml: protect has the invalid method \"post\"",
            "g.toml: route 1 (/a) has lease = 1ms",
            "g.toml: route 3 (/b) has no upstream",
        ] {
            assert!(wrong.iter().any(|why| why.contains(part)), "{part}: {wrong:#?}");
        }
        assert_eq!(wrong.len(), 7, "{wrong:#?}");
    }

    #[test]
    fn a_valid_file_lists_its_routes() {
        let text = include_str!("../../../deploy/gateway/gateway.toml");
        let valid = checked(text).expect("valid example");
        assert_eq!(valid.routes.len(), valid.settings.route.len());
        assert!(!valid.routes.is_empty());
    }
}

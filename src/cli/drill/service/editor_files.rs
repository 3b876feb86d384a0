//! Reads the variables that JetBrains editors and Visual Studio keep beside an `.http` file. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::base::humanize;

/// The files. A later one overrides an earlier one.
pub(super) const NAMES: [&str; 3] =
    ["http-client.env.json", "http-client.private.env.json", "http-client.env.json.user"];
/// The variables that all environments have.
const SHARED: &str = "$shared";

/// Returns the variables of the chosen environment, or of the only one. `files` has their names and texts.
///
/// # Errors
/// If a file is malformed, or the environment is not clear: the wrong one may be production.
pub(super) fn variables(files: &[(&str, String)], chosen: Option<&str>) -> Result<BTreeMap<String, String>, String> {
    let parse = |(name, text): &(&str, String)| {
        // The parser's message may quote a secret.
        serde_json::from_str::<BTreeMap<String, Value>>(text).map_err(|error| {
            format!("{name}:{}: write a JSON object with an object for each environment", error.line())
        })
    };
    let files = files.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
    let names: BTreeSet<&str> =
        files.iter().flat_map(BTreeMap::keys).map(String::as_str).filter(|name| !name.starts_with('$')).collect();
    let chosen = match chosen {
        Some(chosen) if names.contains(chosen) => chosen,
        None if names.len() <= 1 => names.first().copied().unwrap_or(SHARED),
        Some(_) if names.is_empty() => return Err(format!("--environment needs {} beside the file", NAMES[0])),
        Some(_) | None => return Err(format!("set --environment to one of {}", humanize::listed(names))),
    };
    let environments =
        [SHARED, chosen].into_iter().flat_map(|name| files.iter().filter_map(move |file| file.get(name)?.as_object()));
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    };
    let variables = environments.flatten().filter_map(|(name, value)| Some((name.clone(), text(value)?)));
    // The public file has empty placeholders for the secrets of the private one.
    Ok(variables.filter(|(_, value)| !value.is_empty()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_environment_is_read_and_never_guessed() {
        let public =
            r#"{"$shared": {"port": 80, "host": "x"}, "dev": {"host": "a", "token": ""}, "prod": {"host": "b"}}"#;
        let files = [(NAMES[0], public.to_owned()), (NAMES[1], r#"{"dev": {"token": "s3cr3t"}}"#.to_owned())];
        assert_eq!(
            format!("{:?}", variables(&files, Some("dev")).unwrap()),
            r#"{"host": "a", "port": "80", "token": "s3cr3t"}"#
        );
        assert_eq!(variables(&files[1..], None).unwrap().len(), 1);
        for chosen in [None, Some("staging")] {
            assert_eq!(variables(&files, chosen).unwrap_err(), "set --environment to one of dev, prod");
        }
        assert!(!variables(&[(NAMES[0], r#""s3cr3t""#.to_owned())], None).unwrap_err().contains("s3cr3t"));
    }
}

//! Reads the settings file, and finds all errors in the settings of a node at once.

use std::path::Path;

use holdfast_client::keys::is_home;
use serde_json::{Value, json};

use crate::base::files::{self, lenient_toml};
use crate::cli::settings::resolve::{ResolvedSettings, resolve};
use crate::cli::settings::{MAX_FILE_BYTES, Settings};

/// Validates the settings of a file, and those that take precedence over them.
///
/// # Errors
/// All errors, each with its line or its setting.
pub(crate) fn check(overrides: Settings, path: Option<&Path>) -> Result<ResolvedSettings, Vec<String>> {
    let (mut wrong, mut file) = (Vec::new(), Settings::default());
    if let Some(path) = path {
        let text = files::read_text(path, MAX_FILE_BYTES).map_err(|error| vec![error.to_string()])?;
        let parsed = lenient_toml::parse::<Settings>(&text);
        wrong.extend(parsed.errors.iter().map(|(line, why)| format!("{}:{line}: {why}", path.display())));
        let Some(rest) = parsed.value else { return Err(wrong) };
        file = rest;
    }
    let mut settings = overrides.or(file);
    loop {
        let error = match resolve(settings.clone()) {
            Ok(resolved) if wrong.is_empty() => return Ok(resolved),
            Ok(_) => return Err(wrong),
            Err(error) => error,
        };
        let why = error.to_string();
        let others = without(&settings, &error.settings).filter(|_| !wrong.contains(&why));
        if !wrong.contains(&why) {
            wrong.push(why);
        }
        match others {
            Some(others) => settings = others,
            None => return Err(wrong),
        }
    }
}

/// Returns the settings without some, so that the others are checked too; `None` if they cannot be checked without them.
fn without(settings: &Settings, names: &[&str]) -> Option<Settings> {
    let mut written = serde_json::to_value(settings).ok()?;
    let fields = written.as_object_mut().filter(|_| !names.is_empty())?;
    for name in names {
        // A setting without a default gets any valid value.
        let value = match *name {
            "data_dir" => json!("."),
            "region" => {
                json!(settings.homes.iter().flatten().find(|home| is_home(home)).map_or("region", String::as_str))
            }
            // A port whose protection is omitted here must not be reported as unprotected.
            "insecure" => json!(true),
            _ => Value::Null,
        };
        fields.insert((*name).to_owned(), value);
    }
    serde_json::from_value(written).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_that_is_wrong_comes_at_once() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("h.toml");
        std::fs::write(
            &path,
            "region = \"EU\"\ndrain_m = 5\nnode_id = 0\nlisten = \"0.0.0.0:7400\"\nseverity = \"urgent\"\n",
        )?;
        let wrong = check(Settings::default(), Some(&path)).expect_err("a file with mistakes");
        for part in [
            "h.toml:2: unknown field `drain_m`",
            "region = \"EU\"",
            "listen = 0.0.0.0:7400 is reachable from other machines",
            "data_dir is not set",
            "node_id = 0 is out of bounds",
            "severity = \"urgent\"",
        ] {
            assert!(wrong.iter().any(|why| why.contains(part)), "{part}: {wrong:#?}");
        }
        assert_eq!(wrong.len(), 6, "{wrong:#?}");
        std::fs::write(&path, "region = \"eu\"\n")?;
        let flags = Settings { data_dir: Some("d".into()), ..Settings::default() };
        assert!(check(flags, Some(&path)).is_ok());
        Ok(())
    }

    #[test]
    fn what_is_wrong_in_a_file_is_named_with_its_line() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("h.toml");
        let cases = [
            ("region = \"eu\"\ndata-dir = \"/d\"\n", "h.toml:2: unknown field `data-dir`"),
            ("data-dir = \"/d\"\n", "did you mean `data_dir`?"),
            ("\n[server]\nlisten = \"127.0.0.1:1\"\n", "h.toml:2: unknown field `server`"),
            ("listen = \"localhost\"\n", "h.toml:1: invalid socket address syntax"),
            ("\nnode_id = -1\n", "h.toml:2: "),
            ("node_id = \"one\"\n", "h.toml:1: invalid type: string \"one\", expected u64"),
            ("partitions = 99999\n", "h.toml:1: "),
            ("node_id = 1\nnode_id = 2\n", "h.toml:2: duplicate key"),
            ("node_id = \n", "h.toml:1: "),
        ];
        for (text, expected) in cases {
            std::fs::write(&path, text)?;
            let wrong = check(Settings::default(), Some(&path)).expect_err("a file with an error");
            assert!(wrong.iter().any(|why| why.contains(expected)), "{text:?}: {wrong:#?}");
        }
        Ok(())
    }
}

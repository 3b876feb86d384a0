//! The endpoints in the files of `--openapi` and `--access-log`. The files stay here: the node gets names and counts.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;
use holdfast_client::http::endpoint_name;
use holdfast_client::proto::v1;

use super::access_log;
use super::templates::Templates;
use crate::base::limits;
use crate::cli::exit::CommandError;
use crate::cli::openapi;
use crate::cli::output::{count, emit_stderr};
use crate::reports::governance::evidence::Listed;
use crate::rules::traffic::OTHER;
use crate::serving::gateway::endpoint_for;

/// The first byte of gzip (RFC 1952), with which no text begins.
const GZIP_MARK: u8 = 0x1f;

/// Files that add endpoints which no gateway or middleware reports.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ListedFiles {
    /// Add the POST, PUT, PATCH and DELETE operations of OpenAPI documents: version 2 or 3, JSON or YAML
    #[arg(long, value_name = "FILE", num_args = 1..)]
    openapi: Vec<PathBuf>,

    /// Add the endpoints in access logs, in the combined format or as JSON lines: plain or gzip, - for stdin
    #[arg(long, value_name = "FILE", num_args = 1..)]
    access_log: Vec<PathBuf>,
}

/// The endpoints that were found so far.
#[derive(Debug, Default)]
struct Found {
    endpoints: BTreeMap<String, Listed>,
    templates: Templates,
}

impl ListedFiles {
    /// Reads all files, and warns on stderr of what it skips. Endpoints beyond the limit are counted as `(other)`.
    ///
    /// # Errors
    /// If a file cannot be read, or has another format.
    pub(super) fn read(&self) -> Result<Vec<v1::ListedEndpoint>, CommandError> {
        let mut found = Found::default();
        // Documents come first, because their templates name the paths in logs.
        for path in &self.openapi {
            read_file("--openapi", path, |text| found.add_document(text))?;
        }
        for path in &self.access_log {
            read_file("--access-log", path, |text| found.add_log(text))?;
        }
        let endpoints = found.endpoints.into_iter().map(|(endpoint, Listed { in_openapi, logged_requests })| {
            v1::ListedEndpoint { endpoint, in_openapi, logged_requests }
        });
        Ok(endpoints.collect())
    }
}

impl Found {
    /// Adds the operations of an OpenAPI document. Returns a warning, if there is one.
    fn add_document(&mut self, text: impl BufRead) -> anyhow::Result<Option<String>> {
        let operations = openapi::operations(text)?;
        for openapi::ListedOperation { method, path, .. } in &operations {
            let name = endpoint_name(method, path);
            self.templates.insert(&name);
            self.entry(name).in_openapi = true;
        }
        Ok(operations.is_empty().then(|| "it has no POST, PUT, PATCH or DELETE operation".to_owned()))
    }

    /// Adds the requests of an access log. Returns a warning, if there is one.
    fn add_log(&mut self, text: impl BufRead) -> anyhow::Result<Option<String>> {
        let skipped = access_log::read(text, |method, path| {
            let template = self.templates.find(&format!("{method} {path}")).map(str::to_owned);
            self.entry(template.unwrap_or_else(|| endpoint_for(method, path))).logged_requests += 1;
        })?;
        Ok(skipped.map(|access_log::Skipped { lines, first }| {
            format!("skipped lines that are no entries of a known format: {}; the first is line {first}", count(lines))
        }))
    }

    fn entry(&mut self, name: String) -> &mut Listed {
        let has_room = self.endpoints.len() < limits::MAX_LISTED_ENDPOINTS || self.endpoints.contains_key(&name);
        self.endpoints.entry(if has_room { name } else { OTHER.to_owned() }).or_default()
    }
}

/// Passes the text of a file to `add`, and names the flag and the file in its warning or error.
fn read_file(
    flag: &str,
    path: &Path,
    add: impl FnOnce(Box<dyn BufRead>) -> anyhow::Result<Option<String>>,
) -> Result<(), CommandError> {
    let place = format!("{flag} {}", path.display());
    let warning = open(path).context("cannot read it").and_then(add).context(place.clone());
    if let Some(warning) = warning.map_err(CommandError::usage)? {
        emit_stderr(&format!("holdfast: warning: {place}: {warning}"));
    }
    Ok(())
}

/// Opens a file, or stdin for `-`, as a stream of UTF-8: decompressed, and decoded as its byte-order mark says. Bytes
/// that cannot be decoded become U+FFFD, since they are mostly in descriptions and other text that is not used.
fn open(path: &Path) -> io::Result<Box<dyn BufRead>> {
    let mut file: Box<dyn BufRead> =
        if path == Path::new("-") { Box::new(io::stdin().lock()) } else { Box::new(BufReader::new(File::open(path)?)) };
    let is_gzip = file.fill_buf()?.first() == Some(&GZIP_MARK);
    let bytes: Box<dyn Read> = if is_gzip { Box::new(MultiGzDecoder::new(file)) } else { Box::new(file) };
    let text = DecodeReaderBytesBuilder::new()
        .encoding(Some(encoding_rs::UTF_8))
        .bom_override(true)
        .strip_bom(true)
        .build(bytes);
    Ok(Box::new(BufReader::new(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(requests: impl IntoIterator<Item = String>) -> String {
        requests.into_iter().map(|request| format!("::1 - - [date] \"{request} HTTP/1.1\" 200 1\n")).collect()
    }

    #[test]
    fn a_path_is_named_by_a_template_or_else_as_by_the_gateway() {
        let mut found = Found::default();
        found.add_document(&b"openapi: 3.0.0\npaths:\n  /users/{name}: {put: {}}"[..]).unwrap();
        let requests = ["PUT /users/ann", "PUT /users/7", "DELETE /users/7", "DELETE /users/8?now"];
        assert_eq!(found.add_log(log(requests.map(str::to_owned)).as_bytes()).unwrap(), None);
        let expected = [
            ("DELETE /users/{id}".to_owned(), Listed { in_openapi: false, logged_requests: 2 }),
            ("PUT /users/{name}".to_owned(), Listed { in_openapi: true, logged_requests: 2 }),
        ];
        assert_eq!(found.endpoints, BTreeMap::from(expected));
    }

    #[test]
    fn endpoints_beyond_the_limit_are_counted_together() {
        let mut found = Found::default();
        let requests = (0..limits::MAX_LISTED_ENDPOINTS + 5).chain([0]).map(|n| format!("POST /page-{n}"));
        found.add_log(log(requests).as_bytes()).unwrap();
        assert_eq!(found.endpoints.len(), limits::MAX_LISTED_ENDPOINTS + 1);
        assert_eq!([OTHER, "POST /page-0"].map(|name| found.endpoints[name].logged_requests), [5, 2]);
    }
}

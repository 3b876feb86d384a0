//! Reads the operations that change something from an OpenAPI document: version 2 or 3, in JSON or YAML.
//!
//! The document is read as a stream, and only its paths and servers are kept. It is not validated.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{BufRead, BufReader};

use anyhow::{Context as _, bail, ensure};
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{DuplicateKeyPolicy, NonFiniteFloatPolicy};

use super::pointers::local_pointer;
use crate::base::limits;

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", expecting = "an OpenAPI document")]
struct Document {
    #[serde(alias = "swagger")]
    openapi: Option<IgnoredAny>,
    base_path: Option<String>,
    servers: Option<Vec<Server>>,
    paths: Option<PathItems>,
    components: Option<Components>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase", expecting = "a map of components")]
struct Components {
    path_items: Option<PathItems>,
}

/// Path items by their path or name, without extensions. One that is written twice is kept twice.
#[derive(Debug)]
struct PathItems(Vec<(String, PathItem)>);

#[derive(Debug, Default, Deserialize)]
#[serde(expecting = "a path with its operations")]
struct PathItem {
    #[serde(rename = "$ref")]
    reference: Option<String>,
    servers: Option<Vec<Server>>,
    #[serde(alias = "POST")]
    post: Option<Operation>,
    #[serde(alias = "PUT")]
    put: Option<Operation>,
    #[serde(alias = "PATCH")]
    patch: Option<Operation>,
    #[serde(alias = "DELETE")]
    delete: Option<Operation>,
}

#[derive(Debug, Deserialize)]
#[serde(expecting = "an operation")]
struct Operation {
    servers: Option<Vec<Server>>,
}

#[derive(Debug, Deserialize)]
#[serde(expecting = "a server with a url")]
struct Server {
    url: String,
    variables: Option<BTreeMap<String, Variable>>,
}

#[derive(Debug, Deserialize)]
#[serde(expecting = "a variable with a default")]
struct Variable {
    /// A text by the specification, but ports are often numbers.
    default: Option<serde_json::Value>,
}

/// An operation that changes something.
#[derive(Debug)]
pub(in crate::cli) struct ListedOperation {
    pub(in crate::cli) method: &'static str,
    /// It begins with the base path, or with the path of the operation's first server.
    pub(in crate::cli) path: String,
    /// The path without that beginning.
    pub(super) own_path: String,
    /// The JSON Pointer (RFC 6901) of the path item that has the operation.
    pub(super) item: String,
}

/// Returns each POST, PUT, PATCH and DELETE operation.
///
/// # Errors
/// If the text is no OpenAPI document, is beyond a limit, or refers to a path item that it does not have.
pub(in crate::cli) fn operations(text: impl BufRead) -> anyhow::Result<Vec<ListedOperation>> {
    list(&parse(text, limits::MAX_OPENAPI_BYTES)?, None)
}

/// Like [`operations`], of a document that is in memory. `base_path` takes the place of the paths of its servers.
pub(super) fn operations_of(
    document: &serde_json::Value,
    base_path: Option<&str>,
) -> anyhow::Result<Vec<ListedOperation>> {
    list(&Document::deserialize(document).context("cannot read it as OpenAPI")?, base_path)
}

fn list(document: &Document, base_path: Option<&str>) -> anyhow::Result<Vec<ListedOperation>> {
    ensure!(document.openapi.is_some(), "it is no OpenAPI document: it has no field `openapi` or `swagger`");
    let targets = document.targets();
    let mut operations = Vec::new();
    for (path, item) in document.paths.iter().flat_map(|paths| &paths.0) {
        ensure!(!path.contains(char::REPLACEMENT_CHARACTER), "the path {path:?} is not UTF-8: save the file as UTF-8");
        let items = resolve(pointer("paths", path), item, &targets).with_context(|| format!("path {path:?}"))?;
        for (pointer, item) in &items {
            for (method, operation) in item.operations() {
                let servers = [&operation.servers].into_iter().chain(items.iter().map(|(_, item)| &item.servers));
                let server = servers.chain([&document.servers]).flatten().flatten().next();
                let base = server.map(Server::path).or_else(|| document.base_path.clone()).unwrap_or_default();
                let (own_path, path) = (request_path("", path), request_path(base_path.unwrap_or(&base), path));
                operations.push(ListedOperation { method, path, own_path, item: pointer.clone() });
            }
        }
    }
    Ok(operations)
}

fn pointer(place: &str, name: &str) -> String {
    format!("/{place}/{}", name.replace('~', "~0").replace('/', "~1"))
}

impl Document {
    /// The path items by the JSON Pointers (RFC 6901) that refer to them.
    fn targets(&self) -> BTreeMap<String, &PathItem> {
        let shared = self.components.as_ref().and_then(|components| components.path_items.as_ref());
        let mut targets = BTreeMap::new();
        for (place, items) in [("paths", self.paths.as_ref()), ("components/pathItems", shared)] {
            for (name, item) in items.iter().flat_map(|items| &items.0) {
                targets.insert(pointer(place, name), item);
            }
        }
        targets
    }
}

impl PathItem {
    fn operations(&self) -> impl Iterator<Item = (&'static str, &Operation)> {
        let all = [("POST", &self.post), ("PUT", &self.put), ("PATCH", &self.patch), ("DELETE", &self.delete)];
        all.into_iter().filter_map(|(method, operation)| Some((method, operation.as_ref()?)))
    }
}

impl Server {
    /// The path of the URL, with the defaults of its variables.
    fn path(&self) -> String {
        let mut url = self.url.clone();
        for (name, variable) in self.variables.iter().flatten() {
            if let Some(value) = &variable.default {
                url = url.replacen(
                    &format!("{{{name}}}"),
                    &value.as_str().map_or_else(|| value.to_string(), str::to_owned),
                    1,
                );
            }
        }
        let address = url.split_once("//").map_or(url.as_str(), |(_, address)| address);
        let (first, path) = address.split_once('/').unwrap_or((address, ""));
        // People also write a host without a scheme, or a placeholder for both. Anything else is a relative path.
        let is_host = url.contains("//") || first.contains(['.', ':', '{']);
        if is_host { path } else { address }.to_owned()
    }
}

impl<'de> Deserialize<'de> for PathItems {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for PathItems {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map of paths")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(name) = map.next_key::<String>()? {
            if name.starts_with("x-") {
                map.next_value::<IgnoredAny>()?;
            } else if name == "$ref" {
                return Err(A::Error::custom("the paths are in another file: bundle the document into one"));
            } else if self.0.len() < limits::MAX_OPENAPI_PATHS {
                self.0.push((name, map.next_value::<Option<PathItem>>()?.unwrap_or_default()));
            } else {
                return Err(A::Error::custom(format!("more than {} paths: split the document", self.0.len())));
            }
        }
        Ok(self)
    }
}

fn parse(text: impl BufRead, max_bytes: usize) -> anyhow::Result<Document> {
    let mut text = text.take(max_bytes as u64 + 1);
    let document = if text.fill_buf()?.trim_ascii_start().starts_with(b"{") {
        serde_json::from_reader(BufReader::new(&mut text)).context("cannot read it as OpenAPI in JSON")
    } else {
        // The default budget is for files of settings. Its limits on nesting and on aliases stay.
        let options = serde_saphyr::options! {
            budget: serde_saphyr::budget! {
                max_reader_input_bytes: None,
                max_events: max_bytes,
                max_nodes: max_bytes,
                max_total_scalar_bytes: max_bytes,
                enforce_alias_anchor_ratio: false,
            },
            duplicate_keys: DuplicateKeyPolicy::PassThrough,
            non_finite_float_policy: NonFiniteFloatPolicy::AsString,
            with_snippet: false,
        };
        serde_saphyr::from_reader_with_options(&mut text, options).context("cannot read it as OpenAPI in YAML")
    };
    ensure!(text.limit() > 0, "it is larger than {max_bytes} bytes: split the document");
    document
}

/// Returns a path item, and those that it refers to, each with its pointer.
fn resolve<'a>(
    pointer: String,
    item: &'a PathItem,
    targets: &BTreeMap<String, &'a PathItem>,
) -> anyhow::Result<Vec<(String, &'a PathItem)>> {
    let mut items = vec![(pointer, item)];
    while let Some(reference) = items.last().and_then(|&(_, item)| item.reference.as_ref()) {
        ensure!(items.len() <= limits::MAX_OPENAPI_REFERENCES, "its references form a circle: remove one");
        let pointer = local_pointer(reference).unwrap_or_default();
        let Some(target) = targets.get(&pointer) else {
            bail!(
                "{reference:?} is not in `paths` or `components.pathItems` of this file: bundle the document into one \
                 file, with this reference resolved"
            );
        };
        items.push((pointer, target));
    }
    Ok(items)
}

/// Joins two paths as a request has them: percent-encoded, and without the query or fragment by which some documents
/// distinguish operations.
fn request_path(base: &str, path: &str) -> String {
    let path = path.split(['?', '#']).next().unwrap_or_default();
    let joined = match (base.trim_matches('/'), path.strip_prefix('/').unwrap_or(path)) {
        ("", path) => format!("/{path}"),
        (base, path) => format!("/{base}/{path}"),
    };
    let encode = |byte: u8| if byte.is_ascii_graphic() { char::from(byte).to_string() } else { format!("%{byte:02X}") };
    joined.bytes().map(encode).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn names(text: &str) -> Result<Vec<String>, String> {
        let operations = operations(text.as_bytes()).map_err(|error| format!("{error:#}"))?;
        Ok(operations.iter().map(|ListedOperation { method, path, .. }| format!("{method} {path}")).collect())
    }

    #[test]
    fn servers_references_and_extensions_are_understood() {
        let document = "
openapi: 3.1.0
servers:
  - url: https://{host}:{port}/{version}/
    variables: {host: {default: a.example}, port: {default: 443}, version: {default: v2}}
  - url: /sandbox
paths:
  x-owner: [payments]
  /empty:
  /charges/{id}:
    get: {}
    patch: &change {responses: {200: {description: ok}, 200: {maximum: .inf}}}
  /files:
    servers: [{url: /store}]
    put: *change
    delete: {servers: [{url: 'https://files.example'}]}
  /payments/{id}: {$ref: '#/paths/~1charges~1%7Bid%7D'}
  /café#Action=Brew: {$ref: '#/components/pathItems/brew'}
webhooks:
  paid: {post: {}}
components:
  pathItems:
    brew: {post: {}}
";
        let expected = [
            "PATCH /v2/charges/{id}",
            "PUT /store/files",
            "DELETE /files",
            "PATCH /v2/payments/{id}",
            "POST /v2/caf%C3%A9",
        ];
        assert_eq!(names(document).unwrap(), expected);
        assert_eq!(names("swagger: 2.0\nbasePath: /v1\npaths: {/a: {post: {}}}").unwrap(), ["POST /v1/a"]);
    }

    #[test]
    fn the_path_of_a_server_is_found_in_any_url() {
        for url in ["https://a.example/v1", "//a/v1/", "/v1", "v1", "./v1", "a.example/v1", "a:80/v1", "{{base}}/v1"] {
            let server = Server { url: url.to_owned(), variables: None };
            assert_eq!(request_path(&server.path(), "/a"), "/v1/a", "{url}");
        }
    }

    #[test]
    fn a_document_that_may_have_more_operations_than_are_found_is_refused() {
        let many: String = (0..=limits::MAX_OPENAPI_PATHS).map(|n| format!("\"/{n}\":{{}},")).collect();
        for (document, expected) in [
            ("name: shop", "no field `openapi`"),
            ("{\"openapi\": 3,\n\"paths\": {", "at line 2"),
            ("openapi: 3\npaths: {/a: {$ref: a.yaml}}", "path \"/a\": \"a.yaml\" is not in `paths`"),
            ("openapi: 3\npaths: {$ref: paths.yaml}", "bundle the document"),
            ("openapi: 3\npaths: {/a: {$ref: '#/paths/~1a'}}", "a circle"),
            ("openapi: 3\npaths: {/caf\u{fffd}: {}}", "save the file as UTF-8"),
            (format!("{{\"paths\": {{{many}").as_str(), "more than 100000 paths"),
        ] {
            let error = names(document).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(parse(&b"openapi: 3.0.0"[..], 14).is_ok());
        assert!(parse(&b"openapi: 3.0.0"[..], 13).unwrap_err().to_string().contains("larger than 13 bytes"));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(33),
            ..ProptestConfig::default()
        })]

        #[test]
        fn json_and_yaml_have_the_same_operations(
            paths in prop::collection::btree_map("(/([a-z~:.]{1,3}|\\{id\\})){1,3}", "get|post|put|patch|delete", 1..8)
        ) {
            let changing = paths.iter().filter(|(_, method)| *method != "get");
            let expected: Vec<_> = changing.map(|(path, method)| format!("{} {path}", method.to_uppercase())).collect();
            let items: BTreeMap<_, _> = paths.iter().map(|(path, method)| (path, json!({method: {}}))).collect();
            let yaml: String = paths.iter().map(|(path, method)| format!(" '{path}':\n  {method}: {{}}\n")).collect();
            prop_assert_eq!(names(&json!({"openapi": "3.0.0", "paths": items}).to_string()), Ok(expected.clone()));
            prop_assert_eq!(names(&format!("openapi: 3.0.0\npaths:\n{yaml}")), Ok(expected));
        }
    }
}

//! Makes the requests that a drill sends from those in a file: one for each new key, and variants of it.

use std::cell::RefCell;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use holdfast_client::http::endpoint_name;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use uuid::Uuid;

use super::editor_files;
use super::http_file::{HttpFile, WrittenRequest};
use super::variables::{Expansion, Variables};
use crate::base::ids::EndpointName;
use crate::base::limits::{MAX_DRILL_REQUEST_BYTES, MAX_DRILL_REQUESTS};
use crate::base::{clock, files, humanize};
use crate::cli::drill::deployment::random;
use crate::cli::origin::{Message, Origin};
use crate::cli::output;

const KEY_HEADER: &str = "idempotency-key";
/// The headers of the profile `oasis`. Every other profile ignores them, so the drill need not know which one applies.
const OASIS_KEY: &str = "repeatability-request-id";
const OASIS_DATE: &str = "repeatability-first-sent";
/// Parts of the names of headers that have credentials, without `-` and `_`.
const CREDENTIALS: [&str; 10] =
    ["auth", "cookie", "token", "jwt", "apikey", "accesskey", "subscriptionkey", "password", "secret", "session"];
const FORM: &str = "application/x-www-form-urlencoded";
/// The member, field or parameter that makes a request a different one. A changed amount would do harm if it ran.
const EXTRA: &str = "holdfast_drill";
/// A shorter value, such as `v1`, is no secret, and hiding it would make an endpoint unreadable.
const MIN_SECRET_BYTES: usize = 4;

/// A request of the file that changes something.
pub(in crate::cli::drill) struct Template {
    /// Method and URL as they are written, without the query.
    pub(super) label: String,
    pub(super) line: usize,
    pub(super) origin: Origin,
    /// Method and path, as a policy would list them.
    pub(super) path: EndpointName,
    written: WrittenRequest,
    source: Rc<Source>,
}

/// What the requests of a file share.
struct Source {
    variables: Variables,
    folder: PathBuf,
}

/// A request with a key. It has no `Debug`, because it may have secrets.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) key: String,
    pub(super) method: Method,
    pub(super) origin: Origin,
    /// Path and query.
    pub(super) target: String,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    url_variables: Vec<(String, String)>,
}

impl Template {
    /// Reads a file. Every request is built once, so that a mistake in the last one is found before the first has an effect.
    /// `editor_environment` selects among those of `http-client.env.json`.
    pub(super) fn read_all(path: &Path, editor_environment: Option<&str>) -> Result<Vec<Self>, String> {
        let read =
            |path: &Path| files::read_text(path, MAX_DRILL_REQUEST_BYTES as u64).map_err(|error| error.to_string());
        let (name, folder) = (path.display(), path.parent().unwrap_or(path).to_owned());
        let HttpFile { variables: defined, requests } =
            HttpFile::parse(&read(path)?).map_err(|error| format!("{name}:{error}"))?;
        let environment =
            std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        let dotenv = read(&folder.join(".env")).unwrap_or_default();
        let files = editor_files::NAMES.into_iter().filter(|name| folder.join(name).exists());
        let files = files.map(|name| Ok((name, read(&folder.join(name))?))).collect::<Result<Vec<_>, String>>();
        let of_editor = files.and_then(|files| editor_files::variables(&files, editor_environment));
        // Without the flag it is an error only if a variable is missing: the environment may have them all.
        if let (Err(why), Some(_)) = (&of_editor, editor_environment) {
            return Err(why.clone());
        }
        let hint =
            of_editor.as_ref().err().map(|why| format!(". Or use those of the editor: {why}")).unwrap_or_default();
        let (environment, of_editor) = (environment.collect(), of_editor.unwrap_or_default());
        let variables = Variables { defined, environment, of_editor, dotenv, missing: RefCell::default() };
        let source = Rc::new(Source { variables, folder });
        let is_write = |request: &WrittenRequest| matches!(request.method, "POST" | "PUT" | "PATCH" | "DELETE");
        let (writes, reads): (Vec<_>, Vec<_>) =
            requests.into_iter().partition(|request| is_write(request) && !request.is_disabled);
        if !(1..=MAX_DRILL_REQUESTS).contains(&writes.len()) {
            return Err(format!(
                "{name} has {} requests with POST, PUT, PATCH or DELETE that are not disabled: write 1 to {MAX_DRILL_REQUESTS}",
                writes.len()
            ));
        }
        for WrittenRequest { line, method, is_disabled, .. } in reads {
            let why = if is_disabled { "it is disabled".to_owned() } else { format!("{method} changes nothing") };
            output::emit_stderr(&format!("holdfast: {name}:{line}: not sent, because {why}"));
        }
        let template = |written: WrittenRequest| {
            let line = written.line;
            Self::new(written, Rc::clone(&source)).map_err(|why| format!("{name}:{line}: {why}"))
        };
        let templates = Vec::from_iter(writes.into_iter().map(template));
        match source.variables.missing.take() {
            missing if missing.is_empty() => templates.into_iter().collect(),
            missing => {
                Err(format!("{name} has no value for {}: set each in the environment{hint}", humanize::listed(missing)))
            }
        }
    }

    fn new(written: WrittenRequest, source: Rc<Source>) -> Result<Self, String> {
        let sample = source.build(&written)?;
        let path = EndpointName::parse(&endpoint_name(written.method, without_query(&sample.target)))
            .map_err(|_| "the path is not valid")?;
        let label = format!("{} {}", written.method, without_query(&written.url));
        Ok(Self { label, line: written.line, origin: sample.origin, path, written, source })
    }

    /// Builds the request with a new key. It fails only if an included file has changed.
    pub(super) fn with_new_key(&self) -> Result<Request, String> {
        self.source.build(&self.written)
    }
}

impl Source {
    fn build(&self, written: &WrittenRequest) -> Result<Request, String> {
        let key = uuid::Builder::from_random_bytes(random()).into_uuid();
        let unix_ms = clock::wall_unix_ms();
        let mut expansion = Expansion::new(&self.variables, key, unix_ms);
        let url = expansion.expand(&written.url)?;
        let url_variables = expansion.uses.clone();
        let mut headers = build_headers(written, key, unix_ms, &mut expansion)?;
        let body = self.build_body(&written.body, &content_type(&headers), &mut expansion)?;
        let uri = parse_url(&url, &headers)?;
        let origin = Origin::of(&uri)?;
        headers.entry(header::HOST).or_insert(origin.host());
        Ok(Request {
            key: key.to_string(),
            method: written.method.parse().map_err(|_| "the method is not valid")?,
            origin,
            target: uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path())),
            body,
            headers,
            url_variables,
        })
    }

    fn build_body(&self, lines: &[String], content_type: &str, expansion: &mut Expansion<'_>) -> Result<Bytes, String> {
        let (is_form, is_multipart) = (content_type.starts_with(FORM), content_type.starts_with("multipart/"));
        let mut body = Vec::new();
        for line in lines {
            if let Some(name) = line.strip_prefix("< ") {
                body.extend(self.read(name)?);
            } else if let Some(name) = line.strip_prefix("<@ ") {
                body.extend(expansion.expand(&String::from_utf8_lossy(&self.read(name)?))?.bytes());
            } else if is_form {
                body.extend(expansion.expand(&line.trim().replace(" = ", "=").replace(" &", "&"))?.bytes());
            } else {
                body.extend(expansion.expand(line)?.bytes());
            }
            if !is_form {
                body.extend(if is_multipart { "\r\n" } else { "\n" }.bytes());
            }
            if body.len() > MAX_DRILL_REQUEST_BYTES {
                return Err(format!(
                    "the body has over {MAX_DRILL_REQUEST_BYTES} bytes, and cannot be replayed: shorten it"
                ));
            }
        }
        if !is_form && !is_multipart {
            body.pop();
        }
        Ok(body.into())
    }

    /// Reads an included file, up to one byte beyond the limit.
    fn read(&self, name: &str) -> Result<Vec<u8>, String> {
        let (path, mut bytes) = (self.folder.join(name.trim()), Vec::new());
        std::fs::File::open(&path)
            .and_then(|file| file.take(MAX_DRILL_REQUEST_BYTES as u64 + 1).read_to_end(&mut bytes))
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        Ok(bytes)
    }
}

impl Request {
    pub(super) fn message(&self) -> Message<'_> {
        Message { method: &self.method, target: &self.target, headers: &self.headers, body: &self.body }
    }

    /// The same key with another body: an object or a form gets a further member. Any other request gets another query.
    pub(super) fn with_other_payload(&self) -> Self {
        let content_type = content_type(&self.headers);
        let body = match self.body.trim_ascii().strip_prefix(b"{") {
            Some(rest) if content_type.contains("json") => {
                let comma = if rest.trim_ascii() == b"}" { "" } else { "," };
                [format!("{{\"{EXTRA}\":1{comma}").as_bytes(), rest].concat()
            }
            _ if content_type.starts_with(FORM) => [format!("{EXTRA}=1&").as_bytes(), &self.body].concat(),
            _ => return self.with_other_query(),
        };
        Self { body: body.into(), ..self.clone() }
    }

    /// The same key with a further parameter in the query.
    pub(super) fn with_other_query(&self) -> Self {
        let separator = if self.target.contains('?') { '&' } else { '?' };
        Self { target: format!("{}{separator}{EXTRA}=1", self.target), ..self.clone() }
    }

    /// The same request to another instance. It keeps its `Host`, which may select the route.
    pub(super) fn with_origin(&self, origin: &Origin) -> Self {
        Self { origin: origin.clone(), ..self.clone() }
    }

    /// The same request from a caller who knows only its key; `None` if it has no credentials.
    pub(super) fn without_credentials(&self) -> Option<Self> {
        // A header such as `X-Client-Token` may have the key.
        let is_kept = |(name, value): &(&HeaderName, &HeaderValue)| {
            let name = name.as_str().replace(['-', '_'], "");
            !CREDENTIALS.iter().any(|part| name.contains(part)) || self.has_key(value)
        };
        let headers: HeaderMap =
            self.headers.iter().filter(is_kept).map(|(name, value)| (name.clone(), value.clone())).collect();
        (headers.len() < self.headers.len()).then(|| Self { headers, ..self.clone() })
    }

    /// Removes every header that has the key, and the date that belongs to it.
    pub(super) fn without_key(mut self) -> Self {
        self.headers.remove(OASIS_DATE);
        let kept = self.headers.iter().filter(|(_, value)| !self.has_key(value));
        Self { headers: kept.map(|(name, value)| (name.clone(), value.clone())).collect(), ..self }
    }

    /// Hides the values of the URL's variables in the name of an endpoint, which may be the whole path.
    pub(super) fn redact(&self, endpoint: &str) -> String {
        let secrets = self.url_variables.iter().map(|(name, value)| {
            // Of a variable with a whole URL, only the path can be in the name.
            let path = value.split_once("://").and_then(|(_, rest)| rest.split_once('/'));
            (name, path.map_or(value.as_str(), |(_, path)| without_query(path)))
        });
        secrets.filter(|(_, value)| value.len() >= MIN_SECRET_BYTES).fold(endpoint.to_owned(), |text, (name, value)| {
            text.replace(&percent_encoded(value), &format!("{{{{{name}}}}}"))
        })
    }

    fn has_key(&self, value: &HeaderValue) -> bool {
        value.to_str().is_ok_and(|text| text.contains(&self.key))
    }
}

fn build_headers(
    written: &WrittenRequest,
    key: Uuid,
    unix_ms: u64,
    expansion: &mut Expansion<'_>,
) -> Result<HeaderMap, String> {
    // Lengths are computed. Responses are asked for without compression, which may differ between equal ones.
    const REPLACED: [&str; 7] =
        [KEY_HEADER, OASIS_KEY, OASIS_DATE, "content-length", "transfer-encoding", "expect", "accept-encoding"];
    let date = chrono::DateTime::from_timestamp_millis(unix_ms.cast_signed())
        .unwrap_or_default()
        .format("%a, %d %b %Y %T GMT");
    let own = [(KEY_HEADER, key.to_string()), (OASIS_KEY, key.to_string()), (OASIS_DATE, date.to_string())];
    let (mut headers, own) = (HeaderMap::new(), own.map(|(name, value)| (name.to_owned(), value)));
    for (name, value) in written.headers.iter().filter(|(name, _)| !REPLACED.contains(&name.as_str())).chain(&own) {
        let mut value = expansion.expand(value)?;
        // Editors encode `Basic user password` and `Basic user:password`.
        if name == "authorization"
            && let Some((user, password)) =
                value.strip_prefix("Basic ").and_then(|rest| rest.trim().split_once([' ', ':']))
        {
            value = format!("Basic {}", STANDARD.encode(format!("{user}:{password}")));
        }
        let (Ok(header), Ok(value)) = (HeaderName::try_from(name), HeaderValue::try_from(value.trim())) else {
            return Err(format!("the header {name} has a line break or another control character: remove it"));
        };
        headers.try_append(header, value).map_err(|_| "it has too many headers")?;
    }
    headers
        .entry(header::USER_AGENT)
        .or_insert(HeaderValue::from_static(concat!("holdfast-drill/", env!("CARGO_PKG_VERSION"))));
    Ok(headers)
}

/// Parses a URL that may lack its scheme, or have its host in the header `Host`.
fn parse_url(url: &str, headers: &HeaderMap) -> Result<Uri, String> {
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok())
        .filter(|_| url.starts_with('/'))
        .unwrap_or_default();
    let scheme = match without_query(url).contains("://") {
        true => "",
        false if host.ends_with(":443") => "https://",
        false => "http://",
    };
    percent_encoded(&format!("{scheme}{host}{url}"))
        .parse()
        .map_err(|_| "the URL is not valid: write https://HOST/PATH".to_owned())
}

/// Encodes the characters that editors accept in a URL, and HTTP does not.
fn percent_encoded(url: &str) -> String {
    const REFUSED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');
    utf8_percent_encode(url, REFUSED).to_string()
}

pub(super) fn without_query(url: &str) -> &str {
    url.split_once(['?', '#']).map_or(url, |(path, _)| path)
}

fn content_type(headers: &HeaderMap) -> String {
    headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn built(text: &str) -> Result<Request, String> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("a.http"), text).unwrap();
        std::fs::write(folder.path().join("part"), "{{a}}").unwrap();
        Template::read_all(&folder.path().join("a.http"), None)?[0].with_new_key()
    }

    #[test]
    fn bodies_are_sent_as_editors_send_them_and_vary_by_their_type() {
        for (content_type, written, sent, other) in [
            (
                "application/json",
                "{\n \"a\": {{a}}\n}\n\n",
                "{\n \"a\": 1\n}",
                "/ {\"holdfast_drill\":1,\n \"a\": 1\n}",
            ),
            ("application/json", "{ }", "{ }", "/ {\"holdfast_drill\":1 }"),
            (FORM, "a = 1 &\nb=2\n&c=3", "a=1&b=2&c=3", "/ holdfast_drill=1&a=1&b=2&c=3"),
            ("text/plain", "<@ ./part", "1", "/?holdfast_drill=1 1"),
            ("multipart/mixed", "--b\n\n< part", "--b\r\n\r\n{{a}}\r\n", "/?holdfast_drill=1 --b\r\n\r\n{{a}}\r\n"),
        ] {
            let request = built(&format!("@a = 1\nPOST shop.test\nContent-Type: {content_type}\n\n{written}")).unwrap();
            let Request { target, body, .. } = request.with_other_payload();
            assert_eq!(request.body, sent);
            assert_eq!(format!("{target} {}", String::from_utf8_lossy(&body)), other);
        }
    }

    #[test]
    fn a_caller_without_credentials_still_has_the_key() {
        let request = built("POST http://a\nX-Access-Key: a\napi_key: b\nX-Client-Token: order-{{$guid}}").unwrap();
        let headers = request.without_credentials().unwrap().headers;
        let names = ["x-access-key", "api_key", "x-client-token", KEY_HEADER];
        assert_eq!(names.map(|name| headers.contains_key(name)), [false, false, true, true]);
    }

    #[test]
    fn graphql_that_is_written_as_json_is_sent() {
        let body = r#"{ "query": "mutation { pay }" }"#;
        assert_eq!(built(&format!("POST http://a\nX-Request-Type: GraphQL\n\n{body}")).unwrap().body, body);
    }

    #[test]
    fn a_disabled_request_is_not_sent_and_all_missing_variables_are_named() {
        let sent = built("# @disabled\nPOST http://a/one\n###\nPOST http://a/two").unwrap();
        assert_eq!(sent.target, "/two");
        let missing = built("POST {{no_host}}/a\n\n{{no_amount}}\n###\nPUT http://a\nX: {{no_token}}").err().unwrap();
        assert!(missing.contains("no value for no_amount, no_host, no_token"), "{missing}");
    }

    #[test]
    fn the_head_gets_a_new_key_and_keeps_its_secrets() {
        let request = built(
            "@secret = s3cr3t\nPUT /é/{{secret}}\n  ?a=b c\nHost: shop.test:443\nIdempotency-Key: old\nX-Order: {{$uuid}}\n\
             Authorization: Basic ada {{secret}}",
        )
        .unwrap();
        assert_eq!(format!("{}{}", request.origin, request.target), "https://shop.test:443/%C3%A9/s3cr3t?a=b%20c");
        assert_eq!(request.headers["authorization"], "Basic YWRhOnMzY3IzdA==");
        assert!(request.headers[KEY_HEADER] == request.key && request.headers["x-order"] == request.key);
        assert_eq!(request.redact("PUT /a/s3cr3t"), "PUT /a/{{secret}}");
        assert_eq!(request.without_key().headers.len(), 3);
        for text in ["POST http://ada:s3cr3t@shop.test", "POST ftp://s3cr3t", "POST /s3cr3t", "GET http://s3cr3t"] {
            assert!(built(text).is_err_and(|why| !why.contains("s3cr3t")), "{text}");
        }
    }
}

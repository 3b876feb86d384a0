//! Reads the requests that change something from an access log in the combined format of nginx and Apache:
//!
//! ```text
//! 192.0.2.7 - ann [10/Oct/2026:13:55:36 +0000] "POST /v1/charges HTTP/1.1" 201 17 "-" "curl/8.14.1"
//! ```
//!
//! Only the brackets of the time, the request and the status have to be there, so other fields may precede and follow.
//!
//! A line may also be a JSON object with the members that servers and load balancers write, or one in which a container
//! runtime has wrapped a line of either kind.

use std::io::{self, BufRead};

use anyhow::{Context as _, bail};
use serde_json::Value;

use crate::base::limits;

/// The methods that change something.
const METHODS: [&str; 4] = ["POST", "PUT", "PATCH", "DELETE"];

/// Where JSON has the method and the target, as pointers. Of several that an entry has, the first counts.
const JSON_REQUESTS: [(&str, &str); 11] = [
    ("/request/method", "/request/uri"),                       // Caddy, Kong
    ("/httpRequest/requestMethod", "/httpRequest/requestUrl"), // Google Cloud
    ("/properties/httpMethod", "/properties/requestUri"),      // Azure
    ("/httpMethod", "/path"),                                  // Amazon API Gateway
    ("/cs-method", "/cs-uri-stem"),                            // Amazon CloudFront
    ("/ClientRequestMethod", "/ClientRequestURI"),             // Cloudflare
    ("/RequestMethod", "/RequestPath"),                        // Traefik
    ("/request_method", "/request_uri"),                       // the variables of nginx
    ("/method", "/path"),                                      // Envoy
    ("/method", "/uri"),
    ("/method", "/url"),
];

/// The lines of a log that are not in the format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Skipped {
    /// How many there are.
    pub(super) lines: u64,
    /// The number of the first, from 1.
    pub(super) first: u64,
}

/// Passes the method and the path of each request that changes something to `found`, whatever its status was.
///
/// # Errors
/// If reading fails, or no line is in the format.
pub(super) fn read(log: impl BufRead, mut found: impl FnMut(&str, &str)) -> anyhow::Result<Option<Skipped>> {
    let (mut number, mut has_entry, mut skipped) = (0, false, None);
    let read = for_each_line(log, |line| {
        number += 1;
        let line = String::from_utf8_lossy(line);
        if let Some(request) = request_of(&line) {
            has_entry = true;
            if let Some((method, path)) = method_and_path(&request) {
                found(method, &unescape(path));
            }
        } else if !line.trim().is_empty() {
            skipped.get_or_insert(Skipped { lines: 0, first: number }).lines += 1;
        }
    });
    read.with_context(|| format!("cannot read line {}", number + 1))?;
    match (has_entry, skipped) {
        (true, _) => Ok(skipped),
        (false, None) => bail!("it is empty: omit it"),
        (false, Some(_)) => bail!(
            "no line is JSON with a method and a path, or in the combined format, such as: \
             192.0.2.7 - - [10/Oct/2026:13:55:36 +0000] \"POST /v1/charges HTTP/1.1\" 201 17 \"-\" \"curl/8.14.1\""
        ),
    }
}

/// Passes the beginning of each line to `visit`. A line ends with LF, CRLF or CR: servers escape both in fields.
fn for_each_line(mut text: impl BufRead, mut visit: impl FnMut(&[u8])) -> io::Result<()> {
    let (mut line, mut follows_return) = (Vec::new(), false);
    loop {
        let buffer = text.fill_buf()?;
        let length = buffer.len();
        if length == 0 {
            visit(&line);
            return Ok(());
        }
        for piece in buffer.split_inclusive(|byte| matches!(byte, b'\n' | b'\r')) {
            if std::mem::replace(&mut follows_return, piece.ends_with(b"\r")) && piece == b"\n" {
                continue;
            }
            line.extend(piece.iter().take(limits::MAX_ACCESS_LOG_LINE_BYTES - line.len()));
            if follows_return || piece.ends_with(b"\n") {
                visit(&line);
                line.clear();
            }
        }
        text.consume(length);
    }
}

/// The request of an entry in any format, as a request line. `None` if the line is no entry.
fn request_of(line: &str) -> Option<String> {
    // `docker compose logs` and container runtimes put text before the object.
    let object = || serde_json::from_str::<Value>(line.get(line.find('{')?..)?).ok();
    let in_json = |object: Value| {
        let text = |pointer| object.pointer(pointer)?.as_str();
        let in_members = JSON_REQUESTS.iter().find_map(|(method, target)| text(method).zip(text(target)));
        in_members
            .map(|(method, target)| format!("{method} {target}"))
            .or_else(|| text("/request").filter(|request| request.contains(' ')).map(str::to_owned))
            .or_else(|| request_of(text("/log")?))
    };
    request_line(line).map(str::to_owned).or_else(|| in_json(object()?))
}

/// The quoted field between time and status, still escaped. `None` if the line has another format.
fn request_line(line: &str) -> Option<&str> {
    // Clients choose the user name before the time, but a quote in it is escaped.
    let (before, rest) = line.split_once("] \"")?;
    let mut is_escaped = false;
    let end = rest.bytes().position(|byte| {
        let is_end = byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        is_end
    })?;
    let (request, after) = rest.split_at(end);
    let status = after.strip_prefix("\" ")?.split_ascii_whitespace().next()?;
    (before.contains('[') && status.len() == 3 && status.bytes().all(|byte| byte.is_ascii_digit())).then_some(request)
}

/// `None` if the request changes nothing, or is no request: servers also log what they could not parse.
fn method_and_path(request: &str) -> Option<(&str, &str)> {
    let mut words = request.split_ascii_whitespace();
    let method = words.next().filter(|method| METHODS.contains(method))?;
    let target = words.next()?.split(['?', '#']).next()?;
    if target.starts_with('/') {
        return Some((method, target));
    }
    // The absolute form (RFC 9112 section 3.2.2).
    let (_, address) = target.split_once("://")?;
    Some((method, address.find('/').map_or("/", |at| address.split_at(at).1)))
}

/// Reverts `\xHH` of both servers, and `\"` and `\\` of Apache.
fn unescape(text: &str) -> String {
    let digit = |byte: &u8| char::from(*byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (mut bytes, mut rest) = (Vec::with_capacity(text.len()), text.as_bytes());
    loop {
        let (byte, after) = match rest {
            [b'\\', b'x', high, low, after @ ..] if let Some((high, low)) = digit(high).zip(digit(low)) => {
                (high * 16 + low, after)
            }
            [b'\\', byte @ (b'"' | b'\\'), after @ ..] | [byte, after @ ..] => (*byte, after),
            [] => return String::from_utf8_lossy(&bytes).into_owned(),
        };
        bytes.push(byte);
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use proptest::prelude::*;

    use super::*;

    fn requests(log: impl BufRead) -> anyhow::Result<(Vec<String>, Option<Skipped>)> {
        let mut found = Vec::new();
        let skipped = read(log, |method, path| found.push(format!("{method} {path}")))?;
        Ok((found, skipped))
    }

    /// A field as nginx or Apache writes it.
    fn escape(text: &str, is_apache: bool) -> String {
        let escape = |byte: u8| match byte {
            b'"' | b'\\' if is_apache => format!("\\{}", char::from(byte)),
            b'"' | b'\\' | ..0x20 | 0x7f.. => format!("\\x{byte:02X}"),
            _ => char::from(byte).to_string(),
        };
        text.bytes().map(escape).collect()
    }

    #[test]
    fn the_formats_of_servers_are_read_and_other_lines_are_counted() {
        let log = r#"::1 - - [10/Oct/2026:13:55:36 +0000] "POST /combined?a=/b HTTP/1.1" 201 17 "-" "curl/8"
::1 - "" [10/Oct/2026:13:55:36 +0000] "PUT /common HTTP/1.0" 404 -

shop.example:443 ::1 - - [10/Oct/2026:13:55:36 +0000] "PATCH /vhost HTTP/2.0" 200 1 "-" "-" rt=0.1 "x"
2026/10/10 13:55:36 [error] 7#7: *1 open() "/srv" failed, request: "POST /error HTTP/1.1"
Oct 10 13:55:36 web nginx[7]: ::1 - - [10/Oct/2026:13:55:36 +0000] "DELETE http://a/syslog HTTP/1.1" 204 0
::1 - - [10/Oct/2026:13:55:36 +0000] "GET /safe HTTP/1.1" 200 1 "-" "] \"POST /forged HTTP/1.1\" 200 1"
::1 - - [10/Oct/2026:13:55:36 +0000] "\x16\x03\x01" 400 157 "-" "-"
::1 - - [10/Oct/2026:13:55:36 +0000] "" 400 0 "-" "-"
::1 - - [10/Oct/2026:13:55:36 +0000] "POST /cut-of"#;
        let (found, skipped) = requests(log.as_bytes()).unwrap();
        assert_eq!(found, ["POST /combined", "PUT /common", "PATCH /vhost", "DELETE /syslog"]);
        assert_eq!(skipped, Some(Skipped { lines: 2, first: 5 }));
    }

    #[test]
    fn json_lines_are_read_also_inside_those_of_a_container_runtime() {
        let log = r#"{"level":"info","request":{"method":"POST","host":"a","uri":"/caddy?a=1","headers":{}},"status":201}
{"log":"::1 - - [10/Oct/2026:13:55:36 +0000] \"PUT /docker HTTP/1.1\" 200 1\n","stream":"stdout"}
{"log":"{\"RequestMethod\":\"POST\",\"RequestPath\":\"/traefik\"}\n","stream":"stdout"}
{"log":"starting\n","stream":"stderr"}
{"httpRequest":{"requestMethod":"DELETE","requestUrl":"https://shop.example/google","status":204}}
web-1  | {"request":"PATCH /nginx HTTP/1.1","status":"200"}
{"method":"GET","path":"/safe"}"#;
        let (found, skipped) = requests(log.as_bytes()).unwrap();
        assert_eq!(found, ["POST /caddy", "PUT /docker", "POST /traefik", "DELETE /google", "PATCH /nginx"]);
        assert_eq!(skipped, Some(Skipped { lines: 1, first: 4 }));
    }

    #[test]
    fn a_file_without_an_entry_is_refused() {
        for (log, expected) in [("\n", "it is empty"), ("{\"level\": \"info\"}\n", "no line is JSON with a method")] {
            assert!(requests(log.as_bytes()).unwrap_err().to_string().contains(expected));
        }
    }

    #[test]
    fn only_the_beginning_of_a_long_line_is_read() {
        let long = "x".repeat(limits::MAX_ACCESS_LOG_LINE_BYTES);
        let log = format!("[t] \"PUT /a\" 200 {long}\n[t] \"PUT /{long}\" 200\n[t] \"PUT /b\" 200");
        let (found, skipped) = requests(log.as_bytes()).unwrap();
        assert_eq!(found, ["PUT /a", "PUT /b"]);
        assert_eq!(skipped, Some(Skipped { lines: 1, first: 2 }));
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(33),
            ..ProptestConfig::default()
        })]

        #[test]
        fn what_clients_send_is_read_back_whatever_the_other_fields_are(
            entries in prop::collection::vec(
                ("GET|POST|PUT|PATCH|DELETE", r#"/[a-f0-9x/"\\\[\]äß]{0,12}"#, r#"(\] "|" 200 |POST /|\\|\n|.){0,8}"#),
                1..8,
            ),
            is_apache: bool,
            line_end in "\n|\r\n|\r",
            buffer_bytes in 1..200_usize,
        ) {
            let mut log = String::new();
            for (method, path, other) in &entries {
                let (path, other) = (escape(path, is_apache), escape(other, is_apache));
                log += &format!("::1 - {other} [t] \"{method} {path}?{other} HTTP/1.1\" 200 1 \"{other}\"{line_end}");
            }
            log += "the end";
            let changing = entries.iter().filter(|(method, ..)| method != "GET");
            let expected = changing.map(|(method, path, _)| format!("{method} {path}")).collect::<Vec<_>>();
            let skipped = Some(Skipped { lines: 1, first: entries.len() as u64 + 1 });
            let found = requests(BufReader::with_capacity(buffer_bytes, log.as_bytes())).unwrap();
            prop_assert_eq!(found, (expected, skipped));
        }

        #[test]
        fn any_bytes_in_a_line_leave_the_next_one_readable(
            damaged in proptest::string::bytes_regex(r#"(?s-u)(\[t\] "|POST /|" 200|\\x?|.){0,20}"#).unwrap()
        ) {
            let log = [&damaged[..], b"\n[t] \"PUT /next\" 200"].concat();
            let (found, _) = requests(&log[..]).unwrap();
            prop_assert_eq!(found.last().map(String::as_str), Some("PUT /next"));
        }
    }
}

//! Parses the head of an HTTP/1.1 response as the upstream sent it: finds lines that violate the grammar (RFC 9112
//! section 5), and recovers what is readable if the HTTP library rejects the response. Pure functions over bytes.

use std::collections::BTreeSet;

use http::{HeaderName, HeaderValue, Response, StatusCode};

/// A defect of a response. The status line still shows the outcome of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::serving::gateway) enum Defect {
    /// A header that continues on the next line (RFC 9112 section 5.2). The lines are joined.
    Folded,
    /// Whitespace between a header's name and the colon (section 5.1). It is removed.
    SpacedName,
    /// An invalid header line: without a colon, or with an invalid character in name or value. It is removed.
    InvalidLine,
    /// `Content-Length` together with `Transfer-Encoding` (section 6.3). `Content-Length` is removed.
    TwoLengths,
    /// The head is incomplete or invalid, or the length of the body is unclear. Only the status and the readable
    /// headers are kept.
    Unreadable,
}

impl Defect {
    /// Returns the label in metrics and logs.
    pub(in crate::serving::gateway) const fn name(self) -> &'static str {
        match self {
            Self::Folded => "folded",
            Self::SpacedName => "spaced-name",
            Self::InvalidLine => "invalid-line",
            Self::TwoLengths => "two-lengths",
            Self::Unreadable => "unreadable",
        }
    }
}

/// Response extension with the defects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::serving::gateway) struct Defects(pub(in crate::serving::gateway) BTreeSet<Defect>);

/// Returns the defects of a head that the HTTP library has accepted. Data after the head is ignored.
pub(super) fn defects(received: &[u8]) -> Defects {
    let Some((_, rest)) = final_head(received) else { return Defects::default() };
    let has = |name: &[u8]| {
        lines(rest).any(|line| line.bytes.get(..name.len()).is_some_and(|at| at.eq_ignore_ascii_case(name)))
    };
    let two_lengths = (has(b"transfer-encoding:") && has(b"content-length:")).then_some(Defect::TwoLengths);
    Defects(lines(rest).filter_map(|line| defect(line.bytes)).chain(two_lengths).collect())
}

/// Recovers the readable part of a response, without its body. `None` if there is no valid status line.
pub(super) fn salvage(received: &[u8]) -> Option<Response<()>> {
    let (status, rest) = final_head(received)?;
    let mut response = Response::new(());
    *response.status_mut() = status;
    for line in lines(rest).filter(|line| line.is_complete && defect(line.bytes).is_none()) {
        let Some(colon) = line.bytes.iter().position(|byte| *byte == b':') else { continue };
        let (name, value) = line.bytes.split_at(colon);
        let value = value.get(1..).unwrap_or_default().trim_ascii();
        let (Ok(name), Ok(value)) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value)) else { continue };
        // Headers that describe the body are removed with it.
        if !name.as_str().starts_with("content-") && name != http::header::TRANSFER_ENCODING {
            response.headers_mut().append(name, value);
        }
    }
    response.extensions_mut().insert(Defects(BTreeSet::from([Defect::Unreadable])));
    Some(response)
}

/// A line without its line break.
struct Line<'a> {
    bytes: &'a [u8],
    is_complete: bool,
}

/// Returns the lines before the first empty one.
fn lines(bytes: &[u8]) -> impl Iterator<Item = Line<'_>> {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n').map(|line| {
        let without_end = line.strip_suffix(b"\n");
        let bytes = without_end.unwrap_or(line);
        Line { bytes: bytes.strip_suffix(b"\r").unwrap_or(bytes), is_complete: without_end.is_some() }
    });
    lines.take_while(|line| !line.bytes.is_empty())
}

/// Returns the status of the final response, and the data after its status line. Interim responses (1xx) are skipped;
/// `None` for a switch of protocols.
fn final_head(mut received: &[u8]) -> Option<(StatusCode, &[u8])> {
    loop {
        let end = received.iter().position(|byte| *byte == b'\n')?;
        let (line, rest) = received.split_at(end.saturating_add(1));
        let status = status(line)?;
        if status == StatusCode::SWITCHING_PROTOCOLS {
            return None;
        }
        if !status.is_informational() {
            return Some((status, rest));
        }
        received = after_empty_line(rest)?;
    }
}

fn after_empty_line(bytes: &[u8]) -> Option<&[u8]> {
    let mut end = 0_usize;
    for line in bytes.split_inclusive(|byte| *byte == b'\n') {
        end = end.saturating_add(line.len());
        if [&b"\r\n"[..], b"\n"].contains(&line) {
            return bytes.get(end..);
        }
    }
    None
}

/// Parses a status line such as `HTTP/1.1 201 Created`.
fn status(line: &[u8]) -> Option<StatusCode> {
    let [_minor, b' ', code @ ..] = line.strip_prefix(b"HTTP/1.")? else { return None };
    let (code, rest) = code.split_at_checked(3)?;
    rest.first().filter(|byte| byte.is_ascii_whitespace())?;
    StatusCode::from_bytes(code).ok()
}

fn defect(line: &[u8]) -> Option<Defect> {
    const BLANKS: [u8; 2] = *b" \t";
    if line.first().is_some_and(|byte| BLANKS.contains(byte)) {
        return Some(Defect::Folded);
    }
    let Some((name, value)) = line.iter().position(|byte| *byte == b':').map(|colon| line.split_at(colon)) else {
        return Some(Defect::InvalidLine);
    };
    let is_control = |byte: &u8| byte.is_ascii_control() && *byte != b'\t';
    let is_spaced = name.last().is_some_and(|byte| BLANKS.contains(byte));
    if value.iter().any(is_control) || HeaderName::from_bytes(name.trim_ascii_end()).is_err() {
        return Some(Defect::InvalidLine);
    }
    is_spaced.then_some(Defect::SpacedName)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(received: &str) -> Vec<Defect> {
        defects(received.as_bytes()).0.into_iter().collect()
    }

    #[test]
    fn each_defect_is_found_in_the_final_head_only() {
        assert_eq!(found("HTTP/1.1 201 Created\r\nx-a: é 1\r\nx-b:\r\n\r\nbody without colon\r\n"), []);
        for (line, defect) in [
            ("content-type: multipart/related;\r\n\tboundary=\"a\"", Defect::Folded),
            ("x-a : 1", Defect::SpacedName),
            ("x-a: 1\u{1}", Defect::InvalidLine),
            ("no header", Defect::InvalidLine),
            ("x a: 1", Defect::InvalidLine),
            (": 1", Defect::InvalidLine),
        ] {
            assert_eq!(found(&format!("HTTP/1.1 201 Created\r\nx-b: 1\r\n{line}\r\n\r\n")), [defect], "{line}");
            let interim = format!("HTTP/1.1 103 Early Hints\r\n{line}\r\n\r\nHTTP/1.0 200\n\n{line}");
            assert_eq!(found(&interim), [], "{line}");
        }
    }

    fn salvaged(received: &str) -> Option<(u16, String)> {
        let response = salvage(received.as_bytes())?;
        let headers =
            response.headers().iter().map(|(name, value)| format!("{name}={}", value.to_str().unwrap_or("?")));
        Some((response.status().as_u16(), headers.collect::<Vec<_>>().join(" ")))
    }

    #[test]
    fn a_status_line_and_what_can_be_read_after_it_are_salvaged() {
        for (received, expected) in [
            ("HTTP/1.1 201 Created\r\n", Some((201, ""))),
            ("HTTP/1.1 201\r\nlocation: /1\r\nx-a: 1\r\nx-cu", Some((201, "location=/1 x-a=1"))),
            (
                "HTTP/1.0 409 No\ncontent-length: 5\ncontent-length: 6\ntransfer-encoding: chunked\nx-a:1\n\nx-b: 2\n",
                Some((409, "x-a=1")),
            ),
            ("HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\0\r\nx-a: 1\r\n", Some((200, "x-a=1"))),
            ("HTTP/1.1 201", None),
            ("HTTP/1.1 2017 Created\r\n", None),
            ("HTTP/1.1 100 Continue\r\n\r\n", None),
            ("HTTP/1.1 101 Switching Protocols\r\n\r\nHTTP/1.1 200 OK\r\n", None),
            ("ICY 200 OK\r\n", None),
            ("", None),
        ] {
            assert_eq!(
                salvaged(received),
                expected.map(|(status, headers)| (status, headers.to_owned())),
                "{received:?}"
            );
        }
    }
}

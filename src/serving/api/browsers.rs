//! Keeps web pages away from a node that requires no credentials.
//!
//! A page of another site cannot read the node's responses, and cannot send it JSON or gRPC, since the node permits no
//! cross-origin request. But the site can let its own name resolve to the node's address (DNS rebinding). Such requests
//! come from a browser, and have a `Host` that the node does not know. Programs may use any name.

use std::net::{Ipv4Addr, Ipv6Addr};

use http::header::{ACCEPT_LANGUAGE, CONNECTION, HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, Uri};

/// Returns the host and port that a request names, if the host is an address, `localhost` or one of `names`.
pub(crate) fn own_host<'a>(uri: &'a Uri, headers: &'a HeaderMap, names: &[String]) -> Option<&'a str> {
    let in_header = || headers.get(HOST)?.to_str().ok();
    uri.authority().map(Authority::as_str).or_else(in_header).filter(|host| is_own_host(host, names))
}

/// Returns whether a request has headers that browsers send, and that no script can remove.
pub(super) fn is_from_browser(headers: &HeaderMap) -> bool {
    // A GET of the page's own origin over plain HTTP has neither of the first two. `fetch` of Node.js sends the next
    // two as well, and differs by the last.
    let is_plain_get = || {
        headers.contains_key(ACCEPT_LANGUAGE)
            && headers.contains_key(CONNECTION)
            && !headers.contains_key("sec-fetch-mode")
    };
    headers.contains_key(ORIGIN) || headers.contains_key("sec-fetch-site") || is_plain_get()
}

fn is_own_host(host_and_port: &str, names: &[String]) -> bool {
    let Ok(authority) = host_and_port.parse::<Authority>() else { return false };
    let host = authority.host();
    let in_brackets = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_address = host.parse::<Ipv4Addr>().is_ok() || in_brackets.is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok());
    let mut known = names.iter().map(String::as_str).chain(["localhost"]);
    !host_and_port.contains('@') && (is_address || known.any(|name| name.eq_ignore_ascii_case(host)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_an_address_or_a_known_name() {
        let names = ["store.example".to_owned()];
        for own in ["localhost:7400", "LOCALHOST", "10.0.0.1:7400", "[::1]:7400", "Store.example:443"] {
            assert!(is_own_host(own, &names), "{own}");
        }
        for other in ["", "other.example", "localhost.other.example", "10.0.0.1.other.example", "a@localhost", "[x]"] {
            assert!(!is_own_host(other, &names), "{other}");
        }
    }
}

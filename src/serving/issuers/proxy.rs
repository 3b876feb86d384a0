//! The forward proxy for requests to issuers, from the variables `HTTPS_PROXY` and `NO_PROXY`. It only carries a tunnel:
//! TLS ends at the issuer.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};

/// An HTTP proxy that accepts `CONNECT`.
pub(super) struct Proxy {
    /// Without user and password, so that messages can have it.
    pub(super) address: Uri,
    pub(super) authorization: Option<HeaderValue>,
}

impl Proxy {
    /// The proxy that the environment names for a host, if any.
    pub(super) fn for_host(host: &str) -> Result<Option<Self>, String> {
        let Some(url) = variable(["https_proxy", "HTTPS_PROXY"]) else { return Ok(None) };
        if variable(["no_proxy", "NO_PROXY"]).is_some_and(|list| is_listed(host, &list)) {
            return Ok(None);
        }
        // The message omits the value, which may have a password.
        let proxy = Self::parse(&url).ok_or("HTTPS_PROXY is invalid: write http://[USER:PASSWORD@]HOST:PORT")?;
        Ok(Some(proxy))
    }

    fn parse(url: &str) -> Option<Self> {
        let url = url.trim();
        let (scheme, rest) = url.split_once("://").unwrap_or(("http", url));
        let (user, host) = rest.rsplit_once('@').unwrap_or(("", rest));
        let address = format!("http://{host}").parse().ok()?;
        let basic = HeaderValue::try_from(format!("Basic {}", STANDARD.encode(percent_decode(user)?))).ok()?;
        let authorization = (!user.is_empty()).then_some(basic);
        scheme.eq_ignore_ascii_case("http").then_some(Self { address, authorization })
    }
}

fn variable(names: [&str; 2]) -> Option<String> {
    names.into_iter().filter_map(|name| std::env::var(name).ok()).find(|value| !value.is_empty())
}

/// Whether a list has `*`, the host, or one of its domains.
fn is_listed(host: &str, list: &str) -> bool {
    let host = format!(".{}", host.trim_matches(['[', ']']).to_ascii_lowercase());
    let covers = |entry: &str| host.ends_with(&format!(".{}", entry.trim_start_matches(['*', '.'])));
    list.to_ascii_lowercase().split(',').map(str::trim).any(|entry| entry == "*" || covers(entry))
}

fn percent_decode(text: &str) -> Option<Vec<u8>> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn no_proxy_lists_hosts_and_their_domains() {
        for list in ["*", "id.example.com", "a, Example.COM", ".example.com", "*.example.com,"] {
            assert!(is_listed("id.example.com", list), "{list}");
        }
        for list in [",", "ample.com", "id.example", "a.id.example.com"] {
            assert!(!is_listed("id.example.com", list), "{list}");
        }
        assert!(is_listed("[::1]", "::1"));
    }

    #[test]
    fn only_an_http_proxy_is_accepted() {
        assert!(Proxy::parse("proxy:3128").is_some_and(|proxy| proxy.authorization.is_none()));
        for url in ["socks5://proxy:1080", "https://proxy", "http://", "http://a b", "http://a:100%@proxy"] {
            assert!(Proxy::parse(url).is_none(), "{url}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(5), ..ProptestConfig::default() })]

        #[test]
        fn any_password_is_sent_and_is_no_part_of_the_address(password in "[ -~ä]{0,12}") {
            let proxy = Proxy::parse(&format!("http://ada:{}@proxy:3128/", password.replace('%', "%25"))).unwrap();
            let expected = format!("Basic {}", STANDARD.encode(format!("ada:{password}")));
            prop_assert_eq!(proxy.address.to_string(), "http://proxy:3128/");
            prop_assert_eq!(proxy.authorization.unwrap(), expected);
        }
    }
}

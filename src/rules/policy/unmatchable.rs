//! Finds endpoints in policies that no request can have as its name, and suggests a correction.
//!
//! The gateway and the layer name a request by its method and path, without the query. Names without a `/` are not
//! checked: a service that names its endpoints itself may choose any.

use crate::base::ids::closest_name;
use crate::rules::policy::pattern::Pattern;

/// The standard methods (RFC 9110 section 9.3, RFC 5789, and QUERY). Others are valid, so only a near miss of one of
/// these is reported.
const METHODS: [&str; 10] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE", "CONNECT", "QUERY"];

/// Returns why no request can match the pattern, and what to write instead; `None` if one can.
#[must_use]
pub(crate) fn advice(pattern: &Pattern) -> Option<String> {
    let text = pattern.as_endpoint().as_str().trim_matches(' ');
    let (before, path) = text.split_once('/').map(|(before, path)| (before, format!("/{path}")))?;
    // `https:` and `//host` of a whole URL.
    if let Some((_, url)) = text.split_once("://") {
        let path = url.split_once('/').map_or("", |(_, path)| path);
        let method = method_of(before).unwrap_or("POST");
        return Some(format!("the name of a request has no scheme and host: write \"{method} /{path}\""));
    }
    if is_list(text) {
        return Some("this is a list in one text: give each endpoint its own quotes".to_owned());
    }
    if let Some((path, _)) = text.split_once('?') {
        return Some(format!("the name of a request has no query: write {path:?}, which matches every query"));
    }
    let Some(method) = method_of(before) else {
        // A `*` before the path also matches the method.
        let why =
            || format!("the name of a request begins with its method: write \"POST {path}\", or \"* {path}\" for all");
        return before.is_empty().then(why);
    };
    if method.contains([',', '|']) {
        return Some(format!("{method:?} is not a method: list the endpoint once for each method"));
    }
    let upper = method.to_ascii_uppercase();
    if let Some(near) = closest_name(&upper, &METHODS).filter(|near| *near != upper && !method.contains('*')) {
        return Some(format!("{method:?} is not a method: did you mean {near}?"));
    }
    // The gateway puts the host of a route in this place. A word without a dot is more likely a segment.
    let first = before.strip_prefix(method)?.trim_start();
    if METHODS.contains(&upper.as_str()) && !["", "localhost"].contains(&first) && !first.contains(['.', ':', '*']) {
        return Some(format!(
            "a path begins with a slash: write \"{method} /{first}{path}\", unless {first:?} is the host of a route"
        ));
    }
    pattern.invalid_segment().map(|segment| {
        format!("no path has the segment {segment:?}: write {{name}} for any one segment, or * for any characters")
    })
}

/// Whether no service would choose such a name either.
pub(crate) fn is_no_name(pattern: &Pattern) -> bool {
    let text = pattern.as_endpoint().as_str();
    text.contains("://") || is_list(text)
}

/// Whether a text has several paths, as in `POST /a, POST /b`.
fn is_list(text: &str) -> bool {
    text.split([',', ';']).filter(|part| part.contains(" /")).count() > 1
}

/// The text before the blank that ends a method.
fn method_of(before_path: &str) -> Option<&str> {
    before_path.split_once(' ').map(|(method, _)| method)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice_on(text: &str) -> String {
        advice(&Pattern::parse(text).expect("a valid pattern")).unwrap_or_default()
    }

    #[test]
    fn an_unmatchable_name_comes_with_a_correction() {
        for (text, expected) in [
            ("/v1/charges", "write \"POST /v1/charges\", or \"* /v1/charges\" for all"),
            ("/google.pubsub.v1.Publisher/Publish*", "write \"POST /google.pubsub.v1.Publisher/Publish*\""),
            ("POST /v1/charges?expand=fees", "write \"POST /v1/charges\", which matches every query"),
            ("POST https://pay.example.com/v1/charges", "no scheme and host: write \"POST /v1/charges\""),
            ("https://pay.example.com/v1/charges", "no scheme and host: write \"POST /v1/charges\""),
            ("POST v1/charges", "write \"POST /v1/charges\""),
            ("PSOT /v1/charges", "\"PSOT\" is not a method: did you mean POST?"),
            ("post,put /v1/charges", "list the endpoint once for each method"),
            ("POST /v1/{id}.*", "no path has the segment \"{id}.*\""),
            ("POST /v1/{id", "no path has the segment \"{id\""),
            ("POST /v1/<path:rest>", "no path has the segment \"<path:rest>\""),
            ("POST /v1/my charges", "no path has the segment \"my charges\""),
        ] {
            let advice = advice_on(text);
            assert!(advice.contains(expected), "{text}: {advice}");
        }
    }

    #[test]
    fn only_urls_and_lists_are_no_names() {
        let texts = ["POST https://a.example/b", "POST /a, POST /b", "POST /a; /b", "post,put /a", "POST /a,b/c", "/a"];
        let found = texts.map(|text| is_no_name(&Pattern::parse(text).expect("a valid pattern")));
        assert_eq!(found, [true, true, true, false, false, false]);
        assert!(advice_on("POST /a, POST /b").contains("its own quotes"));
    }

    #[test]
    fn names_that_requests_can_have_are_accepted() {
        for text in [
            "charge",
            "*",
            "*charges",
            "*/charges",
            "* /v1/charges",
            "POST /",
            "post /v1/charges/",
            "POST /v1/accounts/{accountId}/charges",
            "POST /v1/:id/<int:other>",
            "POST /v1/{*rest}",
            "POST /v1/*.json",
            "POST /v1/files/a%20b~c@d:e",
            "POST pay.example.com/v1/charges",
            "POST localhost/v1/charges",
            "POST */charges",
            "PROPFIND /v1/files",
            "P* /v1/files",
        ] {
            assert_eq!(advice_on(text), "", "{text}");
        }
    }
}

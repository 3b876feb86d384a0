//! Splits an `.http` file into variables and requests, in the syntax that VS Code's REST Client, Visual Studio and the
//! JetBrains editors share. It leaves `{{variables}}` and included files to `request`.

use std::collections::BTreeMap;

/// The methods that may begin a request. A line with only a URL is a GET.
const METHODS: [&str; 9] = ["GET", "HEAD", "OPTIONS", "TRACE", "QUERY", "POST", "PUT", "PATCH", "DELETE"];

const GRAPHQL: &str = r#"write this GraphQL request as a POST with JSON: {"query": "mutation …", "variables": {…}}"#;

/// The content of a file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct HttpFile {
    pub(super) variables: BTreeMap<String, String>,
    pub(super) requests: Vec<WrittenRequest>,
}

/// A request as it is written.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct WrittenRequest {
    /// The number of its first line.
    pub(super) line: usize,
    pub(super) method: &'static str,
    pub(super) url: String,
    pub(super) headers: Vec<(String, String)>,
    /// Its lines, without their ends.
    pub(super) body: Vec<String>,
    /// A comment before it says `@disabled`.
    pub(super) is_disabled: bool,
}

/// A line that cannot be read, and what to write. It does not quote the line, which may have a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}: {1}")]
pub(super) struct SyntaxError(usize, &'static str);

type Line<'a> = (usize, &'a str);

impl HttpFile {
    pub(super) fn parse(text: &str) -> Result<Self, SyntaxError> {
        let text = text.replace("\r\n", "\n");
        let lines = Vec::from_iter((1..).zip(text.split(['\n', '\r'])));
        let mut file = Self::default();
        for block in lines.split(|(_, line)| line.starts_with("###")) {
            file.add_block(block.iter().copied())?;
        }
        Ok(file)
    }

    /// Reads the lines between two separators: variables, and at most one request.
    fn add_block<'a>(&mut self, mut lines: impl Iterator<Item = Line<'a>>) -> Result<(), SyntaxError> {
        let mut is_disabled = false;
        while let Some((number, line)) = lines.next() {
            let line = line.trim();
            if let Some((name, value)) = line.strip_prefix('@').and_then(|rest| rest.split_once('=')) {
                // Editors disagree on which definition wins, and the wrong `@host` may be that of production.
                if self
                    .variables
                    .insert(name.trim().to_owned(), value.trim().to_owned())
                    .is_some_and(|earlier| earlier != value.trim())
                {
                    return Err(SyntaxError(number, "this variable has another value above: define it once"));
                }
            } else if line.starts_with('<') {
                return Err(SyntaxError(number, "scripts are not run: set their variables in the environment"));
            } else if is_comment(line) {
                // With a condition too, since that is not evaluated.
                is_disabled |= line.trim_start_matches(['#', '/', ' ', '\t']).starts_with("@disabled");
            } else if !line.is_empty() {
                let request = WrittenRequest { is_disabled, ..read_request((number, line), lines)? };
                if request.is_bare_graphql() && !is_disabled {
                    return Err(SyntaxError(number, GRAPHQL));
                }
                self.requests.push(request);
                break;
            }
        }
        Ok(())
    }
}

fn read_request<'a>(first: Line<'a>, lines: impl Iterator<Item = Line<'a>>) -> Result<WrittenRequest, SyntaxError> {
    let mut request = read_request_line(first)?;
    let mut lines = lines.take_while(|(_, line)| !is_about_response(line));
    for (number, written) in lines.by_ref().take_while(|(_, line)| !line.trim().is_empty()) {
        let line = written.trim();
        if is_comment(line) {
            continue;
        }
        let continues_url =
            line.starts_with(['?', '&', '/']) || request.url.ends_with(['?', '&']) && written.starts_with([' ', '\t']);
        if request.headers.is_empty() && continues_url {
            request.url += without_version(line);
            continue;
        }
        match line.split_once(':').filter(|(name, _)| http::HeaderName::try_from(name.trim()).is_ok()) {
            Some((name, value)) => request.headers.push((name.trim().to_ascii_lowercase(), value.trim().to_owned())),
            None => return Err(SyntaxError(number, "this is no header: write an empty line before the body")),
        }
    }
    for (number, line) in lines.skip_while(|(_, line)| line.trim().is_empty()) {
        // It would be sent as a body, and the drill would pass without having tried it.
        if line.split_once(' ').is_some_and(|(method, url)| METHODS.contains(&method) && is_url(url))
            && !request.has_type("multipart/")
        {
            return Err(SyntaxError(number, "write a line ### between two requests"));
        }
        request.body.push(line.to_owned());
    }
    while request.body.pop_if(|line| line.trim().is_empty() || is_comment(line)).is_some() {}
    Ok(request)
}

fn read_request_line((line, text): Line<'_>) -> Result<WrittenRequest, SyntaxError> {
    let (word, rest) = text.split_once([' ', '\t']).unwrap_or_default();
    let (method, url) = match METHODS.into_iter().find(|method| method.eq_ignore_ascii_case(word)) {
        Some(method) => (method, rest),
        None if word == "GRAPHQL" => return Err(SyntaxError(line, GRAPHQL)),
        None if is_url(text) => ("GET", text),
        None => return Err(SyntaxError(line, "this is no request: write a line such as POST https://HOST/PATH")),
    };
    Ok(WrittenRequest { line, method, url: without_version(url).to_owned(), ..WrittenRequest::default() })
}

impl WrittenRequest {
    /// Whether its body is a query that an editor would first turn into JSON.
    fn is_bare_graphql(&self) -> bool {
        let start = self.body.iter().flat_map(|line| line.chars()).filter(|letter| !letter.is_whitespace()).take(2);
        self.headers.iter().any(|(name, value)| name == "x-request-type" && value.eq_ignore_ascii_case("graphql"))
            && start.ne(['{', '"'])
    }

    fn has_type(&self, prefix: &str) -> bool {
        self.headers.iter().any(|(name, value)| name == "content-type" && value.starts_with(prefix))
    }
}

fn without_version(url: &str) -> &str {
    url.rsplit_once(" HTTP/").map_or(url, |(url, _)| url).trim()
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "{{", "/"].iter().any(|start| text.starts_with(start))
}

fn is_comment(line: &str) -> bool {
    line.starts_with('#') || line.starts_with("//")
}

/// Whether a line begins what JetBrains editors do with the response: a script, a file to write, or an earlier response.
fn is_about_response(line: &str) -> bool {
    ["> {%", ">> ", ">>! ", "<> "].iter().any(|start| line.starts_with(start))
        || line.starts_with("> ") && line.trim_end().ends_with(".js")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn mistakes_are_refused_with_their_line() {
        for (text, expected) in [
            ("@a = 1\n###\n@a = 2", "3: this variable has another value"),
            ("< {% request.variables.set('a', 1) %}\nPOST http://a", "1: scripts are not run"),
            ("POST http://a\n{\"amount\": 1}", "2: this is no header"),
            ("POST http://a\n\n{}\n\nPUT http://a", "5: write a line ###"),
            ("GRAPHQL http://a\n\nmutation { pay }", "1: write this GraphQL request"),
            ("POST http://a\nX-REQUEST-TYPE: GraphQL\n\nmutation { pay }", "1: write this GraphQL request"),
            ("\ncurl http://a", "2: this is no request"),
        ] {
            let error = HttpFile::parse(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(97), ..ProptestConfig::default() })]

        #[test]
        fn requests_are_read_back_whatever_surrounds_them(
            requests in prop::collection::vec(
                ("/[a-z{}]{0,6}", prop::collection::vec(("[a-z-]{1,5}", "[!-~]{0,9}"), 0..3), prop::collection::vec("[a-z{\"é][ -~]{0,9}", 0..3)),
                0..4,
            ),
            before in "(\n|# @name a\n|// note\n|@a = b\n){0,3}",
            version in "( HTTP/1\\.1| HTTP/2)?",
            after in "(\n|\n# note\n|\n> \\{%\n  check\\(\\)\n%\\}\n|\n<> 1\\.json\n)?",
            line_end in "\n|\r\n|\r",
        ) {
            let mut text = String::new();
            for (url, headers, body) in &requests {
                let headers = String::from_iter(headers.iter().map(|(name, value)| format!("{name}: {value}\n")));
                text += &format!("{before}POST {url}{version}\n{headers}\n{}\n{after}### next\n", body.join("\n"));
            }
            let read = HttpFile::parse(&text.replace('\n', &line_end)).unwrap().requests;
            prop_assert_eq!(Vec::from_iter(read.into_iter().map(|one| (one.url, one.headers, one.body))), requests);
        }

        #[test]
        fn an_error_names_a_line_of_the_file(text in "(POST |http://a|###|[\n@=:<>#?é ]|\\{\\{){0,30}") {
            if let Err(SyntaxError(line, _)) = HttpFile::parse(&text) {
                prop_assert!((1..=text.lines().count()).contains(&line));
            }
        }
    }
}

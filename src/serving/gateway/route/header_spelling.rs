//! Spelling of header names in HTTP/1.1. Names are case-insensitive (RFC 9110 section 5.1), and the HTTP library writes
//! them in lower case, but some devices accept only one spelling.

use bytes::Bytes;
use http::{Extensions, Request};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::OnceCell;

/// Maximum number of names for a route.
pub(in crate::serving::gateway) const MAX_NAMES: usize = 32;
/// Maximum number of lines in one message that use the spelling of a name. Further lines are in lower case.
const MAX_LINES: usize = 16;

/// The header spelling of a route.
#[derive(Debug, Default)]
pub(super) struct HeaderSpelling {
    names: Vec<String>,
    /// Message extension that configures the HTTP library.
    extensions: OnceCell<Extensions>,
}

impl HeaderSpelling {
    pub(super) fn new(names: &[String]) -> Self {
        Self { names: names.to_vec(), extensions: OnceCell::new() }
    }

    /// Makes the HTTP library use this spelling for a message.
    pub(super) async fn apply(&self, message: &mut Extensions) {
        if !self.names.is_empty() {
            message.extend(
                self.extensions
                    .get_or_init(async || spelling_extension(&self.names).await.unwrap_or_default())
                    .await
                    .clone(),
            );
        }
    }
}

/// Returns the extension in which the HTTP library stores the original spelling of names. Its type is private, so this
/// function parses a response with these names and takes the extension from it.
async fn spelling_extension(names: &[String]) -> Option<Extensions> {
    let lines: String = names.iter().map(|name| format!("{name}: \r\n").repeat(MAX_LINES)).collect();
    let message = format!("HTTP/1.1 204 No Content\r\n{lines}\r\n");
    let (near, mut far) = tokio::io::duplex(message.len());
    let mut builder = http1::Builder::new();
    builder.preserve_header_case(true).max_headers(MAX_NAMES.saturating_mul(MAX_LINES));
    let (mut sender, connection) = builder.handshake(TokioIo::new(near)).await.ok()?;
    let answering = async {
        // The response must not arrive before the request, which would be an error.
        far.read_u8().await.ok()?;
        far.write_all(message.as_bytes()).await.ok()?;
        std::future::pending::<Option<()>>().await
    };
    let response = tokio::select! {
        response = sender.send_request(Request::new(Empty::<Bytes>::new())) => response.ok()?,
        _ended = connection => return None,
        _ended = answering => return None,
    };
    Some(response.into_parts().0.extensions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_http_library_gives_what_it_learned() {
        let mut extensions = Extensions::new();
        HeaderSpelling::new(&[]).apply(&mut extensions).await;
        assert!(extensions.is_empty());
        let names: Vec<String> = (0..MAX_NAMES).map(|number| format!("SOAPAction{number}")).collect();
        HeaderSpelling::new(&names).apply(&mut extensions).await;
        assert_eq!(extensions.len(), 1);
    }
}

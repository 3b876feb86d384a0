//! Sends a signed question to one check, and reads its answer.

use std::error::Error;

use holdfast_client::http::WebhookSender;
use http::{HeaderMap, HeaderValue, StatusCode, header};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use super::messages::{parse_answer, question_json};
use crate::base::{clock, limits};
use crate::region::calls::OperatorVerdict;
use crate::region::keys::checks::Question;

/// The connections to the URL of one check.
pub(crate) struct CheckClient {
    url: String,
    http: reqwest::Client,
    in_flight: Semaphore,
}

impl CheckClient {
    /// Blocks on the disk for an `https` URL, to read the certificates of the system.
    ///
    /// # Errors
    /// If those cannot be read.
    pub(crate) fn new(url: &str) -> Result<Self, String> {
        // A redirect or a proxy would take the question to an address that the checks file does not allow.
        let builder = reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
        let builder = builder.user_agent("holdfast").timeout(limits::CHECK_TIMEOUT);
        let builder = if url.starts_with("http:") { builder.tls_certs_only([]) } else { builder };
        let http = builder.build().map_err(|error| describe(&error))?;
        Ok(Self { url: url.to_owned(), http, in_flight: Semaphore::new(limits::MAX_QUESTIONS_OF_URL) })
    }

    /// Returns the verdict, or `None` if the service cannot tell. Only the drill passes no secret, for an unsigned question.
    ///
    /// # Errors
    /// Why there is no answer.
    pub(crate) async fn ask(
        &self,
        secrets: &[String],
        question: &Question,
        max_body_bytes: usize,
    ) -> Result<Option<OperatorVerdict>, String> {
        let _permit = self.in_flight.acquire().await.map_err(|error| describe(&error))?;
        let now_unix_ms = clock::wall_unix_ms();
        let body = question_json(question, now_unix_ms);
        // Each question has an id of its own, or a receiver that skips repeated webhooks would replay an old answer.
        let id = format!("msg_{}", hex::encode(Sha256::digest(&body)));
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.insert("webhook-id", HeaderValue::try_from(id).map_err(|error| describe(&error))?);
        if !secrets.is_empty() {
            // Without this header, `sign` would use the names of Svix, which the libraries for Standard Webhooks do not read.
            headers.insert("webhook-signature", HeaderValue::from_static("v1,"));
            WebhookSender::Standard.sign(secrets, (&mut headers, body.as_bytes()), now_unix_ms)?;
        }
        let mut response = self.http.post(&self.url).headers(headers).body(body).send().await.map_err(failure)?;
        if response.status() != StatusCode::OK {
            return Err(format!("it responds with {}", response.status()));
        }
        let mut answer = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(failure)? {
            if answer.len() + chunk.len() > limits::MAX_CHECK_ANSWER_BYTES {
                return Err(format!("its answer has more than {} bytes", limits::MAX_CHECK_ANSWER_BYTES));
            }
            answer.extend(chunk);
        }
        parse_answer(&answer, max_body_bytes)
    }
}

fn failure(error: reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("it does not answer in {} s", limits::CHECK_TIMEOUT.as_secs());
    }
    describe(&error.without_url())
}

/// The innermost cause of an error. The outer ones only name the layers of the client.
fn describe(error: &dyn Error) -> String {
    error.source().map_or_else(|| error.to_string(), describe)
}

//! Reads what a response says about its request, from its status and headers. `grpc` does that for a call.

use super::grpc;

/// A response as a client reports it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Response<'a> {
    pub(crate) status: u16,
    /// All its headers, and its trailers under their stored names.
    pub(crate) headers: &'a [(&'a str, &'a [u8])],
    /// `None` if the client has not got it whole.
    pub(crate) body: Option<&'a [u8]>,
}

/// What the application has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Reply {
    /// For a gRPC call, the HTTP status that stands for its code.
    pub(crate) status: u16,
    pub(crate) is_call: bool,
    pub(crate) invites_retry: bool,
    /// The handler is known to have run, whatever the status says: the status is another service's, or follows a message.
    pub(crate) has_run: bool,
    /// It says which credentials or payment the request needs.
    pub(crate) has_challenge: bool,
    /// It asks for a new proof of possession with the same token (RFC 9449 section 9).
    pub(crate) needs_new_proof: bool,
    /// A proxy has made it, in place of a response of the service.
    pub(crate) is_from_proxy: bool,
}

impl Reply {
    /// `received` are the statuses that the handler has got from other services.
    pub(crate) fn read(response: Response<'_>, received: &[u32]) -> Self {
        let reply = grpc::reply(response).unwrap_or_else(|| Self::of_http(response));
        Self { has_run: reply.has_run || received.contains(&reply.status.into()), ..reply }
    }

    fn of_http(response: Response<'_>) -> Self {
        let status = response.status;
        if status < 400 {
            return Self { status, ..Self::default() };
        }
        let has = |name| response.values(name).next().is_some();
        let mentions = |name, text: &str| response.values(name).any(|value| contains(value, text));
        // The first version of x402 has its challenge in the body.
        let asks_for_payment = has("payment-required")
            || response.body.is_some_and(|body| status == 402 && contains(body, "\"x402Version\""));
        Self {
            status,
            invites_retry: has("retry-after"),
            has_challenge: has("www-authenticate") || asks_for_payment,
            needs_new_proof: mentions("www-authenticate", "use_dpop_nonce"),
            // Varnish names itself as the server only in its own responses, and always adds `Retry-After` to those.
            is_from_proxy: mentions("proxy-status", "error=") || mentions("server", "Varnish") || has("x-squid-error"),
            ..Self::default()
        }
    }
}

impl<'a> Response<'a> {
    /// The lines of a header.
    pub(crate) fn values(self, name: &str) -> impl Iterator<Item = &'a [u8]> {
        self.headers.iter().filter(move |(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| *value)
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

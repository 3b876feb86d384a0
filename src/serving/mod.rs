//! What callers connect to: the API, the console and the gateway, with their connections and logins. Also the
//! questions to their checks.

pub mod api;
pub(crate) mod checks;
pub mod console;
pub mod gateway;
pub(crate) mod issuers;
pub(crate) mod server;

//! What callers connect to: the API, the console and the gateway, with their connections and logins.

pub mod api;
pub mod console;
pub mod gateway;
pub(crate) mod issuers;
pub(crate) mod server;

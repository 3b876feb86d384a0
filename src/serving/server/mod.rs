//! Client connections of the API and the gateway: accepts them up to a limit, serves HTTP/1.1 and HTTP/2 with prior
//! knowledge, and drains them at a shutdown.
//!
//! Deliberately absent: the services themselves. TLS handshakes are in [`crate::base::tls`].

mod connection;
mod idle;
mod lingering_close;
mod monitored_service;
mod socket;
mod stalled_streams;

pub(crate) use self::connection::{Callers, accept_from};
pub(crate) use self::connection::{ConnectionLimits, accept, drain};
pub(crate) use crate::base::tls::Remote;

//! Rust client of Holdfast, and the formats that all clients and the server share.
//!
//! * [`client`]: calls the nodes of a region, and returns grants.
//! * [`keys`]: idempotency keys, with their partition and home.
//! * [`fingerprint`]: the digest that decides whether two requests are the same.
//! * [`http`]: idempotency in HTTP and gRPC.
//! * `layer` (feature `tower`): protects the requests of an axum, tonic or other tower service.
//! * `outgoing` (feature `tower`): gives calls of other HTTP services a key, and repeats them.
//! * `saga` (feature `saga`): operations of several steps, which are undone when one is refused.
//! * `tls` (feature `tls`): connections to `https://` addresses.
//! * [`trace`]: the place of a call in a distributed trace.
//!
//! `keys`, `fingerprint` and `http` are pure: no clock, randomness or I/O. Storage and the decision who may execute
//! belong to the server.

#![forbid(unsafe_code)]

pub mod client;
mod content_coding;
pub mod fingerprint;
pub mod http;
pub mod keys;
#[cfg(feature = "tower")]
pub mod layer;
#[cfg(feature = "tower")]
pub mod outgoing;
pub mod proto;
#[cfg(feature = "saga")]
pub mod saga;
mod text_file;
#[cfg(feature = "tls")]
pub mod tls;
pub mod trace;

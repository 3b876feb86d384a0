//! The generated messages and services of `proto/internal/v1`: the protocol between nodes.

/// The package `holdfast.internal.v1`.
#[allow(
    missing_docs,
    unused_qualifications,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::restriction,
    reason = "generated; the docs are in the .proto file"
)]
pub mod v1 {
    tonic::include_proto!("holdfast.internal.v1");
}

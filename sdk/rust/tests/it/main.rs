//! Tests of the client library: test vectors and properties of keys and fingerprints, and the client, the layer and the
//! examples against a simulated region with faults.

#![expect(clippy::wildcard_enum_match_arm, reason = "a test that expects one outcome fails on every other one")]

mod access_tokens;
mod client;
mod examples;
mod fake;
mod fingerprint;
mod fingerprint_v2;
mod keys;
mod layer;
mod moves;
mod overload;
mod printing;
mod queries;
mod saga;
mod silence;
mod tls;
mod vectors;

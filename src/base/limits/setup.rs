//! Limits of `holdfast setup`, each with its unit and its reason.

/// Days for which the certificate of a node is valid. It cannot be revoked, and renewing it is work for an operator.
pub(crate) const NODE_CERTIFICATE_DAYS: u32 = 365;
/// Days for which the CA of a cluster is valid. Replacing it concerns every client.
pub(crate) const CA_CERTIFICATE_DAYS: u32 = 3_650;
/// Further hosts in the certificates of all nodes. Every handshake carries them.
pub(crate) const MAX_SHARED_HOSTS: usize = 64;
/// Bytes of a file in the folders. The largest is a bundle of CAs, of which a node reads as much.
pub(crate) const MAX_SETUP_FILE_BYTES: u64 = 1024 * 1024;

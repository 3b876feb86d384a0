//! What services read beyond single keys: `lists` of keys, `watches` of their outcomes, `conflicts`, and keys in `doubt`.

pub mod conflicts;
pub mod doubt;
pub mod lists;
pub mod tenant_scans;
pub mod watches;

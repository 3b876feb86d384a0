//! What services read beyond single keys: `lists` of keys, `watches` of their outcomes, `conflicts`, and keys in `doubt`.

pub(crate) mod conflicts;
pub(crate) mod doubt;
pub(crate) mod lists;
pub(crate) mod tenant_scans;
pub(crate) mod watches;

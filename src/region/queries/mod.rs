//! What services read beyond single keys: `lists` of keys, `watches` of their outcomes, and `conflicts`.

pub mod conflicts;
pub mod lists;
pub mod watches;

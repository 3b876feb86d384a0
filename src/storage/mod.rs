//! What is kept on disk: its formats, its encryption, the database and the log, backups.

pub mod backup;
pub mod codec;
pub mod encryption;
pub mod store;

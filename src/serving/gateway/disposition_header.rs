//! The response header with which an upstream chooses what happens to the key. It is not passed on to the client.

use std::sync::Once;

use holdfast_client::http::Disposition;
use http::HeaderMap;

pub(super) const NAME: &str = "holdfast-disposition";

/// Returns the upstream's choice. `None` leaves it to the status, as after an unknown value or lines that differ.
pub(super) fn read(headers: &HeaderMap, route: &str) -> Option<Disposition> {
    static WARNING: Once = Once::new();
    let first = headers.get(NAME)?;
    let chosen = match first.as_bytes().to_ascii_lowercase().as_slice() {
        _ if headers.get_all(NAME).iter().any(|line| line != first) => None,
        b"stored" => Some(Disposition::Stored),
        b"released" => Some(Disposition::Released),
        b"lapses" => Some(Disposition::Lapses),
        _ => None,
    };
    if chosen.is_none() {
        WARNING.call_once(|| {
            tracing::warn!(route, "an invalid holdfast-disposition is ignored: send one of stored, released, lapses");
        });
    }
    chosen
}

//! Recognises two causes of a failure to connect: that nothing listens, and a shortage in this process or its machine, which
//! says nothing about the store.

use std::error::Error;
use std::io;

use http::Uri;

/// No file, buffer or memory is free.
#[cfg(unix)]
const SHORTAGES: [i32; 4] = {
    use rustix::io::Errno;
    [
        Errno::MFILE.raw_os_error(),
        Errno::NFILE.raw_os_error(),
        Errno::NOBUFS.raw_os_error(),
        Errno::NOMEM.raw_os_error(),
    ]
};
/// `WSAEMFILE` and `WSAENOBUFS`.
#[cfg(not(unix))]
const SHORTAGES: [i32; 2] = [10_024, 10_055];

/// Whether nothing listens at the address.
pub(super) fn is_refusal(error: &(dyn Error + 'static)) -> bool {
    system_error(error).is_some_and(|(_, kind)| kind == io::ErrorKind::ConnectionRefused)
}

/// Whether this process has caused the failure of a connection to `target`.
pub(super) async fn is_own_error(error: &(dyn Error + Send + Sync + 'static), target: &Uri) -> bool {
    match system_error(error) {
        // It has no free port. But so does a connection to `localhost` end on a machine without IPv6.
        Some((_, io::ErrorKind::AddrNotAvailable)) => !has_ipv6_address(target).await,
        Some((number, _)) => SHORTAGES.contains(&number),
        // A resolver without a free file reports an unknown name.
        None => tokio::net::TcpSocket::new_v4()
            .is_err_and(|error| error.raw_os_error().is_some_and(|number| SHORTAGES.contains(&number))),
    }
}

/// The number and the kind of the system's error among the causes.
fn system_error(error: &(dyn Error + 'static)) -> Option<(i32, io::ErrorKind)> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(|cause| {
        let cause = cause.downcast_ref::<io::Error>()?;
        Some((cause.raw_os_error()?, cause.kind()))
    })
}

async fn has_ipv6_address(target: &Uri) -> bool {
    let name = format!("{}:0", target.host().unwrap_or_default());
    tokio::net::lookup_host(name).await.is_ok_and(|mut addresses| addresses.any(|address| address.is_ipv6()))
}

//! The Unix socket in the data directory, through which its owner calls the API without a token.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tokio::net::UnixSocket;

use crate::base::platform::Listener;

/// The name of the socket in the data directory.
pub(crate) const ADMIN_SOCKET: &str = "admin.sock";
/// Maximum bytes of the path in a socket's address on Linux.
const MAX_ADDRESS_BYTES: usize = 107;
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 128;

/// The file of the socket. It is removed on drop.
#[derive(Debug)]
pub(super) struct SocketFile(PathBuf);

/// Listens on the socket. The caller holds the lock of the directory, so an existing socket is that of a process that
/// has ended, and is replaced.
pub(super) fn listen(data_dir: &Path) -> io::Result<(Listener, SocketFile)> {
    let path = data_dir.join(ADMIN_SOCKET);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let socket = UnixSocket::new_stream()?;
    if path.as_os_str().len() <= MAX_ADDRESS_BYTES {
        socket.bind(&path)?;
    } else {
        let directory = File::open(data_dir)?;
        socket.bind(format!("/proc/self/fd/{}/{ADMIN_SOCKET}", directory.as_raw_fd()))?;
    }
    let file = SocketFile(path);
    // No process can connect before `listen`, so the wider mode that the file had until here admits none.
    fs::set_permissions(&file.0, Permissions::from_mode(0o600))?;
    Ok((Listener::Unix(socket.listen(BACKLOG)?), file))
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        // If this fails, the next start replaces the file.
        let _ = fs::remove_file(&self.0);
    }
}

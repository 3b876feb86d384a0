//! The Unix socket in the data directory, through which its owner calls the API without a token.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use tokio::net::UnixSocket;

use crate::base::platform::{self, Listener};
use crate::node::NodeError;
use crate::node::settings::NodeSettings;
use crate::serving::api::AuthMode;

/// The name of the socket in the data directory.
pub(crate) const ADMIN_SOCKET: &str = "admin.sock";
/// Maximum bytes of the path in a socket's address on Linux.
const MAX_ADDRESS_BYTES: usize = 107;
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 128;

/// The file of the socket. It is removed on drop.
#[derive(Debug)]
pub(super) struct SocketFile(PathBuf);

/// Creates the socket if the node needs one. The store has to be open: it holds the lock of the directory.
pub(super) fn bind(settings: &NodeSettings) -> Result<Option<(Listener, SocketFile)>, NodeError> {
    if (settings.auth == AuthMode::Off && settings.has_client_port) || platform::simulated_machine().is_some() {
        return Ok(None);
    }
    let failed = |source| NodeError::AdminSocket { path: settings.data_dir.join(ADMIN_SOCKET), source };
    listen(&settings.data_dir).map(Some).map_err(failed)
}

/// A path of the socket that is short enough for an address. It is valid in this process, while the returned file is open.
pub(crate) fn socket_address(data_dir: &Path) -> io::Result<(String, File)> {
    let (path, directory) = (data_dir.join(ADMIN_SOCKET), File::open(data_dir)?);
    let short = path.to_str().filter(|path| path.len() <= MAX_ADDRESS_BYTES).map(str::to_owned);
    Ok((short.unwrap_or_else(|| format!("/proc/self/fd/{}/{ADMIN_SOCKET}", directory.as_raw_fd())), directory))
}

/// Listens on the socket. The caller holds the lock of the directory, so an existing socket is that of a process that
/// has ended, and is replaced.
fn listen(data_dir: &Path) -> io::Result<(Listener, SocketFile)> {
    let path = data_dir.join(ADMIN_SOCKET);
    if let Err(error) = fs::remove_file(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        return Err(error);
    }
    let socket = UnixSocket::new_stream()?;
    let (address, _directory) = socket_address(data_dir)?;
    socket.bind(address)?;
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

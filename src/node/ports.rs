//! The ports of a node that starts, and when each begins to listen.
//!
//! With a large store, a start takes seconds. A port that took connections meanwhile would cost each client its time
//! limit, so the port for clients refuses them. But one port has to listen from the beginning: `holdfast restore` and
//! `holdfast reinstate` find a running node by a connection to it.

use std::net::SocketAddr;

use crate::base::platform::{BoundPort, Listener};
use crate::node::NodeError;

/// The ports of a node before it opens its store.
pub(super) struct Ports {
    pub(super) clients: ClientPort,
    /// Listens already. With its address.
    pub(super) peers: Option<(Listener, SocketAddr)>,
}

/// The port for clients, before they are served.
pub(super) struct ClientPort {
    pub(super) address: SocketAddr,
    state: PortState,
}

enum PortState {
    Refusing(BoundPort),
    Listening(Listener),
    /// The admin socket stands in for it.
    Absent,
}

impl Ports {
    /// No port at all.
    pub(super) fn none(address: SocketAddr) -> Self {
        Self { clients: ClientPort { address, state: PortState::Absent }, peers: None }
    }

    /// Binds the ports. The one for clients listens at once only if it is the only one.
    pub(super) fn bind(listen: SocketAddr, peer_listen: Option<SocketAddr>) -> Result<Self, NodeError> {
        let port = bind(listen)?;
        let address = port.address();
        let (state, peers) = match peer_listen {
            Some(peer_listen) => {
                let peer_port = bind(peer_listen)?;
                let peer_address = peer_port.address();
                (PortState::Refusing(port), Some((start_listening(peer_port)?, peer_address)))
            }
            None => (PortState::Listening(start_listening(port)?), None),
        };
        Ok(Self { clients: ClientPort { address, state }, peers })
    }
}

impl ClientPort {
    /// Takes connections from now on.
    pub(super) fn listen(self, admin_socket: &mut Option<Listener>) -> Result<Listener, NodeError> {
        match self.state {
            PortState::Refusing(port) => start_listening(port),
            PortState::Listening(listener) => Ok(listener),
            PortState::Absent => {
                admin_socket.take().ok_or_else(|| NodeError::Refused("the node has no socket".to_owned()))
            }
        }
    }
}

fn bind(address: SocketAddr) -> Result<BoundPort, NodeError> {
    BoundPort::bind(address).map_err(|source| NodeError::Listen { address, source })
}

fn start_listening(port: BoundPort) -> Result<Listener, NodeError> {
    let address = port.address();
    port.listen().map_err(|source| NodeError::Listen { address, source })
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpStream};

    use super::*;

    #[tokio::test]
    async fn one_port_listens_from_the_beginning_and_it_is_that_of_peers_if_there_is_one() {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let accepts = |address| TcpStream::connect(address).is_ok();
        let alone = Ports::bind(any, None).unwrap();
        assert!(accepts(alone.clients.address));

        let Ports { clients, peers } = Ports::bind(any, Some(any)).unwrap();
        let ((_peer_listener, peer_address), address) = (peers.unwrap(), clients.address);
        assert_eq!((accepts(peer_address), accepts(address)), (true, false));
        let _listener = clients.listen(&mut None).unwrap();
        assert!(accepts(address));
    }
}

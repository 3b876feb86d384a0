//! Which callers a node accepts, and what it answers before it has groups.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use super::*;
use crate::base::ids::PartitionId;
use crate::base::peer_proto::v1::{Facts, Node};
use crate::base::platform::BoundPort;
use crate::consensus::peers::Peers;
use crate::region::fixture::{Fixture, open_operation};

fn node(node_id: u64, peer: &str, disk: &str) -> Node {
    Node { node_id, peer: peer.to_owned(), disk: disk.to_owned(), ..Node::default() }
}

fn facts(cluster_id: &str) -> Facts {
    Facts { cluster_id: cluster_id.to_owned(), ..Facts::default() }
}

/// Serves node 1 of cluster `c`, with disk `a`. Returns its address, and the sender that ends it.
async fn serve_node(tasks: &mut JoinSet<()>) -> (String, watch::Sender<bool>) {
    let (peers, stop) = serve_node_with_peers(tasks).await;
    (peers.me().peer.clone(), stop)
}

/// Like `served`, but returns the node's `Peers`.
async fn serve_node_with_peers(tasks: &mut JoinSet<()>) -> (Arc<Peers>, watch::Sender<bool>) {
    let port = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (address, listener) = (port.address().to_string(), port.listen().unwrap());
    let (stop, shutdown) = watch::channel(false);
    let peers = Peers::new(node(1, &address, "a"), facts("c"));
    tasks.spawn(serve(listener, Cluster::new(Arc::clone(&peers), false), shutdown));
    (peers, stop)
}

#[tokio::test]
async fn only_calls_to_this_node_are_accepted_but_hello_works_for_any_caller() {
    let mut tasks = JoinSet::new();
    let (address, _stop) = serve_node(&mut tasks).await;
    let vote = v1::VoteRequest::default;
    let callers = [
        ("c", "a", Code::Unavailable, "this node is starting"),
        ("c", "lost", Code::FailedPrecondition, "this is node 1/a, but the call is for node 1/lost"),
        ("other", "a", Code::FailedPrecondition, "this node belongs to cluster c, the caller to other"),
    ];
    for (cluster_id, disk, code, text) in callers {
        let peers = Peers::new(node(2, "127.0.0.1:1", "b"), facts(cluster_id));
        peers.update_peer(&node(1, &address, disk));
        let mut client = peers.client(1).unwrap();
        let status = client.vote(vote()).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        assert!(status.message().contains(text), "{status}");
        let status = client.append(stream::iter([v1::AppendRequest::default()])).await.unwrap_err();
        assert_eq!(status.code(), code, "{status}");
        let hello = client.hello(v1::HelloRequest::default()).await.unwrap().into_inner();
        assert_eq!((hello.node, hello.made), (Some(node(1, &address, "a")), false));
    }
    let peers = Peers::new(node(2, "127.0.0.1:1", "b"), facts("c"));
    let mut stranger = peers.client_for_address(&address).unwrap();
    assert!(stranger.hello(v1::HelloRequest::default()).await.is_ok());
    assert_eq!(stranger.vote(vote()).await.unwrap_err().code(), Code::FailedPrecondition, "it names no intended node");
    let mut client = v1::peer_client::PeerClient::new(connect(&address).await);
    let status = client.vote(vote()).await.unwrap_err();
    assert!(status.message().contains("does not identify its caller"), "{status}");
}

#[tokio::test]
async fn only_a_caller_that_permits_a_patch_gets_one_and_it_restores_the_whole_reply() {
    let mut tasks = JoinSet::new();
    let (server, _stop) = serve_node_with_peers(&mut tasks).await;
    let caller = Peers::new(Node { region: "us".to_owned(), ..node(2, "127.0.0.1:1", "b") }, facts("c"));
    server.update_peer(caller.me());
    caller.update_peer(&Node { region: "eu".to_owned(), ..server.me().clone() });
    let hello = async |base| {
        caller.client(1).unwrap().hello(v1::HelloRequest { base, is_ping: false }).await.unwrap().into_inner()
    };
    let query = async || caller.query(1, Duration::from_secs(30)).await;

    let whole = hello(None).await;
    assert!(whole.patch.is_empty() && whole.introduction.is_some());
    assert!(!hello(Some(7)).await.patch.is_empty());
    for _ in 0..3 {
        assert_eq!(query().await.as_ref(), Some(&whole));
    }
    server.runs().refuse("it is an older copy".to_owned());
    assert_eq!(query().await, None, "the introduction in a patch is checked");
}

#[tokio::test]
async fn a_follower_counts_its_leader_as_reachable() {
    let mut tasks = JoinSet::new();
    let (follower, _stop) = serve_node_with_peers(&mut tasks).await;
    follower.update_peer(&node(2, "127.0.0.1:1", "b"));
    assert!(!follower.is_reachable(2));
    let leader = Peers::new(node(2, "127.0.0.1:1", "b"), facts("c"));
    leader.update_peer(follower.me());
    let refused = leader.client(1).unwrap().append(stream::iter([v1::AppendRequest::default()])).await;
    assert_eq!(refused.unwrap_err().code(), Code::Unavailable, "it has no groups yet");
    assert!(follower.is_reachable(2));
    assert_eq!(follower.bounded_clock_unix_ms(&[1, 2, 3]), 0, "the message had no clock reading");
}

/// While a node is suspended, calls to it time out. When it resumes, it finds all of them opened and reset.
#[tokio::test]
async fn calls_that_were_cancelled_while_a_node_was_suspended_do_not_end_the_connection() {
    const HEADERS: u8 = 1;
    const RST_STREAM: u8 = 3;
    const SETTINGS: u8 = 4;
    const PING: u8 = 6;
    const GOAWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    let mut tasks = JoinSet::new();
    let (address, _stop) = serve_node(&mut tasks).await;
    let mut connection = TcpStream::connect(&address).await.unwrap();
    let mut sent = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat();
    for stream in (1..2_000).step_by(2) {
        // `POST http /` by indexes of HPACK's static table, and the end of the headers; then CANCEL.
        sent.extend(frame(HEADERS, 4, stream, &[0x83, 0x86, 0x84]));
        sent.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
    }
    sent.extend(frame(PING, 0, 0, b"pingpong"));
    connection.write_all(&sent).await.unwrap();
    loop {
        let mut head = [0_u8; 9];
        timeout(Duration::from_secs(30), connection.read_exact(&mut head)).await.unwrap().unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        connection.read_exact(&mut payload).await.unwrap();
        assert_ne!(head[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if head[3] == PING && payload == b"pingpong" {
            return;
        }
    }
}

/// The node was offline while the cluster got further regions.
#[tokio::test]
async fn a_single_region_node_stops_when_it_is_called_for_a_global_group() {
    let fixture = Fixture::follower(vec![open_operation()]).await;
    let port = BoundPort::bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (address, listener) = (port.address().to_string(), port.listen().unwrap());
    let cluster = Cluster::new(Arc::clone(&fixture.peers), true);
    cluster.set_region(&fixture.region);
    let (_stop, shutdown) = watch::channel(false);
    let mut tasks = JoinSet::new();
    tasks.spawn(serve(listener, cluster, shutdown));
    let peers = Peers::new(node(2, "127.0.0.1:1", "b"), facts("c"));
    peers.update_peer(&node(1, &address, "d1"));
    let mut client = peers.client(1).unwrap();
    for (group, stops) in [(GroupId(7), false), (GroupId::global(PartitionId(0)), true)] {
        let vote = v1::VoteRequest { partition: group.0.into(), ..v1::VoteRequest::default() };
        assert_eq!(client.vote(vote).await.unwrap_err().code(), Code::InvalidArgument);
        assert_eq!(
            (fixture.region.stopped().is_some(), fixture.region.expansion().needs_restart()),
            (stops, stops),
            "{group}"
        );
    }
}

#[tokio::test]
async fn a_shutdown_ends_the_server_with_open_connections() {
    let mut tasks = JoinSet::new();
    let (address, stop) = serve_node(&mut tasks).await;
    let mut client = v1::peer_client::PeerClient::new(connect(&address).await);
    client.hello(v1::HelloRequest::default()).await.unwrap();
    stop.send_replace(true);
    let ended = timeout(Duration::from_secs(30), tasks.join_next()).await;
    assert!(matches!(ended, Ok(Some(Ok(())))), "{ended:?}");
    assert!(client.hello(v1::HelloRequest::default()).await.is_err());
}

async fn connect(address: &str) -> tonic::transport::Channel {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect().await.unwrap()
}

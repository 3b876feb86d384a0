use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::{Stream, StreamExt as _};
use holdfast_client::proto::v1;
use holdfast_client::proto::v1::reserve_response::Outcome;
use holdfast_client::proto::v1::session_answer::Answer;
use tokio::task::JoinSet;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use super::*;
use crate::base::clock;
use crate::base::ids::Epoch;
use crate::base::peer_proto::v1 as wire;
use crate::base::peer_proto::v1::peer_server::{Peer, PeerServer};
use crate::region::calls::{ClaimCall, GrantCall, LookupCall, ReleaseCall};
use crate::region::fixture::{
    Fixture, LEADER, complete_operation, eu, grant_operation, in_ms, key, open_operation, reserve, test_deadline,
};
use crate::rules::multi_region::GlobalCommand;
use crate::rules::multi_region::command::Adopt;

/// The response of a fake leader to the next call.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a script has only a few of them")]
enum ScriptedReply {
    Answer(Answer),
    NotLeader(u64),
    /// Leads, and names this other region as acting for the key's home.
    OtherRegion(&'static str),
    Operated(wire::operated::What),
    /// The key's fingerprint has another method.
    OtherMethod(wire::FingerprintMethod),
    /// Ends the stream after the call has arrived.
    Break,
    /// Sends no response.
    Silence,
}

/// A fake leader. It follows a script and records the calls that it receives.
#[derive(Clone, Default)]
struct FakeLeader {
    script: Arc<Mutex<VecDeque<ScriptedReply>>>,
    calls: Arc<Mutex<Vec<wire::ForwardCall>>>,
    /// Refuses every stream.
    refuses: bool,
}

type Answers<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

fn none<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not here"))
}

impl FakeLeader {
    fn new(script: impl IntoIterator<Item = ScriptedReply>) -> Self {
        Self { script: Arc::new(Mutex::new(script.into_iter().collect())), ..Self::default() }
    }

    async fn next(&self, call: wire::ForwardCall) -> Result<ForwardAnswer, Status> {
        let id = call.call.as_ref().map_or(0, |call| call.id);
        self.calls.lock().unwrap().push(call);
        let next = self.script.lock().unwrap().pop_front().unwrap_or(ScriptedReply::Silence);
        let (mut answer, mut not_leader, mut operated, mut acting_region) = (None, None, None, String::new());
        let mut other_method = None;
        match next {
            ScriptedReply::Answer(scripted) => answer = Some(scripted),
            ScriptedReply::NotLeader(leader_node_id) => not_leader = Some(wire::NotLeader { leader_node_id }),
            ScriptedReply::OtherRegion(region) => acting_region = region.to_owned(),
            ScriptedReply::Operated(what) => operated = Some(wire::Operated { what: Some(what) }),
            ScriptedReply::OtherMethod(method) => other_method = Some(method),
            ScriptedReply::Break => return Err(Status::aborted("broken")),
            ScriptedReply::Silence => std::future::pending().await,
        }
        let answer = Some(v1::SessionAnswer { id, answer });
        Ok(ForwardAnswer { answer, not_leader, operated, acting_region, other_method })
    }

    /// Listens on loopback for as long as the tasks exist.
    async fn listen(&self, tasks: &mut JoinSet<()>) -> SocketAddr {
        let incoming = TcpIncoming::bind(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        let address = incoming.local_addr().unwrap();
        let serving = tonic::transport::Server::builder().add_service(PeerServer::new(self.clone()));
        tasks.spawn(async move { serving.serve_with_incoming(incoming).await.unwrap() });
        address
    }

    fn call_count(&self) -> usize {
        self.calls.lock().unwrap().len()
    }
}

#[tonic::async_trait]
impl Peer for FakeLeader {
    type AppendStream = Answers<wire::AppendReply>;
    type InstallSnapshotStream = Answers<wire::SnapshotProgress>;
    type ForwardStream = Answers<wire::ForwardReply>;

    async fn read_audit(&self, _: Request<wire::ReadAuditRequest>) -> Result<Response<wire::ReadAuditReply>, Status> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn report(&self, _: Request<wire::ReportRequest>) -> Result<Response<wire::NodeReport>, Status> {
        Err(Status::unimplemented("no test needs it"))
    }

    async fn hello(&self, _: Request<wire::HelloRequest>) -> Result<Response<wire::HelloReply>, Status> {
        none()
    }

    async fn append(&self, _: Request<Streaming<wire::AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        none()
    }

    async fn vote(&self, _: Request<wire::VoteRequest>) -> Result<Response<wire::VoteReply>, Status> {
        none()
    }

    async fn transfer_leader(
        &self,
        _: Request<wire::TransferLeaderRequest>,
    ) -> Result<Response<wire::TransferLeaderReply>, Status> {
        none()
    }

    async fn install_snapshot(
        &self,
        _: Request<Streaming<wire::SnapshotPart>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        none()
    }

    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        if self.refuses {
            return Err(Status::failed_precondition("another node was meant"));
        }
        let fake = self.clone();
        let answers = request.into_inner().then(move |request| {
            let fake = fake.clone();
            async move {
                let mut answers = Vec::new();
                for call in request?.calls {
                    answers.push(fake.next(call).await?);
                }
                Ok(wire::ForwardReply { answers, mark: None })
            }
        });
        Ok(Response::new(Box::pin(answers)))
    }

    async fn change_members(
        &self,
        _: Request<wire::ChangeMembersRequest>,
    ) -> Result<Response<wire::ChangeMembersReply>, Status> {
        none()
    }

    async fn join(&self, _: Request<wire::JoinRequest>) -> Result<Response<wire::JoinReply>, Status> {
        none()
    }

    async fn propose(&self, _: Request<wire::ProposeRequest>) -> Result<Response<wire::ProposeReply>, Status> {
        none()
    }

    async fn preview(&self, _: Request<wire::PreviewRequest>) -> Result<Response<wire::PreviewReply>, Status> {
        Err(Status::unimplemented("no global groups"))
    }

    async fn want(&self, _: Request<wire::WantRequest>) -> Result<Response<wire::WantReply>, Status> {
        none()
    }
}

/// A node that follows a fake leader.
struct Bench {
    node: Fixture,
    router: Router,
    fake: FakeLeader,
    _tasks: JoinSet<()>,
}

impl Bench {
    async fn new(script: impl IntoIterator<Item = ScriptedReply>) -> Self {
        Self::with(FakeLeader::new(script), true).await
    }

    async fn with(fake: FakeLeader, listens: bool) -> Self {
        let node = Fixture::follower(vec![open_operation(), grant_operation("done"), complete_operation("done")]).await;
        Self::around(node, fake, listens).await
    }

    async fn around(node: Fixture, fake: FakeLeader, listens: bool) -> Self {
        let mut tasks = JoinSet::new();
        let address = if listens {
            fake.listen(&mut tasks).await
        } else {
            // Bound and closed again, so that no process listens there.
            let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            taken.local_addr().unwrap()
        };
        let leader = wire::Node {
            node_id: LEADER,
            peer: address.to_string(),
            api: "10.0.0.2:7400".into(),
            disk: "d2".into(),
            ..wire::Node::default()
        };
        node.peers.update_peer(&leader);
        let router = Router::new(Arc::clone(&node.region), Arc::clone(&node.peers));
        Self { node, router, fake, _tasks: tasks }
    }
}

fn epoch() -> Option<v1::Epoch> {
    Some(v1::Epoch { home: "eu".into(), partition: 0, epoch: 1, position: 77, leader: LEADER })
}

fn reserved(outcome: Option<Outcome>, epoch: Option<v1::Epoch>) -> ScriptedReply {
    ScriptedReply::Answer(Answer::Reserve(v1::ReserveResponse { outcome, epoch }))
}

fn in_progress() -> ScriptedReply {
    reserved(Some(Outcome::InProgress(v1::InProgress { retry_after_ms: 40 })), epoch())
}

fn certainty(failed: &CallError) -> Option<Certainty> {
    match &failed.failure {
        Failure::Unavailable { certainty, .. } | Failure::FromLeader { certainty, .. } => Some(*certainty),
        Failure::Invalid(_)
        | Failure::Overloaded { .. }
        | Failure::DiskLow { .. }
        | Failure::OtherMethod(_)
        | Failure::NotComparable { .. }
        | Failure::GrantUnknown
        | Failure::OtherRegion { .. }
        | Failure::NotLeader { .. } => None,
    }
}

#[tokio::test]
async fn a_call_is_passed_on_whole_and_its_answer_returned() {
    let bench = Bench::new([in_progress()]).await;
    let call = reserve("a");
    let response = bench.router.call(&call, in_ms(5_000)).await.unwrap();
    let in_progress = Outcome::InProgress(v1::InProgress { retry_after_ms: 40 });
    assert_eq!(response, v1::ReserveResponse { outcome: Some(in_progress), epoch: epoch() });
    let calls = bench.fake.calls.lock().unwrap();
    let [passed] = calls.as_slice() else { panic!("{calls:?}") };
    assert_eq!((passed.fingerprint_version, passed.fingerprint_selection), (1, 1));
    let message = passed.call.as_ref().unwrap();
    let left_ms = message.timeout_ms;
    assert!((1..4_700).contains(&left_ms), "the caller's timeout, less the time for the way back: {left_ms}");
    let Some(v1::session_call::Call::Reserve(request)) = &message.call else { panic!("{message:?}") };
    assert_eq!((request.tenant.as_str(), request.key.as_str(), request.lease_ms), ("acme", "a", Some(60_000)));
    assert_eq!(request.nonce.as_ref(), b"n1");
}

#[tokio::test]
async fn the_leader_says_how_a_key_was_fingerprinted() {
    let bench = Bench::new([ScriptedReply::OtherMethod(wire::FingerprintMethod { version: 2, selection: 3 })]).await;
    let failed = bench.router.call(&reserve("a"), in_ms(5_000)).await.unwrap_err();
    assert_eq!(failed.failure, Failure::OtherMethod(FingerprintMethod { version: 2, selection: 3 }));
}

#[tokio::test]
async fn calls_on_their_way_have_room_for_so_much_and_no_more() {
    let bench = Bench::new([in_progress()]).await;
    let all =
        bench.router.waiting_budget.try_acquire_many(u32::try_from(limits::MAX_FORWARDING_BYTES).unwrap()).unwrap();
    let failed = bench.router.call(&reserve("a"), test_deadline()).await.unwrap_err();
    assert!(matches!(failed.failure, Failure::Overloaded { .. }), "{failed:?}");
    assert_eq!(bench.fake.call_count(), 0, "nothing was done");
    drop(all);
    bench.router.call(&reserve("a"), test_deadline()).await.unwrap();
    assert_eq!(bench.router.waiting_budget.available_permits(), limits::MAX_FORWARDING_BYTES, "the memory is released");
}

#[tokio::test]
async fn what_is_completed_here_is_not_passed_on() {
    let bench = Bench::new([in_progress()]).await;
    let response = bench.router.call(&reserve("done"), test_deadline()).await.unwrap();
    assert!(matches!(response.outcome, Some(Outcome::Replay(_))));
    assert_eq!(bench.fake.call_count(), 0);
    let ahead = crate::region::calls::ReserveCall { seen_position: Some(9), ..reserve("done") };
    bench.router.call(&ahead, test_deadline()).await.unwrap();
    assert_eq!(bench.fake.call_count(), 1, "the caller has seen a position that this node has not applied");
}

#[tokio::test]
async fn a_stream_that_breaks_after_a_call_was_sent_leaves_it_open() {
    let bench = Bench::new([ScriptedReply::Break, in_progress()]).await;
    let failed = bench.router.call(&reserve("a"), test_deadline()).await.unwrap_err();
    assert_eq!(certainty(&failed), Some(Certainty::Indefinite), "{failed:?}");
    assert_eq!(failed.leader.map(|leader| leader.api), Some("10.0.0.2:7400".to_owned()));
    assert_eq!(bench.fake.call_count(), 1, "the call is not sent a second time");
    assert!(bench.router.call(&reserve("a"), test_deadline()).await.is_ok(), "on a new stream");
}

#[tokio::test]
async fn a_lost_read_is_sent_again() {
    let absent = Answer::Lookup(v1::LookupResponse { record: None, epoch: epoch() });
    let bench = Bench::new([ScriptedReply::Break, ScriptedReply::Answer(absent)]).await;
    let response = bench.router.call(&LookupCall(key("a")), test_deadline()).await.unwrap();
    assert_eq!(response.record, None);
    assert_eq!(bench.fake.call_count(), 2);
}

/// This region may have granted the key as `local`, and a follower may not have applied that yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_local_leader_is_tried_before_another_region() {
    let node = Fixture::extensible_follower(vec![open_operation()]).await;
    let us = RegionName::parse("us").unwrap();
    node.propose_global(GlobalCommand::Adopt(Adopt {
        home: eu().home(),
        acting: us.clone(),
        epoch: Epoch::FIRST,
        order: vec![us],
        electorate: None,
    }))
    .await;
    let record = v1::Record { state: v1::KeyState::Held.into(), endpoint: "default".into(), ..v1::Record::default() };
    let in_progress =
        ScriptedReply::Answer(Answer::Lookup(v1::LookupResponse { record: Some(record), epoch: epoch() }));
    let silent = std::iter::repeat_n(ScriptedReply::NotLeader(0), 4);
    let script =
        [in_progress].into_iter().chain(silent).chain(std::iter::repeat_n(ScriptedReply::OtherRegion("us"), 10));
    let bench = Bench::around(node, FakeLeader::new(script), true).await;
    let response = bench.router.call(&LookupCall(key("a")), test_deadline()).await.unwrap();
    assert!(response.record.is_some());
    let is_for_us = |failed: &CallError| failed.failure.to_string().contains("region us serves the key");
    let failed = bench.router.call(&reserve("a"), in_ms(100)).await.unwrap_err();
    assert!(is_for_us(&failed) && bench.fake.call_count() == 1, "the acting region is known: {failed:?}");
    let failed = bench.router.call(&LookupCall(key("b")), in_ms(100)).await.unwrap_err();
    assert!(!is_for_us(&failed) && bench.fake.call_count() > 1, "this region may still have granted it: {failed:?}");
    bench.fake.script.lock().unwrap().retain(|next| !matches!(next, ScriptedReply::NotLeader(_)));
    let failed = bench.router.call(&LookupCall(key("b")), in_ms(500)).await.unwrap_err();
    assert!(is_for_us(&failed), "this region has not granted it: {failed:?}");
}

#[tokio::test]
async fn a_call_that_was_not_sent_is_definitely_not_done() {
    for (fake, listens) in
        [(FakeLeader::default(), false), (FakeLeader { refuses: true, ..FakeLeader::default() }, true)]
    {
        let bench = Bench::with(fake, listens).await;
        let failed = bench.router.call(&reserve("a"), in_ms(300)).await.unwrap_err();
        assert_eq!(certainty(&failed), Some(Certainty::Definite), "listens: {listens}: {failed:?}");
        assert_eq!(failed.leader.map(|leader| leader.node_id), Some(LEADER));
        assert_eq!(bench.fake.call_count(), 0);
    }
}

#[tokio::test]
async fn a_leader_that_does_not_answer_in_time_leaves_the_call_open() {
    let bench = Bench::new([ScriptedReply::Silence]).await;
    // The connection exists already, so that the deadline passes after the call was sent.
    let begun = clock::monotonic();
    let failed = bench.router.call(&reserve("a"), in_ms(500)).await.unwrap_err();
    assert_eq!(certainty(&failed), Some(Certainty::Indefinite), "{failed:?}");
    assert!(clock::monotonic().since(begun) < Duration::from_secs(10));
}

#[tokio::test]
async fn a_former_leader_is_retried_only_a_few_times_and_nothing_is_done() {
    let bench = Bench::new(std::iter::repeat_n(ScriptedReply::NotLeader(0), 100)).await;
    let failed = bench.router.call(&reserve("a"), in_ms(400)).await.unwrap_err();
    assert_eq!(certainty(&failed), Some(Certainty::Definite), "{failed:?}");
    let asked = bench.fake.call_count();
    assert!((2..=8).contains(&asked), "asked {asked} times");
    let bench = Bench::new([ScriptedReply::NotLeader(0), ScriptedReply::NotLeader(LEADER), in_progress()]).await;
    assert!(bench.router.call(&reserve("a"), test_deadline()).await.is_ok(), "the node leads again");
}

#[tokio::test]
async fn nodes_that_name_each_other_end_no_call_in_a_loop() {
    let bench = Bench::new([
        ScriptedReply::NotLeader(1),
        ScriptedReply::NotLeader(3),
        ScriptedReply::NotLeader(1),
        in_progress(),
    ])
    .await;
    assert!(bench.router.call(&reserve("a"), test_deadline()).await.is_ok());
    assert_eq!(bench.fake.call_count(), 4);
}

#[tokio::test]
async fn a_call_that_was_passed_on_is_not_passed_on_again() {
    let bench = Bench::new([in_progress()]).await;
    let failed = serve_forwarded(&bench.node.region, &reserve("a"), test_deadline()).await.unwrap_err();
    assert_eq!(failed.failure, Failure::NotLeader { leader: Some(LEADER) });
    assert_eq!(bench.fake.call_count(), 0);
}

#[tokio::test]
async fn a_failure_comes_back_word_for_word_and_as_certain_as_it_was() {
    let failure = |code: &str, definite, retry_after_ms| {
        let message = "as the leader says".to_owned();
        let code = code.to_owned();
        ScriptedReply::Answer(Answer::Failure(v1::Failure {
            code,
            message,
            definite,
            retry_after_ms,
            grpc_code: 14,
            leader: 3,
        }))
    };
    let bench = Bench::new([
        failure("token-invalid", true, 0),
        failure("outcome-indefinite", false, 100),
        failure("overloaded", true, 30),
    ])
    .await;
    let expected = |code: &str, certainty, retry_after: Option<u64>| Failure::FromLeader {
        code: code.to_owned(),
        message: "as the leader says".to_owned(),
        certainty,
        retry_after: retry_after.map(Duration::from_millis),
    };
    let call = reserve("a");
    let send = || bench.router.call(&call, test_deadline());
    let failed = send().await.unwrap_err();
    assert_eq!(failed.failure, expected("token-invalid", Certainty::Definite, None));
    assert_eq!(failed.leader.map(|leader| leader.node_id), Some(3));
    assert_eq!(send().await.unwrap_err().failure, expected("outcome-indefinite", Certainty::Indefinite, Some(100)));
    assert_eq!(send().await.unwrap_err().failure, expected("overloaded", Certainty::Definite, Some(30)));
}

/// A node of a later version may return outcomes that this one does not know, which it reads as missing parts.
#[tokio::test]
async fn an_answer_to_another_call_or_an_incomplete_one_is_no_answer() {
    let script = [
        ScriptedReply::Answer(Answer::Lookup(v1::LookupResponse { record: None, epoch: epoch() })),
        reserved(None, epoch()),
        reserved(Some(Outcome::Mismatch(v1::Mismatch {})), None),
        reserved(Some(Outcome::Granted(v1::Granted::default())), epoch()),
        reserved(Some(Outcome::Replay(v1::Replay::default())), epoch()),
    ];
    let count = script.len();
    let bench = Bench::new(script).await;
    for _ in 0..count {
        let failed = bench.router.call(&reserve("a"), test_deadline()).await.unwrap_err();
        assert_eq!(certainty(&failed), Some(Certainty::Indefinite), "{failed:?}");
    }
    let stale = v1::release_response::Outcome::StaleToken(v1::StaleToken { state: 99 });
    let stale = Answer::Release(v1::ReleaseResponse { outcome: Some(stale), epoch: epoch() });
    let bench = Bench::new([ScriptedReply::Answer(stale)]).await;
    let release = ReleaseCall(GrantCall { key: key("a"), token: "1.1.t".to_owned() });
    let failed = bench.router.call(&release, test_deadline()).await.unwrap_err();
    assert_eq!(certainty(&failed), Some(Certainty::Indefinite), "{failed:?}");
}

/// The leader counts the durations of a grant from when it received the call, the client from when it sent it.
#[tokio::test]
async fn the_time_before_a_call_was_forwarded_is_added_to_the_durations_of_its_grant() {
    let fencing = Some(v1::FencingToken { epoch: 1, sequence: 5 });
    let grant = v1::Granted { fencing, start_within_ms: 1_000, finish_within_ms: 2_000, ..v1::Granted::default() };
    let claimed =
        v1::claim_response::Outcome::Claimed(v1::Claimed { grant: Some(grant.clone()), ..v1::Claimed::default() });
    let claimed = Answer::Claim(v1::ClaimResponse { outcome: Some(claimed), epoch: epoch() });
    let bench = Bench::new([reserved(Some(Outcome::Granted(grant)), epoch()), ScriptedReply::Answer(claimed)]).await;
    let reserve = reserve("a");
    let claim = ClaimCall {
        key: key("a"),
        worker: "w".into(),
        nonce: None,
        include_released: false,
        lease_ms: None,
        received: reserve.received,
    };
    tokio::time::sleep(Duration::from_millis(30)).await;
    let reserved = bench.router.call(&reserve, test_deadline()).await.unwrap();
    let Some(Outcome::Granted(granted)) = reserved.outcome else { panic!("{reserved:?}") };
    let claimed = bench.router.call(&claim, test_deadline()).await.unwrap();
    let Some(v1::claim_response::Outcome::Claimed(claimed)) = claimed.outcome else { panic!("{claimed:?}") };
    for grant in [granted, claimed.grant.unwrap()] {
        assert!(grant.start_within_ms >= 1_030, "{grant:?}");
        assert_eq!(grant.finish_within_ms, grant.start_within_ms + 1_000);
    }
}

#[tokio::test]
async fn calls_that_wait_together_go_together_and_each_gets_its_own_answer() {
    let count = 200;
    let bench = Bench::new(std::iter::repeat_n(in_progress(), count)).await;
    let calls: Vec<_> = (0..count).map(|at| reserve(&format!("k{at}"))).collect();
    let until = test_deadline();
    let answers = futures_util::future::join_all(calls.iter().map(|call| bench.router.call(call, until))).await;
    assert!(answers.iter().all(Result::is_ok));
    assert_eq!(bench.fake.call_count(), count);
}

#[tokio::test]
async fn operator_calls_go_to_the_leader_too() {
    let log_time = wire::operated::What::LogTimeUnixMs(1_234);
    let bench = Bench::new([
        ScriptedReply::Operated(wire::operated::What::KeyId(4)),
        ScriptedReply::Break,
        // A call that can be repeated is sent again.
        ScriptedReply::Break,
        ScriptedReply::Operated(log_time),
    ])
    .await;
    assert_eq!(
        bench.router.rotate_cluster_key(crate::rules::cluster_config::Signature::default(), false).await.unwrap(),
        4
    );
    let failed =
        bench.router.rotate_cluster_key(crate::rules::cluster_config::Signature::default(), false).await.unwrap_err();
    assert_eq!(certainty(&failed), Some(Certainty::Indefinite), "{failed:?}");
    assert_eq!(
        bench.router.accept_clock(&crate::rules::cluster_config::Signature::default()).await.unwrap(),
        vec![crate::base::time::LogTime::from_unix_ms(1_234)]
    );
}

//! A pipeline over a transport that replies when the test decides.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::vote::RaftLeaderId as _;
use tokio::time::timeout;

use super::*;
use crate::base::peer_proto::v1;
use crate::consensus::raft::types::{EntryId, Leader, LogEntry, Vote};

const WAIT: Duration = Duration::from_secs(30);

fn id(index: u64) -> EntryId {
    EntryId::new(Leader::new(1, 1).to_committed(), index)
}

fn append(index: u64) -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: Vote { leader_id: Leader::new(1, 1), committed: true },
        prev_log_id: index.checked_sub(1).map(id),
        entries: vec![LogEntry { log_id: id(index), payload: EntryPayload::Blank }],
        leader_commit: None,
    }
}

fn reply_with(outcome: Outcome) -> AppendReply {
    AppendReply { outcome: Some(outcome), clock_unix_ms: 1, ..AppendReply::default() }
}

fn flushed(index: u64) -> AppendReply {
    reply_with(Outcome::Flushed(v1::Flushed { last: Some(entry_id_to(&id(index))) }))
}

/// The follower's end of a pipeline: the received requests, and the sender of replies.
struct FollowerEnd {
    sent: mpsc::Receiver<AppendRequest>,
    replies: mpsc::Sender<Result<AppendReply, Status>>,
    taken: Arc<AtomicUsize>,
}

/// A pipeline for entries 0 to `most`, of which the first is sent, and the follower's end.
fn pipeline(most: u64) -> (std::pin::Pin<Box<dyn Stream<Item = AppendResult> + Send>>, FollowerEnd) {
    let me = v1::Node { node_id: 1, ..v1::Node::default() };
    let peers = Peers::new(me, v1::Facts::default());
    let target = Target {
        group: GroupId(0),
        peers,
        node_id: 2,
        retention: Arc::new(LogRetention::new(0, 0)),
        compressor: Arc::default(),
    };
    let (requests, sent) = mpsc::channel(limits::MAX_APPENDS_IN_FLIGHT);
    let (replies, mut answers) = mpsc::channel(100);
    let taken: Arc<AtomicUsize> = Arc::default();
    let count = Arc::clone(&taken);
    let input = stream::iter((1..most).map(append)).inspect(move |_| {
        count.fetch_add(1, Ordering::Relaxed);
    });
    let first = request(GroupId(0), &append(0));
    requests.try_send(first.clone()).unwrap();
    let answers = stream::poll_fn(move |context| answers.poll_recv(context));
    let pipeline = Pipeline::new(target, input, Some(requests), &first, answers);
    (Box::pin(pipeline.into_replies()), FollowerEnd { sent, replies, taken })
}

async fn pending(answers: &mut (impl Stream<Item = AppendResult> + Unpin)) {
    assert!(futures_util::poll!(answers.next()).is_pending());
}

async fn next(answers: &mut (impl Stream<Item = AppendResult> + Unpin)) -> Option<AppendResult> {
    timeout(WAIT, answers.next()).await.expect("an answer in time")
}

#[tokio::test]
async fn requests_flow_while_answers_come_back_in_order() {
    let (mut answers, mut far) = pipeline(3);
    pending(&mut answers).await;
    for index in 0..3 {
        assert_eq!(far.sent.recv().await.unwrap().entries, [encode_entry(&append(index).entries[0])]);
    }
    assert_eq!(far.sent.recv().await, None, "the sending side is closed after the last request");
    for index in 0..3 {
        far.replies.send(Ok(flushed(index))).await.unwrap();
        assert_eq!(next(&mut answers).await, Some(Ok(Ok(Some(id(index))))));
    }
    pending(&mut answers).await;
    drop(far.replies);
    assert_eq!(next(&mut answers).await, None);
}

#[tokio::test]
async fn requests_in_flight_are_limited() {
    let (mut answers, mut far) = pipeline(1_000);
    pending(&mut answers).await;
    assert_eq!(far.taken.load(Ordering::Relaxed), limits::MAX_APPENDS_IN_FLIGHT - 1, "one is sent already");
    far.sent.recv().await.unwrap();
    pending(&mut answers).await;
    assert_eq!(far.taken.load(Ordering::Relaxed), limits::MAX_APPENDS_IN_FLIGHT - 1, "the first has no reply yet");
    far.replies.send(Ok(flushed(0))).await.unwrap();
    assert_eq!(next(&mut answers).await, Some(Ok(Ok(Some(id(0))))));
    pending(&mut answers).await;
    assert_eq!(far.taken.load(Ordering::Relaxed), limits::MAX_APPENDS_IN_FLIGHT);
    drop(answers);
    assert_eq!(Arc::strong_count(&far.taken), 1, "the source of requests is dropped with the stream");
}

#[tokio::test]
async fn an_error_or_conflict_ends_the_stream() {
    let vote = Vote { leader_id: Leader::new(7, 3), committed: true };
    let refusals = [
        (Outcome::Conflict(entry_id_to(&id(0))), AppendError::Conflict { log_id: id(0), hint: None }),
        (Outcome::HigherVote(vote_message(&vote)), AppendError::HigherVote(vote)),
    ];
    for (outcome, expected) in refusals {
        let (mut answers, far) = pipeline(5);
        pending(&mut answers).await;
        far.replies.send(Ok(reply_with(outcome))).await.unwrap();
        assert_eq!(next(&mut answers).await, Some(Ok(Err(expected))));
        assert_eq!(next(&mut answers).await, None);
        assert_eq!(Arc::strong_count(&far.taken), 1);
    }
    let failures: [(Option<Result<AppendReply, Status>>, &str); 4] = [
        (Some(Err(Status::aborted("reset"))), "reset"),
        (Some(Ok(AppendReply::default())), "without an outcome"),
        (None, "ended the stream"),
        (Some(Err(Status::failed_precondition("another disk"))), "another disk"),
    ];
    for (reply, text) in failures {
        let (mut answers, far) = pipeline(5);
        pending(&mut answers).await;
        let FollowerEnd { replies, taken, sent: _sent } = far;
        match reply {
            Some(reply) => replies.send(reply).await.unwrap(),
            None => drop(replies),
        }
        let Some(Err(error)) = next(&mut answers).await else { panic!("{text}: no error") };
        assert!(error.to_string().contains(text), "{error}");
        assert_eq!(next(&mut answers).await, None);
        assert_eq!(Arc::strong_count(&taken), 1);
    }
}

#[tokio::test]
async fn a_reply_without_a_request_is_an_error() {
    let (mut answers, far) = pipeline(1);
    pending(&mut answers).await;
    far.replies.send(Ok(flushed(0))).await.unwrap();
    far.replies.send(Ok(flushed(1))).await.unwrap();
    assert!(matches!(next(&mut answers).await, Some(Ok(Ok(_)))));
    assert!(matches!(next(&mut answers).await, Some(Err(_))));
}

#[tokio::test]
async fn a_stall_ends_the_stream_only_while_a_request_is_unanswered() {
    let (mut answers, far) = pipeline(2);
    pending(&mut answers).await;
    let Some(Err(error)) = next(&mut answers).await else { panic!("no error") };
    assert!(error.to_string().contains("2 appends unanswered for 5000 ms"), "{error}");
    assert!(matches!(error, RPCError::Network(_)), "openraft retries at once");
    assert_eq!(next(&mut answers).await, None);
    drop(far);
}

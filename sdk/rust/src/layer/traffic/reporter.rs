//! Sends the sums of a layer to the store, in a task of its own. A report is sent unchanged until it is acknowledged,
//! so the store can count it once.

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::MissedTickBehavior;

use super::lock;
use super::repeats::RecentDigests;
use super::tally::{RequestFacts, Tally, truncate};
use crate::client::clock::Moment;
use crate::client::{Client, Error, codes};
use crate::proto::v1::ReportTrafficRequest;

/// Valid periods of traffic reports. The longest is the default.
pub const REPORT_PERIOD: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(60);
/// How long a shutdown waits for its last report.
const LAST_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The limits of a node: endpoints in one report, and bytes of the program's name.
const MAX_REPORT_ENDPOINTS: usize = 200;
const MAX_PROGRAM_BYTES: usize = 64;

/// The callback for a report that has failed.
type ErrorCallback = Box<dyn Fn(&Error) + Send + Sync>;

/// The settings of reports, from the builder.
pub(in crate::layer) struct ReportSettings {
    pub(in crate::layer) is_enabled: bool,
    pub(in crate::layer) period: Duration,
    pub(in crate::layer) on_error: ErrorCallback,
}

/// The counts of a layer, and the task that reports them. Dropping it aborts the task.
pub(in crate::layer) struct Reporter {
    sender: Arc<ReportSender>,
    recent: Mutex<RecentDigests>,
    running: Mutex<Option<RunningTask>>,
}

struct RunningTask {
    task: JoinSet<()>,
    /// Dropped to make the task send its last report.
    stop: oneshot::Sender<()>,
}

/// What the task shares with the layer.
struct ReportSender {
    client: Client,
    settings: ReportSettings,
    tally: Mutex<Tally>,
}

/// The reports that are not acknowledged yet. New ones are added only when it is empty, which bounds its size.
struct Outbox {
    /// The fields that all reports share, and the latest sequence number.
    header: ReportTrafficRequest,
    reports: VecDeque<ReportTrafficRequest>,
}

impl Default for ReportSettings {
    fn default() -> Self {
        Self { is_enabled: true, period: *REPORT_PERIOD.end(), on_error: Box::new(|_| {}) }
    }
}

impl Reporter {
    /// Creates a reporter that sends nothing until it is started.
    pub(in crate::layer) fn new(client: Client, settings: ReportSettings) -> Self {
        let sender = Arc::new(ReportSender { client, settings, tally: Mutex::default() });
        Self { sender, recent: Mutex::default(), running: Mutex::default() }
    }

    /// Sends the last report and ends the task, if it runs. The next start begins under a new name.
    pub(in crate::layer) async fn finish(&self) {
        let Some(RunningTask { mut task, stop }) = lock(&self.running).take() else { return };
        drop(stop);
        // Without the last report, the store lists a gap.
        let _sent = tokio::time::timeout(LAST_REPORT_TIMEOUT, task.join_next()).await;
    }

    /// Starts the task, unless it runs.
    pub(super) fn start(&self) {
        lock(&self.running).get_or_insert_with(|| {
            let ((stop, stopped), mut task) = (oneshot::channel(), JoinSet::new());
            task.spawn_on(Arc::clone(&self.sender).run(stopped), self.sender.client.runtime());
            RunningTask { task, stop }
        });
    }

    /// Counts a request that has ended.
    pub(super) fn count(&self, tenant: &str, endpoint: &str, client_version: &str, facts: &RequestFacts) {
        lock(&self.sender.tally).add(tenant, endpoint, client_version, facts);
    }

    /// Records a request without a key. Returns true if it equals a recent one.
    pub(super) fn record_digest(&self, digest: [u8; 32]) -> bool {
        let now = Moment::now();
        lock(&self.recent).record(digest, now)
    }
}

impl ReportSender {
    async fn run(self: Arc<Self>, stopped: oneshot::Receiver<()>) {
        let header = ReportTrafficRequest {
            reporter: self.client.new_reporter_id(),
            program: truncate(self.client.program(), MAX_PROGRAM_BYTES).to_owned(),
            period_ms: u32::try_from(self.settings.period.as_millis()).unwrap_or(u32::MAX),
            ..ReportTrafficRequest::default()
        };
        let mut outbox = Outbox { header, reports: VecDeque::new() };
        // An empty first report, so that the store notices a kill within the first period.
        outbox.push(Tally::default(), false);
        select(pin!(self.report_periodically(&mut outbox)), stopped).await;
        self.report(&mut outbox, true).await;
    }

    async fn report_periodically(&self, outbox: &mut Outbox) {
        let mut periods = tokio::time::interval(self.settings.period);
        periods.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // The first tick is immediate.
        periods.tick().await;
        self.send(outbox).await;
        loop {
            periods.tick().await;
            self.report(outbox, false).await;
        }
    }

    /// Sends the earlier reports, and then the new counts. While an earlier one fails, those stay in the tally.
    async fn report(&self, outbox: &mut Outbox, is_last: bool) {
        self.send(outbox).await;
        if outbox.reports.is_empty() {
            let tally = std::mem::take(&mut *lock(&self.tally));
            outbox.push(tally, is_last);
            self.send(outbox).await;
        }
    }

    /// Sends reports in order, until one fails that may succeed later.
    async fn send(&self, outbox: &mut Outbox) {
        while let Some(report) = outbox.reports.front() {
            if let Err(error) = self.client.report_traffic(report).await {
                (self.settings.on_error)(&error);
                if !is_refused_permanently(error.code()) {
                    return;
                }
            }
            outbox.reports.pop_front();
        }
    }
}

impl Outbox {
    /// Adds the reports for these sums: at least one.
    fn push(&mut self, tally: Tally, is_last: bool) {
        let mut rest = tally.into_endpoints().peekable();
        loop {
            let endpoints = rest.by_ref().take(MAX_REPORT_ENDPOINTS).collect();
            let is_complete = rest.peek().is_none();
            self.header.sequence += 1;
            self.reports.push_back(ReportTrafficRequest {
                endpoints,
                last: is_last && is_complete,
                ..self.header.clone()
            });
            if is_complete {
                return;
            }
        }
    }
}

/// Returns true if the store refuses a report for its content, so that it would block all later ones.
fn is_refused_permanently(code: &str) -> bool {
    matches!(code, codes::FORBIDDEN | "body-too-large") || code.ends_with("-invalid")
}

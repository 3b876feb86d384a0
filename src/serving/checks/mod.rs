//! Asks the checks of services about held keys. The leader of a partition asks about its keys, and each endpoint has a
//! task of its own, so that a check that hangs delays no other.
//!
//! | file | subject |
//! |---|---|
//! | `file` | the URLs that this node may call, and their secrets |
//! | `endpoint`, `schedule` | finds the keys of one endpoint and asks about them; their order and pace |
//! | `client`, `messages` | one question over HTTP; the JSON of questions and answers |
//!
//! Not here: when a key may be asked about (`region/keys/checks.rs`), and what an answer changes (`reservation::check`).

pub(crate) mod client;
mod endpoint;
pub(crate) mod file;
mod messages;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::watch;
use tokio::task::JoinSet;

use self::client::CheckClient;
use self::endpoint::{Asker, Assignment};
use self::file::AllowedChecks;
use crate::base::ids::{PartitionId, TenantId};
use crate::base::{clock, limits, platform};
use crate::router::Router;

/// The checks of one node.
struct Checks {
    router: Router,
    max_body_bytes: usize,
    file: Option<PathBuf>,
    /// The last valid contents of the file.
    allowed: AllowedChecks,
    /// Why it is not valid now.
    file_error: Option<String>,
    clients: BTreeMap<String, Arc<CheckClient>>,
    endpoints: BTreeMap<(TenantId, String), Running>,
    tasks: JoinSet<()>,
    /// The troubles that were logged, and still last.
    logged: BTreeSet<String>,
}

/// The task of an endpoint. It ends when this is dropped.
struct Running {
    assignment: watch::Sender<Assignment>,
    silence: watch::Receiver<Option<String>>,
}

/// Settles held keys by their checks, for as long as the node runs. `max_body_bytes` limits the response in an answer.
pub(crate) async fn run(router: Router, file: Option<PathBuf>, max_body_bytes: usize) {
    let mut checks = Checks {
        router,
        max_body_bytes,
        file,
        allowed: AllowedChecks::default(),
        file_error: None,
        clients: BTreeMap::new(),
        endpoints: BTreeMap::new(),
        tasks: JoinSet::new(),
        logged: BTreeSet::new(),
    };
    loop {
        clock::beat(limits::CHECK_PERIOD).await;
        let urls = BTreeSet::from_iter(checks.router.region().config().checks());
        checks.clients.retain(|url, _| urls.contains(url));
        if urls.is_empty() {
            (checks.endpoints, checks.file_error) = Default::default();
        } else {
            checks.read_file().await;
            checks.assign().await;
        }
        checks.report(&urls);
        while let Some(ended) = checks.tasks.try_join_next() {
            if let Err(error) = ended {
                tracing::error!(%error, "the questions to a check have panicked");
            }
        }
    }
}

impl Checks {
    async fn read_file(&mut self) {
        let Some(path) = self.file.clone() else { return };
        let read = platform::run_blocking(move || AllowedChecks::read(&path)).await;
        match read.unwrap_or_else(|panicked| Err(panicked.to_string())) {
            Ok(allowed) => (self.allowed, self.file_error) = (allowed, None),
            Err(why) => self.file_error = Some(why),
        }
    }

    /// Gives a task to each endpoint that has a check and held keys, and ends the others.
    async fn assign(&mut self) {
        let router = self.router.clone();
        let (mut held, mut led) = (BTreeMap::<_, (String, BTreeSet<PartitionId>)>::new(), 0);
        for (partition, endpoints) in router.region().key_queries().awaiting_checks() {
            led += 1;
            for one in endpoints {
                if let Some((pattern, url)) = router.region().config().check_rule_of(&one.tenant, &one.endpoint) {
                    held.entry((one.tenant, pattern)).or_insert((url, BTreeSet::new())).1.insert(partition);
                }
            }
        }
        let interval =
            limits::QUESTION_INTERVAL * u32::from(router.region().partition_count().get().get()) / led.max(1);
        let mut before = std::mem::take(&mut self.endpoints);
        for (name, (url, partitions)) in held {
            let partitions = Vec::from_iter(partitions);
            let assignment = Assignment { access: self.access(&url, &name.0).await, url, partitions, interval };
            let running = match before.remove(&name).filter(|running| !running.assignment.is_closed()) {
                Some(running) => {
                    running.assignment.send_replace(assignment);
                    running
                }
                None => self.start(name.clone(), assignment),
            };
            self.endpoints.insert(name, running);
        }
    }

    fn start(&mut self, (tenant, pattern): (TenantId, String), first: Assignment) -> Running {
        let ((assignment, assigned), (report, silence)) = (watch::channel(first), watch::channel(None));
        let asker = Asker { router: self.router.clone(), tenant, pattern, max_body_bytes: self.max_body_bytes };
        self.tasks.spawn(asker.run(assigned, report));
        Running { assignment, silence }
    }

    async fn access(&mut self, url: &str, tenant: &TenantId) -> Result<(Arc<CheckClient>, Vec<String>), String> {
        let secrets = self.allowed.secrets(url, tenant)?;
        if let Some(client) = self.clients.get(url) {
            return Ok((Arc::clone(client), secrets));
        }
        let target = url.to_owned();
        let client = platform::run_blocking(move || CheckClient::new(&target)).await;
        let client = Arc::new(client.map_err(|panicked| panicked.to_string())??);
        self.clients.insert(url.to_owned(), Arc::clone(&client));
        Ok((client, secrets))
    }

    /// Publishes the findings, and logs each trouble when it begins. A URL that the file lacks is reported before any key is held.
    fn report(&mut self, urls: &BTreeSet<String>) {
        let invalid =
            self.file_error.iter().map(|why| ("The checks_file of this node is invalid".to_owned(), why.clone()));
        let unlisted = urls.iter().filter(|url| !self.allowed.lists(url)).map(|url| {
            (format!("The check {url} cannot be asked"), "the checks_file of this node does not have it".to_owned())
        });
        let silent = self.endpoints.iter().filter_map(|((tenant, endpoint), running)| {
            let url = running.assignment.borrow().url.clone();
            let why = running.silence.borrow().clone().filter(|_| self.allowed.lists(&url))?;
            Some((format!("The check {url} gives no answer for {endpoint} of {tenant}"), why))
        });
        let troubles = Vec::from_iter(invalid.chain(unlisted).chain(silent));
        for (trouble, why) in troubles.iter().filter(|(trouble, _)| !self.logged.contains(trouble)) {
            tracing::warn!(trouble, why, "a check settles no keys: see docs/guides/checks.md");
        }
        self.router
            .region()
            .keys()
            .silent_checks
            .replace(troubles.iter().map(|(trouble, why)| format!("{trouble}: {why}")));
        self.logged = troubles.into_iter().map(|(trouble, _)| trouble).collect();
    }
}

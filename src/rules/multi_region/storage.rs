//! The interface between decisions and storage: the rows that a decision reads, and those that it changes.
//!
//! A command reads rows by name: those of its home, its streams and its keys. It never iterates over others, so the
//! cost of applying it depends on the command and not on the size of the state.

use std::collections::BTreeMap;

use crate::base::ids::{Digest, EndpointName, HomeId, RecordKey, TenantId};
use crate::rules::multi_region::conflicts::{Conflict, ConflictEvent, LedgerEntry, Task, TaskId};
use crate::rules::multi_region::merge::MergedRecord;
use crate::rules::multi_region::state::{GlobalContext, GroupRow, Home, HomeConsistency, MergedStream, StreamId};

/// The rows before a command, including the changes of earlier commands in the same batch.
pub trait RowReader {
    /// The error of a failed read. Nothing is decided then.
    type Error;

    /// The row of the group itself, or its default if it was never written.
    ///
    /// # Errors
    /// When it cannot be read.
    fn group(&self) -> Result<GroupRow, Self::Error>;

    /// A home.
    ///
    /// # Errors
    /// When it cannot be read.
    fn home(&self, name: &HomeId) -> Result<Option<Home>, Self::Error>;

    /// A stream.
    ///
    /// # Errors
    /// When it cannot be read.
    fn stream(&self, id: &StreamId) -> Result<Option<MergedStream>, Self::Error>;

    /// The consistency levels of a home's endpoints, if a takeover has set them.
    ///
    /// # Errors
    /// When it cannot be read.
    fn consistency(&self, home: &HomeId) -> Result<Option<HomeConsistency>, Self::Error>;

    /// A key's merged record.
    ///
    /// # Errors
    /// When it cannot be read.
    fn record(&self, key: &RecordKey) -> Result<Option<MergedRecord>, Self::Error>;

    /// A compensation task.
    ///
    /// # Errors
    /// When it cannot be read.
    fn task(&self, id: TaskId) -> Result<Option<Task>, Self::Error>;

    /// An entry of the conflict ledger.
    ///
    /// # Errors
    /// When it cannot be read.
    fn entry(&self, sequence: u64) -> Result<Option<LedgerEntry>, Self::Error>;

    /// The largest key time that a sweep removed from an endpoint, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// When it cannot be read.
    fn horizon(&self, tenant: &TenantId, endpoint: &EndpointName) -> Result<Option<u64>, Self::Error>;
}

/// The new state of a row; `None` removes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowWrite {
    /// The row of the group.
    Group(GroupRow),
    /// A home.
    Home(HomeId, Box<Home>),
    /// A stream.
    Stream(StreamId, Option<MergedStream>),
    /// The consistency levels of a home's endpoints.
    Consistency(HomeId, HomeConsistency),
    /// A key's merged record. If it is removed, so are its envelopes. The storage maintains the index of
    /// [`MergedRecord::expires_at`].
    Record(RecordKey, Option<Box<MergedRecord>>),
    /// Adds a response envelope to a key. Its bytes came with the mutation.
    Envelope(RecordKey, Digest),
    /// A task. The storage maintains the index of open ones.
    Task(TaskId, Option<Box<Task>>),
    /// An entry of the conflict ledger.
    Entry(u64, Option<Box<LedgerEntry>>),
    /// The largest key time removed, in milliseconds since the Unix epoch.
    Horizon(TenantId, EndpointName, u64),
}

/// Rows that were read or changed, each with whether it was changed.
struct Overlay<K, V>(BTreeMap<K, (Option<V>, bool)>);

impl<K: Ord + Clone, V: Clone + PartialEq> Overlay<K, V> {
    const fn new() -> Self {
        Self(BTreeMap::new())
    }

    fn get<E>(&mut self, key: &K, read: impl FnOnce() -> Result<Option<V>, E>) -> Result<Option<V>, E> {
        if let Some((row, _)) = self.0.get(key) {
            return Ok(row.clone());
        }
        let row = read()?;
        self.0.insert(key.clone(), (row.clone(), false));
        Ok(row)
    }

    /// Stores a row. An unchanged row does not count as a change.
    fn put(&mut self, key: K, row: Option<V>) {
        if self.0.get(&key).is_none_or(|(known, _)| *known != row) {
            self.0.insert(key, (row, true));
        }
    }

    fn changed(self) -> impl Iterator<Item = (K, Option<V>)> {
        self.0.into_iter().filter(|(_, (_, changed))| *changed).map(|(key, (row, _))| (key, row))
    }
}

/// The state of a command while it is decided.
pub(super) struct WriteSet<'a, R> {
    rows: &'a R,
    /// Log time and limits of the entry.
    pub(super) context: GlobalContext,
    group: Overlay<(), GroupRow>,
    homes: Overlay<HomeId, Home>,
    streams: Overlay<StreamId, MergedStream>,
    consistency: Overlay<HomeId, HomeConsistency>,
    records: Overlay<RecordKey, MergedRecord>,
    tasks: Overlay<TaskId, Task>,
    entries: Overlay<u64, LedgerEntry>,
    horizons: Overlay<(TenantId, EndpointName), u64>,
    envelopes: BTreeMap<(RecordKey, Digest), ()>,
}

impl<'a, R: RowReader> WriteSet<'a, R> {
    pub(super) const fn new(rows: &'a R, context: GlobalContext) -> Self {
        Self {
            rows,
            context,
            group: Overlay::new(),
            homes: Overlay::new(),
            streams: Overlay::new(),
            consistency: Overlay::new(),
            records: Overlay::new(),
            tasks: Overlay::new(),
            entries: Overlay::new(),
            horizons: Overlay::new(),
            envelopes: BTreeMap::new(),
        }
    }

    pub(super) fn group(&mut self) -> Result<GroupRow, R::Error> {
        Ok(self.group.get(&(), || self.rows.group().map(Some))?.unwrap_or_default())
    }

    pub(super) fn put_group(&mut self, group: GroupRow) {
        self.group.put((), Some(group));
    }

    pub(super) fn home(&mut self, name: &HomeId) -> Result<Option<Home>, R::Error> {
        self.homes.get(name, || self.rows.home(name))
    }

    pub(super) fn put_home(&mut self, name: &HomeId, home: Home) {
        self.homes.put(name.clone(), Some(home));
    }

    /// Returns an empty stream if nothing of it was merged.
    pub(super) fn stream(&mut self, id: &StreamId) -> Result<MergedStream, R::Error> {
        Ok(self.streams.get(id, || self.rows.stream(id))?.unwrap_or_else(|| id.empty()))
    }

    pub(super) fn put_stream(&mut self, id: StreamId, stream: Option<MergedStream>) {
        self.streams.put(id, stream);
    }

    pub(super) fn consistency(&mut self, home: &HomeId) -> Result<HomeConsistency, R::Error> {
        Ok(self.consistency.get(home, || self.rows.consistency(home))?.unwrap_or_default())
    }

    pub(super) fn put_consistency(&mut self, home: &HomeId, contracts: HomeConsistency) {
        self.consistency.put(home.clone(), Some(contracts));
    }

    pub(super) fn record(&mut self, key: &RecordKey) -> Result<Option<MergedRecord>, R::Error> {
        self.records.get(key, || self.rows.record(key))
    }

    pub(super) fn put_record(&mut self, key: &RecordKey, record: Option<MergedRecord>) {
        self.records.put(key.clone(), record);
    }

    pub(super) fn put_envelope(&mut self, key: &RecordKey, digest: Digest) {
        self.envelopes.insert((key.clone(), digest), ());
    }

    pub(super) fn task(&mut self, id: TaskId) -> Result<Option<Task>, R::Error> {
        self.tasks.get(&id, || self.rows.task(id))
    }

    pub(super) fn put_task(&mut self, id: TaskId, task: Option<Task>) {
        self.tasks.put(id, task);
    }

    pub(super) fn entry(&mut self, sequence: u64) -> Result<Option<LedgerEntry>, R::Error> {
        self.entries.get(&sequence, || self.rows.entry(sequence))
    }

    pub(super) fn delete_entry(&mut self, sequence: u64) {
        self.entries.put(sequence, None);
    }

    /// Adds an entry to the conflict ledger.
    pub(super) fn append_entry(
        &mut self,
        key: &RecordKey,
        conflict: &Conflict,
        event: ConflictEvent,
    ) -> Result<(), R::Error> {
        let group = self.group()?;
        let sequence = group.ledger_next;
        let (task, subject) = (conflict.task, conflict.subject.clone());
        let entry = LedgerEntry { sequence, at: self.context.date(), key: key.clone(), task, subject, event };
        self.entries.put(sequence, Some(entry));
        self.put_group(GroupRow { ledger_next: sequence.saturating_add(1), ..group });
        Ok(())
    }

    /// Raises a horizon. It never falls.
    pub(super) fn raise_horizon(
        &mut self,
        tenant: &TenantId,
        endpoint: &EndpointName,
        time_ms: u64,
    ) -> Result<(), R::Error> {
        let place = (tenant.clone(), endpoint.clone());
        let known = self.horizons.get(&place, || self.rows.horizon(tenant, endpoint))?;
        if known.is_none_or(|known| known < time_ms) {
            self.horizons.put(place, Some(time_ms));
        }
        Ok(())
    }

    /// The changed rows, each kind ordered by key.
    pub(super) fn writes(self) -> Vec<RowWrite> {
        let mut writes = Vec::new();
        writes.extend(self.group.changed().filter_map(|((), group)| group.map(RowWrite::Group)));
        let homes = self.homes.changed().filter_map(|(name, home)| home.map(|home| (name, Box::new(home))));
        writes.extend(homes.map(|(name, home)| RowWrite::Home(name, home)));
        writes.extend(self.streams.changed().map(|(id, stream)| RowWrite::Stream(id, stream)));
        let contracts = self.consistency.changed().filter_map(|(home, contracts)| contracts.map(|row| (home, row)));
        writes.extend(contracts.map(|(home, row)| RowWrite::Consistency(home, row)));
        writes.extend(self.records.changed().map(|(key, record)| RowWrite::Record(key, record.map(Box::new))));
        writes.extend(self.envelopes.into_keys().map(|(key, digest)| RowWrite::Envelope(key, digest)));
        writes.extend(self.tasks.changed().map(|(id, task)| RowWrite::Task(id, task.map(Box::new))));
        writes.extend(self.entries.changed().map(|(sequence, entry)| RowWrite::Entry(sequence, entry.map(Box::new))));
        let horizons = self.horizons.changed().filter_map(|(place, time)| time.map(|time| (place, time)));
        writes.extend(horizons.map(|((tenant, endpoint), time)| RowWrite::Horizon(tenant, endpoint, time)));
        writes
    }
}

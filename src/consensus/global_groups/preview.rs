//! What a replica that is behind learns ahead of its log: the homes and streams that its leader has applied. They are a
//! few rows, while the entries or the snapshot before them can take hours.
//!
//! A preview is committed state, as another node of the region might have applied it. It comes without the merged records,
//! so it says where calls go and what to replicate, and no grant rests on it.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use tokio::time::timeout;

use super::Replica;
use crate::base::clock;
use crate::base::ids::HomeId;
use crate::base::peer_proto::v1::preview_reply::Row;
use crate::base::peer_proto::v1::{PreviewReply, PreviewRequest};
use crate::consensus::peers::Peers;
use crate::consensus::state_machine::GlobalHomes;
use crate::rules::multi_region::state::{Home, MergedStream, StreamId};
use crate::storage::codec::keys::global as keys;
use crate::storage::codec::multi_region as codec;
use crate::storage::store::StoreError;

/// How long the leader may take to reply, on a link that is busy with what this node lacks.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The homes and streams of a global group at a position that this node has not applied.
pub(crate) struct Preview {
    position: u64,
    homes: GlobalHomes,
    streams: Vec<(StreamId, MergedStream)>,
}

impl Preview {
    /// A home.
    #[must_use]
    pub(crate) fn home(&self, name: &HomeId) -> Option<&Home> {
        self.homes.get(name)
    }

    /// How far a stream is merged.
    #[must_use]
    pub(crate) fn stream(&self, id: &StreamId) -> MergedStream {
        self.streams.iter().find(|(other, _)| other == id).map_or_else(|| id.empty(), |(_, merged)| *merged)
    }

    fn decode(reply: PreviewReply) -> Option<Self> {
        let home = |row: Row| Some((keys::parse_home(&row.key)?, codec::decode_home(row.value).ok()?));
        let stream = |row: Row| Some((keys::parse_stream(&row.key)?, codec::decode_stream(row.value).ok()?));
        Some(Self {
            position: reply.position,
            homes: reply.homes.into_iter().map(home).collect::<Option<_>>()?,
            streams: reply.streams.into_iter().map(stream).collect::<Option<_>>()?,
        })
    }
}

impl Replica {
    /// The preview, while this node is behind and reaches the leader.
    #[must_use]
    pub(crate) fn preview(&self) -> Option<Arc<Preview>> {
        let preview = self.preview.read().unwrap_or_else(PoisonError::into_inner).clone();
        preview.filter(|preview| preview.position > self.group().position())
    }

    /// A home in the preview, if it has begun an epoch there that this node has not applied.
    #[must_use]
    pub(crate) fn later_home(&self, name: &HomeId) -> Option<Home> {
        let preview = self.preview()?;
        let applied = self.group().homes().get(name).map(|home| home.epoch);
        preview.home(name).filter(|home| Some(home.epoch) > applied).cloned()
    }

    /// The applied homes and streams, for a node that is behind.
    ///
    /// # Errors
    /// If the disk fails or its data is damaged.
    pub(crate) fn preview_for_peer(&self) -> Result<PreviewReply, StoreError> {
        let (state, streams) = (self.group().state(), self.streams()?);
        let row = |key: Vec<u8>, value: Vec<u8>| Row { key: key.into(), value: value.into() };
        let homes = state.global_homes.iter().map(|(name, home)| row(keys::home(name), codec::encode_home(home)));
        let streams = streams.iter().map(|(id, merged)| row(keys::stream(id), codec::encode_stream(merged)));
        Ok(PreviewReply { position: state.position(), homes: homes.collect(), streams: streams.collect() })
    }

    /// Replaces the preview. A node that is cut off again has none, and so replays what it has itself.
    pub(crate) async fn refresh_preview(&self, peers: &Peers) {
        let fetch = async {
            let leader = self.group().leader().leader.filter(|_| self.group().is_behind())?;
            let request = PreviewRequest { partition: self.group().partition().0.into() };
            let reply = timeout(TIMEOUT, peers.client(leader)?.preview(request)).await.ok()?.ok()?;
            Preview::decode(reply.into_inner()).map(Arc::new)
        };
        let fetched = fetch.await;
        *self.preview.write().unwrap_or_else(PoisonError::into_inner) = fetched;
    }
}

/// Refreshes the preview of a replica for as long as the node runs.
pub(super) async fn maintain(replica: Replica, peers: Arc<Peers>) {
    loop {
        clock::beat(clock::BEAT).await;
        replica.refresh_preview(&peers).await;
    }
}

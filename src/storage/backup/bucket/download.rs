//! Reads a backup in a bucket as an archive, so that it is verified and unpacked like a file.

use std::io::{self, Read};

use bytes::{Buf as _, Bytes};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::runtime::Handle;

use super::{Bucket, BucketError};
use crate::base::limits;
use crate::storage::backup::writer::write_end;
use crate::storage::backup::{header, padding};

/// Reads a stream of bytes on a thread that may block.
pub(crate) struct StreamReader {
    parts: BoxStream<'static, io::Result<Bytes>>,
    rest: Bytes,
    runtime: Handle,
}

impl StreamReader {
    /// Another thread has to drive `runtime`.
    #[must_use]
    pub(crate) fn new(parts: BoxStream<'static, io::Result<Bytes>>, runtime: Handle) -> Self {
        Self { parts: parts.fuse().boxed(), rest: Bytes::new(), runtime }
    }
}

impl Read for StreamReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty()
            && let Some(part) = self.runtime.block_on(self.parts.try_next())?
        {
            self.rest = part;
        }
        (&mut self.rest).reader().read(buffer)
    }
}

impl Bucket {
    /// The archive of a backup. Its objects are fetched while it is read.
    ///
    /// # Errors
    /// If its index is missing or damaged, or the provider fails.
    pub(crate) fn archive(&self, backup: &str) -> Result<StreamReader, BucketError> {
        let index = self.index(backup)?;
        let damaged = |_| BucketError::Damaged(self.url_of(backup));
        // Each object, with the padding and the headers before it.
        let mut objects = Vec::new();
        let mut between = Vec::new();
        for stored in &index.files {
            between.extend(header(&stored.file.name, stored.file.bytes).map_err(damaged)?.as_bytes());
            objects.extend(stored.objects().map(|object| (std::mem::take(&mut between), object)));
            between.resize(between.len() + padding(stored.file.bytes), 0);
        }
        write_end(&index.into_manifest(), &mut between).map_err(damaged)?;
        let bucket = self.clone();
        let fetches = stream::iter(objects).map(move |(before, (name, bytes))| {
            let bucket = bucket.clone();
            async move {
                let object = bucket.fetch(&name).await.map_err(io::Error::other)?;
                match object.len() as u64 == bytes {
                    true => Ok(stream::iter([Ok(before.into()), Ok(object)])),
                    false => Err(io::Error::other(BucketError::Damaged(bucket.url_of(&name)))),
                }
            }
        });
        let parts = fetches.buffered(limits::BUCKET_REQUESTS).try_flatten().chain(stream::iter([Ok(between.into())]));
        Ok(StreamReader::new(parts.boxed(), self.runtime.clone()))
    }
}

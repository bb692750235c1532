//! Uploads an object in parts. It appears only when it is committed.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use object_store::aws::AmazonS3;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStoreExt as _};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{PART_BYTES, PARTS_IN_FLIGHT, RETRY_FIRST_FOR, failed};
use crate::Upload;

/// The slowest link that is supported: a quarter of a megabit.
const BYTES_PER_S_MIN: u32 = 32 << 10;
/// The parts in flight share that link.
pub(super) const PART_WITHIN: Duration =
    Duration::from_secs(PART_BYTES * PARTS_IN_FLIGHT as u64 / BYTES_PER_S_MIN as u64);

pub(crate) struct Multipart {
    /// `None` after the commit.
    upload: Option<Box<dyn MultipartUpload>>,
    in_flight: JoinSet<object_store::Result<()>>,
    /// The parts that are not sent yet. All but the last are full.
    waiting: VecDeque<Vec<u8>>,
    part_bytes: usize,
    store: AmazonS3,
    key: Path,
    runtime: Arc<Runtime>,
}

/// Whether the server refuses a part for its lack of a checksum. The trial is aborted, so it leaves no object.
pub(super) async fn needs_checksum(store: &AmazonS3, key: &Path) -> bool {
    let trial = async {
        let mut upload = store.put_multipart(key).await?;
        let sent = upload.put_part(vec![0].into()).await;
        // If this fails, a lifecycle rule removes the byte.
        let _ = upload.abort().await;
        sent
    };
    // The real upload reports any other failure.
    trial.await.is_err_and(|error| {
        let text = error.to_string().to_ascii_lowercase();
        let (_, response) = text.split_once("status code").unwrap_or_default();
        ["checksum", "content-md5", "object lock"]
            .iter()
            .any(|it| response.contains(it))
    })
}

impl Multipart {
    pub(super) fn begin(
        runtime: Arc<Runtime>,
        store: AmazonS3,
        key: Path,
        part_bytes: usize,
    ) -> io::Result<Self> {
        let upload = runtime.block_on(store.put_multipart(&key));
        Ok(Self {
            upload: Some(upload.map_err(|error| failed(&error))?),
            in_flight: JoinSet::new(),
            waiting: VecDeque::new(),
            part_bytes,
            store,
            key,
            runtime,
        })
    }

    /// Sends waiting parts until `left` remain. Cancel safe.
    async fn send(&mut self, left: usize) -> io::Result<()> {
        while self.waiting.len() > left {
            self.until_in_flight(PARTS_IN_FLIGHT - 1).await?;
            let upload = self.upload.as_mut().expect("a commit consumes the upload");
            let part = self.waiting.pop_front().expect("one is waiting");
            self.in_flight.spawn(upload.put_part(part.into()));
        }
        Ok(())
    }

    async fn until_in_flight(&mut self, count: usize) -> io::Result<()> {
        while self.in_flight.len() > count
            && let Some(sent) = self.in_flight.join_next().await
        {
            sent?.map_err(|error| failed(&error))?;
        }
        Ok(())
    }
}

impl Write for Multipart {
    /// A node abandons a client that reads nothing for two minutes, and on a slow link no part ends that soon. So while all parts are in
    /// flight, this still accepts bytes at the rate of the slowest link, for as many parts again.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self
            .waiting
            .back()
            .is_none_or(|it| it.len() == self.part_bytes)
        {
            self.waiting.push_back(Vec::new());
        }
        let part = self.waiting.back_mut().expect("one was added");
        let count = bytes.len().min(self.part_bytes - part.len());
        part.extend(&bytes[..count]);
        let patience = Duration::from_secs(count as u64) / BYTES_PER_S_MIN;
        Arc::clone(&self.runtime).block_on(async {
            self.send(PARTS_IN_FLIGHT + 1).await?;
            timeout(patience, self.send(1)).await.unwrap_or(Ok(()))?;
            Ok(count)
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Upload for Multipart {
    fn commit(mut self: Box<Self>) -> io::Result<()> {
        Arc::clone(&self.runtime).block_on(async {
            self.send(0).await?;
            self.until_in_flight(0).await?;
            // Not every server has conditional writes, so this leaves the time of one request for a collision.
            if self.store.head(&self.key).await.is_ok() {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            let upload = self.upload.as_mut().expect("a commit consumes the upload");
            upload.complete().await.map_err(|error| failed(&error))?;
            self.upload = None;
            Ok(())
        })
    }
}

impl Drop for Multipart {
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            self.runtime.block_on(async {
                self.in_flight.shutdown().await;
                // If this fails, the parts stay invisible until a lifecycle rule of the bucket removes them.
                let _ = timeout(RETRY_FIRST_FOR, upload.abort()).await;
            });
        }
    }
}

//! Uploads a snapshot in parts, so that a failure repeats only one part. It needs disk space only if memory is tight.

use bytes::Bytes;
use lograft_actor::pace::Pace;
use lograft_admission::spool::Spool;
use lograft_kv::{BlockCheck, Store, StoreCheck};
use lograft_node::Event;
use lograft_os::clock::unix_time_ms;
use lograft_runtime::tasks::blocking;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::LogIndex;
use tokio::time::sleep;
use tracing::info;

use super::{PAUSE, Uploader};
use crate::Error;
use crate::link::Link;
use crate::object::{Head, Label, MANIFESTS, Object, Point, Series};

/// The rate limit, before compression. It leaves most of a core to the requests.
const BYTES_PER_SECOND: u64 = 64 << 20;
const ATTEMPTS: usize = 3;

/// What precedes a snapshot in its series.
#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    /// Objects that end with the same state, and with this link.
    AfterChunks(Point, Link),
    /// The entries after this index were never uploaded.
    AfterGap(LogIndex),
}

/// Uploads `store`, and checks it against its hash on the way.
pub(super) async fn upload(
    uploader: &Uploader,
    series: &Series,
    header: SnapshotHeader,
    store: Store,
    start: Start,
) -> Result<Point, Error> {
    let (time_ms, link, restart_after) = match start {
        Start::AfterChunks(end, link) => (end.time_ms, link, None),
        Start::AfterGap(index) if store.time_ms() == 0 => (unix_time_ms(), Link::begin(), Some(index)),
        Start::AfterGap(index) => (store.time_ms().min(unix_time_ms()), Link::begin(), Some(index)),
    };
    let at = Point { index: header.last.index, revision: header.revision, time_ms };
    let upload = rand::random::<u32>().into();
    let mut head = Head::with_state(header.last.term, &store);
    head.link = Some(link);

    let parts = spool_parts(uploader, store);
    let (parts, entry_hash) = parts.wait_for(uploader.entry_hash(at.index)).await.map_err(Error::node)?;
    head.entry_hash = entry_hash;

    let mut paths = Vec::new();
    let store_all = async {
        upload_parts(uploader, series, &header, parts, upload, &mut paths).await?;
        let label = Label::Manifest { at, upload, parts: paths.len() as u64, restart_after };
        let (manifest, data) = series.encode(label, &head, &[]);
        paths.push(series.path(&manifest));
        put(series, (manifest, data)).await.map(|()| manifest)
    };
    let manifest = match store_all.await {
        Ok(manifest) => manifest,
        Err(error) => {
            // Otherwise, repeated attempts could fill the bucket. What remains expires later.
            while let Some(path) = paths.pop()
                && series.bucket.delete(path).await.is_ok()
            {}
            return Err(error);
        }
    };

    series.fetch(manifest).await?;
    if series.list(MANIFESTS, at.index).await?.iter().all(|listed| listed.label != manifest.label) {
        return Err(Error::Corrupt("the target has accepted a snapshot, but does not list it".to_owned()));
    }
    info!(%series, %at, keys = header.keys, "uploaded a snapshot to the backup");
    Ok(at)
}

/// Divides the store's lines into parts. Consumes the store, so that the lines release the history as they pass it.
fn spool_parts(uploader: &Uploader, store: Store) -> Spool {
    let part_bytes = uploader.object_bytes();
    let mut lines = store.lines();
    let parts = std::iter::from_fn(move || {
        let mut body = Vec::new();
        while body.len() < part_bytes && lines.next(&mut body) > 0 {}
        (!body.is_empty()).then_some(body)
    });

    let dir = uploader.data_dir.clone();
    let old_states = uploader.node.admission().old_states.clone();
    Spool::new(Box::new(parts.map(Ok)), store.size_bytes(), dir, uploader.max_memory_bytes, old_states)
}

async fn upload_parts(
    uploader: &Uploader,
    series: &Series,
    header: &SnapshotHeader,
    mut parts: Spool,
    upload: u64,
    paths: &mut Vec<String>,
) -> Result<(), Error> {
    let mut check = StoreCheck::default();
    let mut pace = Pace::new(BYTES_PER_SECOND);
    let part_bytes = uploader.object_bytes() as u64;
    let is_intact = loop {
        let label = Label::Part { index: header.last.index, upload, number: paths.len() as u64 };
        let own = series.clone();
        let head = Head::new(header.last.term);
        let part;
        (part, parts, check) = blocking(move || {
            let part = parts.next_chunk().map_err(Error::node)?.map(|body| {
                BlockCheck::parse(&body)
                    .and_then(|block| check.add(block))
                    .map(|()| own.encode(label, &head, &body))
            });
            Ok::<_, Error>((part, parts, check))
        })
        .await?;
        match part {
            Some(Ok(part)) => {
                paths.push(series.path(&part.0));
                let sent;
                (parts, sent) = parts.wait_for(put(series, part)).await.map_err(Error::node)?;
                sent?;
                sleep(pace.pause_after(part_bytes)).await;
            }
            Some(Err(_)) => break false,
            None => break check.state_hash(header.revision).is_ok_and(|hash| hash == header.state_hash),
        }
    };
    // This may be the last reference to many old values.
    blocking(move || drop(parts)).await;
    if !is_intact {
        uploader.node.report_corruption(Event::StateCorrupt).await.map_err(Error::node)?;
        return Err(Error::node("the state of this node is corrupt"));
    }
    Ok(())
}

async fn put(series: &Series, (object, data): (Object, Bytes)) -> Result<(), Error> {
    let path = series.path(&object);
    for _ in 1..ATTEMPTS {
        if series.bucket.put(path.clone(), data.clone()).await.is_ok() {
            return Ok(());
        }
        sleep(PAUSE / 2).await;
    }
    Ok(series.bucket.put(path, data).await?)
}

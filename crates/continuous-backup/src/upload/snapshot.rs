//! Uploads a snapshot straight from memory, in parts, so that it needs no disk space and a failure repeats only one part.

use bytes::Bytes;
use lograft_actor::snapshot_files::Pace;
use lograft_actor::tasks::blocking;
use lograft_kv::{BlockCheck, Store, StoreCheck};
use lograft_node::Event;
use lograft_os::clock::unix_time_ms;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::LogIndex;
use tokio::time::sleep;
use tracing::info;

use super::{PAUSE, Uploader};
use crate::Error;
use crate::link::Link;
use crate::object::{Head, Label, MANIFESTS, OBJECT_BYTES, Object, Point, Series};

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
    head.entry_hash = uploader.entry_hash(at.index).await;
    let mut paths = Vec::new();
    let store_all = async {
        upload_parts(uploader, series, &header, store, upload, &mut paths).await?;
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

async fn upload_parts(
    uploader: &Uploader,
    series: &Series,
    header: &SnapshotHeader,
    store: Store,
    upload: u64,
    paths: &mut Vec<String>,
) -> Result<(), Error> {
    let (mut lines, mut check, mut pace) =
        (store.lines(), StoreCheck::default(), Pace::new(BYTES_PER_SECOND));
    // The lines release the history as they pass it.
    drop(store);
    let is_intact = loop {
        let label = Label::Part { index: header.last.index, upload, number: paths.len() as u64 };
        let (own, head) = (series.clone(), Head::new(header.last.term));
        let part;
        (part, lines, check) = blocking(move || {
            let mut body = Vec::new();
            while body.len() < OBJECT_BYTES && lines.next(&mut body) > 0 {}
            let part = (!body.is_empty()).then(|| {
                BlockCheck::parse(&body)
                    .and_then(|block| check.add(block))
                    .map(|()| own.encode(label, &head, &body))
            });
            (part, lines, check)
        })
        .await;
        match part {
            Some(Ok(part)) => {
                paths.push(series.path(&part.0));
                let mut held = Some(lines);
                uploader.node.feed().holding(&mut held, put(series, part)).await?;
                lines = held.ok_or_else(Error::short_of_memory)?;
                sleep(pace.pause_after(OBJECT_BYTES as u64)).await;
            }
            Some(Err(_)) => break false,
            None => break check.state_hash(header.revision).is_ok_and(|hash| hash == header.state_hash),
        }
    };
    // This may be the last reference to many old values.
    blocking(move || drop(lines)).await;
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

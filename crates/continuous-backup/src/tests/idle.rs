//! What an uploader asks of its bucket while nobody writes, on a paused clock.

use std::collections::BTreeMap;
use std::future::ready;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_actor::testing::{self, CLUSTER, NODE};
use lograft_os::clock::unix_time_ms;
use lograft_storage::{HostOs, Log, LogOptions};
use lograft_types::Identity;
use tokio::sync::watch;
use tokio::time::sleep;

use super::*;
use crate::bucket::{Bucket, Listed, Pending};

/// A bucket in memory that counts its listings. A directory works on threads, which a paused clock does not wait for.
#[derive(Debug, Default)]
struct Counting {
    objects: Mutex<BTreeMap<String, Bytes>>,
    listings: AtomicU32,
}

impl Bucket for Counting {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        self.objects.lock().unwrap().insert(path, data);
        ready(Ok(())).boxed()
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        ready(self.objects.lock().unwrap().get(&path).cloned().ok_or(ErrorKind::NotFound.into())).boxed()
    }

    fn delete(&self, path: String) -> Pending<()> {
        self.objects.lock().unwrap().remove(&path);
        ready(Ok(())).boxed()
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<Listed>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        let objects = self.objects.lock().unwrap();
        let listed = objects.iter().filter_map(|(path, data)| {
            let (parent, name) = path.rsplit_once('/')?;
            let listed =
                Listed { name: name.to_owned(), size_bytes: data.len() as u64, stored_ms: unix_time_ms() };
            (parent == dir && listed.name > after).then_some(listed)
        });
        ready(Ok(listed.collect())).boxed()
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.listings.fetch_add(1, Ordering::Relaxed);
        let objects = self.objects.lock().unwrap();
        let mut names: Vec<_> =
            objects.keys().filter_map(|path| Some(path.split_once('/')?.0.to_owned())).collect();
        names.dedup();
        ready(Ok(names)).boxed()
    }
}

#[derive(Debug)]
struct Alone;

impl Members for Alone {
    fn retentions(&self) -> BoxFuture<'_, Vec<Option<BackupRetention>>> {
        async { Vec::new() }.boxed()
    }

    fn any_has_key(&self) -> BoxFuture<'_, bool> {
        async { false }.boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn an_idle_leader_lists_its_bucket_only_every_few_minutes() {
    let data = tempfile::tempdir().unwrap();
    let identity = Identity { cluster: CLUSTER, node: NODE };
    let (log, _) = Log::open(HostOs, data.path(), identity, LogOptions::default(), EntryId::ORIGIN).unwrap();
    let (node, script) = testing::node(Default::default());
    script.settle(1);
    script.exports(store(3));
    let bucket = Arc::new(Counting::default());
    let (reporter, status) = Reporter::new(Default::default());
    let uploader = Uploader {
        node,
        log: log.reader(),
        max_memory_bytes: None,
        data_dir: data.path().to_owned(),
        bucket: Arc::clone(&bucket) as _,
        retention: Duration::from_hours(24),
        key_file: None,
        members: Arc::new(Alone),
        reporter,
    };
    let (_stop, stopping) = watch::channel(());
    tokio::spawn(uploader.run(Keys::default(), stopping));

    sleep(Duration::from_mins(10)).await;
    assert_eq!(status.borrow().revision, Revision::new(4), "{:?}", status.borrow());
    bucket.listings.store(0, Ordering::Relaxed);
    sleep(Duration::from_mins(20)).await;

    // Of the 600 rounds in this time, two may look at the bucket. So does the expiry, and a look takes several listings.
    let listings = bucket.listings.load(Ordering::Relaxed);
    assert!((1..=20).contains(&listings), "{listings} listings; {:?}", status.borrow());
}

//! A bucket that is slow, fails, and stores parts of objects. Its clock is right.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use lograft_continuous_backup::bucket::{Bucket, Listed, Pending};
use lograft_fuzz_helpers::chance::Chance;
use tokio::task;

use super::true_time_ms;
use crate::{locked, sleep_ms};

#[derive(Clone, Debug)]
pub(super) struct FaultyBucket(pub(super) Arc<Mutex<Objects>>);

#[derive(Debug)]
pub(super) struct Objects {
    /// Each with its date.
    pub(super) stored: BTreeMap<String, (Bytes, u64)>,
    chance: Chance,
    pub(super) failure_percent: u64,
    has_whole_snapshot: bool,
    /// The tasks that last listed the snapshots before any upload had finished.
    found_no_snapshot: BTreeSet<task::Id>,
    /// The indexes of the snapshots that those tasks have begun. They saw no backup to continue, although a deposed
    /// leader may have finished its own first snapshot since their listing.
    pub(super) first_snapshots: Vec<u64>,
}

impl Objects {
    fn attempt(&mut self) -> io::Result<()> {
        if self.chance.percent(self.failure_percent) { Err(io::Error::other("injected")) } else { Ok(()) }
    }
}

impl FaultyBucket {
    pub(super) fn new(chance: Chance) -> Self {
        let objects = Objects {
            stored: BTreeMap::new(),
            chance,
            failure_percent: 0,
            has_whole_snapshot: false,
            found_no_snapshot: BTreeSet::new(),
            first_snapshots: Vec::new(),
        };
        Self(Arc::new(Mutex::new(objects)))
    }

    /// An operation can fail before or after it takes effect.
    fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Objects) -> io::Result<T> + Send + 'static,
    ) -> Pending<T> {
        let objects = Arc::clone(&self.0);
        Box::pin(async move {
            let is_slow = locked(&objects).attempt().is_err();
            let delay_ms = locked(&objects).chance.below(if is_slow { 3_000 } else { 20 });
            sleep_ms(delay_ms).await;
            let mut objects = locked(&objects);
            objects.attempt()?;
            let result = work(&mut objects)?;
            objects.attempt().map(|()| result)
        })
    }
}

impl Bucket for FaultyBucket {
    fn put(&self, path: String, data: Bytes) -> Pending<()> {
        if let Some((_, name)) = path.split_once("/parts/")
            && locked(&self.0).found_no_snapshot.contains(&task::id())
        {
            let index = name.split_once('-').and_then(|(index, _)| index.parse().ok());
            locked(&self.0).first_snapshots.push(index.expect("a name should begin with an index"));
        }
        self.run(move |objects| {
            objects
                .stored
                .entry(path.clone())
                .or_insert_with(|| (data.slice(..data.len() / 2), true_time_ms()));
            objects.attempt()?;
            objects.has_whole_snapshot |= path.contains("/snapshots/");
            objects.stored.insert(path, (data, true_time_ms()));
            Ok(())
        })
    }

    fn get(&self, path: String) -> Pending<Bytes> {
        self.run(move |objects| {
            objects.stored.get(&path).map(|(data, _)| data.clone()).ok_or(io::ErrorKind::NotFound.into())
        })
    }

    fn delete(&self, path: String) -> Pending<()> {
        self.run(move |objects| {
            objects.stored.remove(&path);
            Ok(())
        })
    }

    fn list(&self, dir: String, after: String) -> Pending<Vec<Listed>> {
        let caller = task::id();
        self.run(move |objects| {
            if dir.ends_with("/snapshots") {
                if objects.has_whole_snapshot {
                    objects.found_no_snapshot.remove(&caller);
                } else {
                    objects.found_no_snapshot.insert(caller);
                }
            }

            let later = objects.stored.range(format!("{dir}/{after}")..);
            Ok(later
                .map_while(|(path, (data, stored_ms))| {
                    let name = path.strip_prefix(&dir)?[1..].to_owned();
                    Some(Listed { name, size_bytes: data.len() as u64, stored_ms: *stored_ms })
                })
                .collect())
        })
    }

    fn directories(&self) -> Pending<Vec<String>> {
        self.run(|objects| {
            let mut dirs: Vec<_> =
                objects.stored.keys().filter_map(|path| Some(path.split_once('/')?.0.to_owned())).collect();
            dirs.dedup();
            Ok(dirs)
        })
    }
}

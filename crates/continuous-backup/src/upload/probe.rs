//! Lets a member that does not upload check that it could take over: it reaches the target, has a key, and sees what the
//! leader has uploaded.

use std::time::Duration;

use lograft_types::Revision;
use lograft_types::uploads::BackupTask;
use tokio::time::{Instant, sleep};

use super::{LONGEST_IDLE_LISTING, Uploader};
use crate::Error;
use crate::catalog::Catalog;
use crate::object::Series;

/// The shortest pause between two probes. It is twice the time in which a write must reach the backup.
const PERIOD: Duration = Duration::from_secs(20);

pub(super) async fn run(uploader: Uploader, series: Series) {
    let mut expected = Revision::default();
    // The revision that the last probe has found, if it has succeeded, and when.
    let mut found: Option<(Revision, Instant)> = None;
    while let Ok(node) = uploader.node.status().await {
        let mut pause = PERIOD;
        if found.is_none_or(|(revision, at)| revision < expected || at.elapsed() >= LONGEST_IDLE_LISTING) {
            let probed = uploader.list(&series).await.and_then(|(catalog, rest)| {
                pause = pause.max(rest);
                check(&catalog, expected)
            });
            uploader.reporter.record(BackupTask::Probe, &probed);
            found = probed.ok().map(|revision| (revision, Instant::now()));
        }
        expected = node.header.revision;
        sleep(pause).await;
    }
}

fn check(catalog: &Catalog, expected: Revision) -> Result<Revision, Error> {
    let seen = catalog.end().revision;
    if seen >= expected {
        return Ok(seen);
    }
    let found =
        if seen == Revision::default() { "no backup".to_owned() } else { format!("only revision {seen}") };
    Err(Error::NotFound(format!(
        "it finds {found} there, long after revision {expected}: the uploads lag, or the members do not share this target"
    )))
}

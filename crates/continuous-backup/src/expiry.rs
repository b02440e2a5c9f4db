//! Removes what no point in the retention window needs.

use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_actor::tasks::blocking;
use lograft_types::LogIndex;

use crate::Error;
use crate::catalog::Catalog;
use crate::object::{CHUNKS, Label, MANIFESTS, PARTS, Series, sort_key};

const CONCURRENT_DELETES: usize = 8;

/// Removes everything before the newest snapshot that is at least as old as `since_ms`, if that snapshot is intact.
/// Does nothing if its index is `done`. Returns that index.
pub(crate) async fn expire(series: Series, since_ms: u64, done: LogIndex) -> Result<LogIndex, Error> {
    let manifests = series.list(MANIFESTS, LogIndex::ZERO).await?;
    let parts = series.list(PARTS, LogIndex::ZERO).await?;
    let catalog = Catalog { manifests, parts, chunks: Vec::new(), series: series.clone() };
    let old = catalog.manifests.iter().take_while(|manifest| manifest.label.point().time_ms <= since_ms);
    let base = old.filter(|manifest| catalog.parts_of(manifest).is_ok()).last();
    let Some(base) = base.copied().filter(|base| base.index() != done) else { return Ok(done) };
    for object in [vec![base], catalog.parts_of(&base)?].concat() {
        series.read(object, |_, _| Ok(())).await?;
    }
    for (dir, end) in [(MANIFESTS, base.index()), (PARTS, base.index()), (CHUNKS, base.index().next())] {
        let names = series.bucket.list(format!("{series}/{dir}"), sort_key(LogIndex::ZERO)).await?;
        let is_expired = move |path: &String| {
            Label::parse(path).is_some_and(|(label, _, rest)| {
                label.point().index < end && (rest.is_empty() || is_temporary(rest))
            })
        };
        let expired: Vec<_> = blocking(move || {
            names.into_iter().map(|(name, _)| format!("{dir}/{name}")).filter(is_expired).collect()
        })
        .await;
        stream::iter(expired)
            .map(|path| series.bucket.delete(format!("{series}/{path}")))
            .buffer_unordered(CONCURRENT_DELETES)
            .try_collect::<()>()
            .await?;
    }
    Ok(base.index())
}

/// Whether a name has the suffix of a file that a crash has left in a directory.
fn is_temporary(suffix: &str) -> bool {
    let random = suffix.strip_prefix('.').and_then(|rest| rest.strip_suffix(".tmp"));
    random.is_some_and(|random| random.len() == 8 && u32::from_str_radix(random, 16).is_ok())
}

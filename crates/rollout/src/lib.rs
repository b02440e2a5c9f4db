//! The state of a rollout, for its instances and for those who watch it: the command line and the web console.
//!
//! [`board`] is what the instances of `lograft exec --rollout` share, and [`progress`] sums that up. Their decisions are
//! in `src/cli/configuration/rollout`.

#![forbid(unsafe_code)]

pub mod board;
pub mod progress;

use futures_util::TryStreamExt;
use lograft_import::{Listing, Store, StoreError, Stored, list};
use lograft_types::{Reason, quote};

use board::{Board, Keys, Layers, Version};
use progress::Progress;

/// Parses the name of a rollout.
///
/// # Errors
/// Fails if it is empty or has a slash, with which the keys of one rollout could lie among those of another.
pub fn parse_name(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains('/') {
        return Err("expected a name without a slash, such as prod-api");
    }
    Ok(text.to_owned())
}

/// Reads the keys of a rollout.
///
/// # Errors
/// Fails if the store does, or there is no such rollout.
pub async fn read_board<S: Store>(store: &S, name: &str) -> Result<Board, S::Error> {
    let invalid = |why| S::Error::with_reason(Reason::InvalidRequest, why);
    let keys = Keys::new(name);
    let stored: Vec<Stored> = list(store, keys.folder.as_bytes(), 0, Listing::Pairs).try_collect().await?;
    let pairs = stored.iter().map(|pair| (&pair.key[..], &pair.value[..], pair.revision));
    let board = Board::parse(&keys, pairs).map_err(invalid)?;
    if board.prefix().is_none() {
        return Err(invalid(format!(
            "there is no rollout {}: `lograft exec --rollout` creates it",
            quote(name)
        )));
    }
    Ok(board)
}

/// Reads how far a rollout has come.
///
/// # Errors
/// As for [`read_board`].
pub async fn read_progress<S: Store>(store: &S, name: &str) -> Result<Progress, S::Error> {
    // The settings are read last, so that a change which the instances have not noticed yet counts as unfinished.
    let board = read_board(store, name).await?;
    let base = read_version(store, board.prefix().unwrap_or_default()).await?;
    let mut present = Layers { base, ..Layers::default() };
    for prefix in board.overrides() {
        present.overrides.insert(prefix.clone(), read_version(store, prefix).await?);
    }
    Ok(board.progress(&present))
}

async fn read_version<S: Store>(store: &S, prefix: &str) -> Result<Version, S::Error> {
    let mut version = Version::default();
    let mut keys = list(store, prefix.as_bytes(), 0, Listing::Keys);
    while let Some(key) = keys.try_next().await? {
        version.add(key.revision);
    }
    Ok(version)
}

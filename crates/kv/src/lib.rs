//! The key-value state machine: the commands in log entries ([`Command`]), the map that they change ([`Store`]), and
//! its snapshot encoding ([`StoreLines`], [`StoreBlock`]). The store also keeps a bounded history, from which it reads
//! past revisions ([`Store::get_at`]) and from which [`Watcher`] computes the events to send to a watch.
//!
//! Applying is deterministic (Raft §2): the same entries in the same order give the same map, the same revisions and
//! the same [`Store::state_hash`] on every node. So nothing here depends on a clock, randomness, or a seeded iteration
//! order. An entry that cannot be decoded is an error that must stop the node: if one node skipped it and another did
//! not, their maps would differ.
//!
//! Caveats: key and value sizes are checked by the API layer, not here. All data is held in memory.

#![forbid(unsafe_code)]

mod access;
mod command;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod history;
mod leases;
mod line;
mod map;
mod requests;
mod schemas;
mod store;
#[cfg(test)]
mod testing;
mod text;
mod tombstones;
mod watcher;

pub use access::federation::{
    Binding, ClaimRule, Federation, FederationChange, Issuer, IssuerMetadata, KeySource, MAX_ISSUERS,
    OidcClient, PublicKey, SignIn,
};
pub use access::{
    Access, AccessChange, ExternalUser, KeyPermission, LimitedClient, Login, MAX_ACCESS_BYTES,
    MAX_RATE_LIMITS, PermissionRules, Privilege, ROOT, RateLimit, Resources, Role, Subject, Token, User,
    owner_id,
};
pub use command::annotation::{Annotation, Check};
pub use command::effect::{Effect, KeyValue, OpEffect, Outcome, Page, Refusal, TxnEffect, VersionedValue};
pub use command::json::raw::entry_as_json;
pub use command::json::time::{MAX_TIME_BYTES, time_of, with_time};
pub use command::selection::{KeyRange, Revisions, Selection, Sort, containing, joined};
pub use command::txn::{
    ChangedTwice, Compare, CompareTarget, LARGE_PAIR_BYTES, MAX_LARGE_RETURNED_BYTES, MAX_RETURNED_BYTES,
    MAX_TOUCHED_KEYS, Op, Operand, Ordering, Txn,
};
pub use command::{Command, CommandError, RequestId, UserRef};
pub use history::changeset::{Author, DeleteCause, Metadata, Version};
pub use history::retention::{
    MIN_OLD_HISTORY_BYTES, MIN_RECENT_HISTORY_BYTES, PROTECTED_HISTORY_MS, RECENT_HISTORY_MS,
};
pub use history::{Compacted, HistoryStatus};
pub use leases::MAX_LEASE_KEYS;
pub use leases::types::{Attachment, Checkpoint, Label, Lease, RemainingTtl};
pub use line::change::Purge;
pub use line::parse::LineError;
pub use map::key::Key;
pub use map::ordered_map::Usage;
pub use map::repack::{RepackCursor, RepackPause};
pub use map::stored_value::{StoredValue, ValueHeader};
pub use requests::{MAX_REQUESTS, MAX_REQUESTS_BYTES, RequestMark};
pub use schemas::{MAX_SCHEMAS_BYTES, Schema, SchemaChange, Schemas};
pub use store::Store;
pub use store::apply::{ApplyError, DecodedEntry};
pub use store::browse::{LockCandidate, TreeEntry};
pub use store::capacity::{Capacity, MIN_HISTORY_BYTES, StateMemory};
pub use store::checks::{Rehearsal, Retry};
pub use store::cluster_state::{Publication, PublishedMember};
pub use store::import::{Import, ImportedChange, ImportedPairs};
pub use store::lines::{BlockCheck, StoreBlock, StoreCheck, StoreLines};
pub use store::past::{ChangePosition, KeyDiff, MAX_MERGED_REVISIONS, PastChange, RangeCount, Replaced};
pub use store::past_schemas::{PastSchemaChange, SchemaRevert};
pub use store::rebuild::{Rebuild, RebuildError};
pub use tombstones::{MAX_TOMBSTONES, MAX_TOMBSTONES_BYTES};
pub use watcher::position::Position;
pub use watcher::{Change, ChangeBatch, EventFilter, HistoryRead, Watcher};

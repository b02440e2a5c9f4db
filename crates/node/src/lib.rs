//! The synchronous node: it ties together the Raft core, the state machine and the in-memory part of the log.
//!
//! A *turn* is one pass of the event loop. [`Node::turn`] takes the events since the last turn and returns their
//! effects: batches for the log, messages for the peers, responses for clients. The node has no clock, no thread and no
//! runtime. Requests carry a token ([`ClientToken`], [`ForwardToken`]). The node's owner (the actor, or a simulator)
//! maps each token to its requester.
//!
//! The path of a Set: `on_event` queues ("parks") it. `dispatch` proposes the writes that the write queue lets pass,
//! whose entries go to the log and to the peers. The Raft core commits the entry, `apply_committed` applies it, and `answer_waiters`
//! responds to the client.
//!
//! # Modules
//! `node` contains the [`Node`], and its child modules wire the components together. Each component has private state,
//! receives its inputs as arguments, and returns the actions to take. No component imports `node`.
//!
//! | Module | Concern |
//! |---|---|
//! | `event`, [`config`] | a turn's inputs and outputs; the settings and limits |
//! | `requests` | client requests: those that are pending, queued or forwarded, and why one fails |
//! | `cache`, `applier` | the recent entries; the store, and the apply work in progress |
//! | `leases` | when leases expire (the state machine has no clock) |
//! | `peers` | the peers' messages and handshakes, and the checks of their identity and history |
//! | `membership` | the configurations in the log, and the next one: changes, joins, rejoins and upgrades |
//! | `leadership` | failure detection, handovers and priorities |
//! | [`health`] | readiness, lag, state hashes, fatal errors, the status and the operator's log |
//! | [`space`] | log space, the space quota, the memory budget, and trimming the history |
//! | `snapshots` | when the next snapshot is due, their files and their transfers |
//!
//! Components read the cluster state through a `cluster_view`.
//!
//! [`Repair`] runs instead of a node whose data directory is corrupt, until the directory is whole again.
//!
//! # Invariants
//! - The writes that a turn proposes form one batch; its linearizable reads share one leadership confirmation.
//! - The writes of clients that are in the log but not applied are bounded; see `requests/write_queue.rs`.
//! - A request is answered exactly once.
//! - Entries enter the log only while they fit in its preallocated space, the *credit*; see `space/log_credit.rs`.
//! - The Raft core withholds each vote and acknowledgement until it is durable ([`lograft_raft`]).

#![forbid(unsafe_code)]

mod applier;
mod cache;
mod cluster_view;
pub mod config;
mod event;
pub mod health;
mod leadership;
mod leases;
mod membership;
mod node;
mod peers;
mod repair;
mod requests;
mod snapshots;
pub mod space;

pub use applier::{AppliedEntry, Load, LongEntry};
pub use config::limits::Limits;
pub use config::tuning::Tuning;
pub use config::{NodeConfig, StartState};
pub use event::{
    Effects, Event, Forward, ForwardFailure, ForwardId, ForwardRequest, ForwardResponse, ForwardToken,
};
pub use health::halt::HaltReason;
pub use health::lag_monitor::MAX_LAG_MS;
pub use health::state_hashes::MAX_HASHES;
pub use health::status::{MemberStatus, Status};
pub use lograft_raft::RoleName;
pub use membership::join::{InitialMemberInfo, JoinResult, JoinVerdict, JoinedMember, Joiner, check_join};
pub use membership::rejoin::EmptyNode;
pub use node::Node;
#[cfg(any(test, fuzzing))]
pub use node::fuzzing;
pub use peers::dismissal::{Dismissal, explain_conflict, explain_successor};
pub use peers::handshakes::{HandshakeInfo, MAX_HANDSHAKE_BYTES, Process, Proofs};
pub use peers::identity::check_cluster;
pub use peers::log_history::AnnouncedLog;
pub use peers::messages::{
    AppendRequest, Envelope, InstallRequest, Payloads, PeerMessage, PeerRequest, PeerResponse, PeerResult,
    Refusal,
};
pub use peers::stale_directory::DiskWatermark;
pub use repair::{NoOffer, Offer, Repair, RepairError, RepairRounds, RepairStep, Round};
pub use requests::pending::RequestSource;
pub use requests::write_blocker::WriteBlocker;
pub use requests::{
    ClientRequest, ClientResponse, ClientToken, Consistency, Header, LeaseAction, LeaseTime, RequestError,
    ResponseBody, TenantId,
};
pub use snapshots::encoded::{Encoded, Encoder};
pub use snapshots::file::{
    LoadError, LoadLimit, SnapshotInfo, load, load_rebuilding, load_within, rehash, snapshot_level,
    snapshot_lines, snapshot_memory, snapshot_writer, verify,
};
pub use snapshots::{RETAINED_SNAPSHOTS, SnapshotOrder, Transfer};
pub use space::memory_monitor::MemoryStatus;

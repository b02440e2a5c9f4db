//! The synchronous node: it ties together the Raft core, the state machine and the in-memory part of the log.
//!
//! A *turn* is one pass of the event loop. [`Node::turn`] takes the events since the last turn and returns their
//! effects: batches for the log, messages for the peers, responses for clients. The node has no clock, no thread and no
//! runtime. Requests carry a token ([`ClientToken`], [`ForwardToken`]). The node's owner (the actor, or a simulator)
//! maps each token to its requester.
//!
//! The path of a Set: `on_event` queues ("parks") it. `dispatch` proposes all writes of the turn, whose entries go to
//! the log and to the peers. The Raft core commits the entry, `apply_committed` applies it, and `answer_waiters`
//! responds to the client.
//!
//! # Modules
//! `node` contains the [`Node`], and its child modules wire the components together. Each component has private state,
//! receives its inputs as arguments, and returns the actions to take. No component imports `node`.
//!
//! | Component | State |
//! |---|---|
//! | `cache`, `credit`, `disk_reserve` | the recent entries, the remaining log space, and who may use it |
//! | `applier` | the store, the commit index, and the apply work in progress |
//! | `snapshots` | the snapshots, when the next one is due, and their transfers |
//! | `pending`, `forwarding` | the pending requests, and whether the leader accepts forwarded requests |
//! | `memberships`, `reconfiguration` | the configurations in the log, and the plans for the next one |
//! | `rejoin` | the nodes with an empty directory that wait to replace a member |
//! | `peers` | the peers' handshakes, and which peers to connect to |
//! | `log_history` | how long this node has left an election to a peer with newer data |
//! | `lag_monitor` | whether this node keeps up with the committed entries |
//! | `comparison` | the recent state hashes of this node and of the voters |
//! | `handover` | whether this node is eligible to lead |
//! | `priorities` | how long the preferred voters have been ready to lead, and how often they have failed |
//! | `leases`, `history_trimmer` | when leases, history and tombstones expire (the state machine has no clock) |
//! | `upgrade` | how long all members have run this release |
//! | `operator_log` | the state last reported in log messages for the operator |
//!
//! Components read the cluster state through a `cluster_view`. `identity`, `stale_directory`, `join`, `disk_probe`,
//! `dismissal`, `client_urls`, `failure`, `status` and [`readiness`] contain checks and decision logic. `event`,
//! `request`, `peer` and `halt` define the node's inputs and outputs.
//!
//! [`Repair`] runs instead of a node whose data directory is corrupt, until the directory is whole again.
//!
//! # Invariants
//! - The writes of one turn form one batch; its linearizable reads share one leadership confirmation.
//! - A request is answered exactly once.
//! - Entries enter the log only while they fit in its preallocated space, the *credit*; see `credit.rs`.
//! - The Raft core withholds each vote and acknowledgement until it is durable ([`lograft_raft`]).

#![forbid(unsafe_code)]

mod applier;
pub mod budget;
pub mod buffer_sizes;
mod cache;
mod client_urls;
pub mod cluster_events;
mod cluster_view;
mod commit_monitor;
mod comparison;
mod config;
mod credit;
mod disk_probe;
mod disk_reserve;
mod dismissal;
mod encoded;
mod event;
mod failure;
mod failure_detector;
mod forwarding;
mod halt;
mod handover;
mod history_trimmer;
mod identity;
mod join;
mod lag_monitor;
mod leases;
pub mod limits;
mod log_history;
mod memberships;
mod memory_monitor;
mod node;
mod operator_log;
mod peer;
mod peers;
mod pending;
mod permission_rules;
mod priorities;
mod quota;
pub mod readiness;
mod reconfiguration;
mod rejoin;
mod repair;
mod request;
pub mod settings;
mod snapshot_file;
mod snapshots;
mod stale_directory;
mod status;
mod tuning;
mod upgrade;
mod write_blocker;

pub use applier::{AppliedEntry, Load, LongEntry};
pub use comparison::MAX_HASHES;
pub use config::{NodeConfig, StartState};
pub use dismissal::{Dismissal, explain_conflict, explain_successor};
pub use encoded::{Encoded, Encoder};
pub use event::{
    Effects, Event, Forward, ForwardFailure, ForwardId, ForwardRequest, ForwardResponse, ForwardToken,
};
pub use halt::HaltReason;
pub use identity::check_cluster;
pub use join::{InitialMemberInfo, JoinResult, JoinVerdict, JoinedMember, Joiner, check_join};
pub use lag_monitor::MAX_LAG_MS;
pub use limits::Limits;
pub use log_history::AnnouncedLog;
pub use lograft_raft::RoleName;
pub use memory_monitor::MemoryStatus;
pub use node::Node;
#[cfg(any(test, fuzzing))]
pub use node::fuzzing;
pub use peer::{
    AppendRequest, Envelope, InstallRequest, Payloads, PeerMessage, PeerRequest, PeerResponse, PeerResult,
    Refusal,
};
pub use peers::{HandshakeInfo, MAX_HANDSHAKE_BYTES, Process};
pub use rejoin::EmptyNode;
pub use repair::{NoOffer, Offer, Repair, RepairError, RepairRounds, RepairStep, Round};
pub use request::{
    ClientRequest, ClientResponse, ClientToken, Consistency, Header, LeaseTime, MemberStatus, RequestError,
    ResponseBody, Status,
};
pub use snapshot_file::{
    LoadError, LoadLimit, SnapshotInfo, load, load_rebuilding, load_within, rehash, snapshot_level,
    snapshot_lines, snapshot_memory, snapshot_writer, verify,
};
pub use snapshots::{RETAINED_SNAPSHOTS, SnapshotOrder, Transfer};
pub use stale_directory::DiskWatermark;
pub use tuning::Tuning;
pub use write_blocker::WriteBlocker;

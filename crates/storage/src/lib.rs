//! Storage: the mapped log and the data directory.
//!
//! - [`Directory`] says which node owns the data, and locks it for one process.
//! - [`Log`] is the stream of records: entries, terms and votes. It is synchronous and driven from outside;
//!   opening it runs recovery. `docs/FORMAT.md` describes its files.
//! - [`LogThread`] drives a log in a node: it alone touches the mapping, and all waiting writes share a
//!   flush.
//! - [`LogReader`] reads entries from any thread while the log is written, and scrubs it.
//! - [`Os`] abstracts the operating system: everything above also runs on `MemOs`, an in-memory disk that
//!   loses unflushed data at a power failure.
//! - [`snapshot`] writes, reads and receives snapshots, each of which replaces the log up to its last entry.
//! - [`Salvage`] is what remains of a corrupt log. Once it is complete again, [`Log::rewrite`] replaces the log.
//! - [`inspect`] reads the records of a stopped node, corrupt or not.
//!
//! The order of calls: [`Directory::open`], [`Directory::initialize`] at the first start, [`Log::open`] with
//! its path and identity, [`LogThread::spawn`]. This crate contains no Raft or key-value logic.

#![forbid(unsafe_code)]

mod directory;
mod error;
pub mod etcd_layout;
mod evidence;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod incidents;
pub mod inspect;
mod log;
mod outline;
mod reader;
mod record;
mod recovery;
mod salvage;
mod scrub;
mod segment;
pub mod set_aside;
pub mod snapshot;
mod state;
mod summary;
#[cfg(any(test, fuzzing))]
mod testing;
mod writer;

pub use directory::format::FORMAT_VERSION;
pub use directory::state::{DirectoryState, FirstState, Retirement};
pub use directory::{
    BACKUP_MARKER_FILE, Directory, DirectoryError, ETCD_SNAP_DIR, LOCK_FILE, MEMBER_DIR, Meta, PeerSecret,
    STOP_FILE,
};
pub use error::{LogError, ReadError};
pub use evidence::Evidence;
pub use log::{Credit, FreshLog, Log, LogOptions, RecoveredLog, Removal};
pub use lograft_os::{HostOs, Os, RealOs};
pub use outline::LogOutline;
pub use reader::LogReader;
pub use record::{RecordKind, record_size_bytes};
pub use recovery::Repair;
pub use salvage::{Ambiguity, Entries, Salvage};
pub use segment::{Preparation, PreparedSegment};
pub use summary::Summary;
pub use writer::{LogFailure, LogReport, LogThread};

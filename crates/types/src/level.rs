//! Feature levels: which kinds of log entries, and of lines in a database file, a version understands.
//!
//! Members tell each other their levels, and a leader writes a new kind only once all members understand it. A new level is
//! added here, and [`CURRENT`] follows.

/// The first level at which a node takes database files from its leader.
pub const INSTALL: u32 = 2;

/// The first level at which a node takes configuration entries.
pub const MEMBERSHIP: u32 = 3;

/// The first level at which a node takes transactions.
pub const TXN: u32 = 4;

/// The first level at which a node remembers deletions, so that a watch can go on after a long time.
pub const WATCH: u32 = 5;

/// The first level at which a node takes leases, and commands that may come again.
pub const LEASE: u32 = 6;

/// The first level at which a node understands roles and users, and commands on behalf of a user.
pub const ACCESS: u32 = 7;

/// The first level at which a node raises the revision when a restored cluster begins.
pub const RESTORE: u32 = 8;

/// The first level at which leases and request ids belong to users. Below it, older members apply the same entries, and know
/// no owners.
pub const OWNER: u32 = 9;

/// The first level at which tokens have dates, roles may allow backups and leases, and whoever may write a key may know
/// everything about it but its value.
pub const RIGHTS: u32 = 10;

/// The first level at which roles may have quotas.
pub const QUOTA: u32 = 11;

/// The first level at which each user keeps a share of the remembered requests, whatever others send.
pub const REQUEST_SHARES: u32 = 12;

/// The first level at which a node takes the outcome of a write that it has forwarded as the state machine spells it, without
/// a previous value that the command has not asked for.
pub const OUTCOME: u32 = 13;

/// The first level at which the forgotten requests of one user make no request of another one too old.
pub const REQUEST_AGES: u32 = 13;

/// The level of this version.
pub const CURRENT: u32 = OUTCOME;

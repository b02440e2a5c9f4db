//! Feature levels, which make rolling upgrades safe.
//!
//! Each member announces the highest level that it supports. The cluster's level is part of the replicated configuration,
//! and rises to the lowest level that the members have announced. A command that needs a higher level is refused.
//!
//! To add a level, define a constant here and set [`CURRENT`] to it.

/// The level that every version supports.
pub const BASE: u32 = 1;

/// The highest level that this version supports.
pub const CURRENT: u32 = BASE;

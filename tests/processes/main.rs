//! Real nodes as separate processes: killed, restarted, told to stop, moved from the lead, added, removed and
//! replaced, given damaged or full disks, refused at the start, kept running, frozen, and watched while they flush;
//! and clients that attack, are many, silent, slow or do not read, or are stopped while they hold a lock.

#[path = "../support/mod.rs"]
mod support;

mod attacks;
mod auth;
mod backup;
mod bootstrap;
mod by_hand;
mod cluster_life;
mod corruption;
mod deploy;
mod disk_full;
mod fd_limit;
mod frozen;
mod hand_over;
mod health;
mod incidents;
mod kill;
mod lock;
mod member_commands;
mod members;
mod memory;
mod quorum;
mod refused;
mod silent;
mod stop;
mod strace;
mod supervisor;
mod systemd;
mod tls;
mod top;

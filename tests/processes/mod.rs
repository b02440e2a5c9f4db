//! Tests with nodes as real processes: crashes, restarts, graceful shutdown, leadership transfer, membership changes,
//! corrupt or full disks, refused startup, supervision, freezes and flush tracing. They also cover clients that are
//! malicious, numerous, idle or slow, and lock holders that are paused.

mod attacks;
mod auth;
mod backup;
mod bootstrap;
mod budget_start;
mod by_hand;
mod client;
mod cluster_life;
mod commands;
mod compatibility;
mod continuous_backup;
pub(crate) mod corruption;
mod deploy;
mod disk_full;
mod etcd;
mod etcd_ports;
mod fd_limit;
mod frozen;
mod hand_over;
mod health;
mod history;
mod import_export;
mod incidents;
mod kill;
mod lock;
mod majority;
mod member_commands;
mod members;
mod memory;
mod quorum;
mod rate_limits;
mod recover;
mod refused;
mod repair;
mod silent;
mod start_scripts;
mod stop;
mod strace;
mod supervisor;
mod systemd;
mod takeover;
mod threads;
mod tls;
mod top;
mod upgrade;

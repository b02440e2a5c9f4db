//! Replays generated logs, and compares the results with those that a release recorded in `tests/fixtures/replay`.
//! A difference would make the replicas of a mixed-version cluster diverge: fix the code, not the fixtures.
//!
//! `scripts/fixtures replay` compiles these files against the previous release, so they may use only its API.

mod compatibility;
mod fixture;
mod replay;

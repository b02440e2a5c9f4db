//! Applies entries and hashes the results. Entries are literal bytes, so that a change of the encoder cannot alter
//! them.

use std::hash::Hasher;

use lograft_kv::{Effect, HistoryStatus, Store, StoreBlock};
use twox_hash::XxHash3_64;

use crate::fixture;

/// A store, and the checkpoints of a scenario so far.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) store: Store,
    /// Covers the state hash after every entry, so it shows a difference that later eviction removes.
    states: XxHash3_64,
    /// Covers every outcome, in the encoding that peers exchange.
    outcomes: XxHash3_64,
    checkpoints: Vec<String>,
}

impl Replay {
    /// Begins with the entry that raises a new cluster to `level`.
    pub(crate) fn at_level(level: u32) -> Self {
        let mut replay = Self::default();
        replay.apply(format!(r#"{{"command":"UPGRADE","feature_level":{level}}}"#));
        replay
    }

    /// Applies an entry, which may be refused.
    pub(crate) fn try_apply(&mut self, entry: impl AsRef<[u8]>) -> Effect {
        let outcome = self.store.apply(self.store.applied().next(), entry.as_ref()).expect("a valid entry");
        self.states.write(&self.store.state_hash().to_le_bytes());
        self.outcomes.write(&outcome.revision.get().to_le_bytes());
        self.outcomes.write(&outcome.effect.encode());
        outcome.effect
    }

    /// Applies an entry that must not be refused.
    #[track_caller]
    pub(crate) fn apply(&mut self, entry: impl AsRef<[u8]>) {
        let effect = self.try_apply(entry);
        assert!(!matches!(effect, Effect::Refused(_)), "entry {}: {effect:?}", self.store.applied());
    }

    pub(crate) fn txn(&mut self, operations: &str) {
        self.apply(format!(r#"{{"command":"TXN","compare":[],"success":[{operations}],"failure":[]}}"#));
    }

    pub(crate) fn set(&mut self, key: &str, value_bytes: usize) {
        self.apply(set(key, value_bytes));
    }

    /// Sets keys to empty values, in one revision.
    pub(crate) fn set_all(&mut self, keys: impl Iterator<Item = String>) {
        self.txn(&keys.map(|key| set(&key, 0)).collect::<Vec<_>>().join(","));
    }

    /// Rewrites a key. The history charges for each version, though they share the value's memory.
    pub(crate) fn touch(&mut self, key: &str, times: usize) {
        for _ in 0..times {
            self.txn(&format!(r#"{{"command":"SET","key":"{key}","keep_value":true}}"#));
        }
    }

    pub(crate) fn delete_prefix(&mut self, prefix: &str) {
        self.txn(&format!(r#"{{"command":"DELETE_RANGE","start":"{prefix}","end":"{prefix}~"}}"#));
    }

    pub(crate) fn limit_history(&mut self, limit_bytes: u64) {
        self.apply(format!(r#"{{"command":"HISTORY","limit_bytes":{limit_bytes}}}"#));
    }

    /// Applies the entry with which a leader lets an idle store evict.
    pub(crate) fn noop(&mut self, time_ms: u64) {
        self.apply(format!(r#"{{"command":"FORGET","revision":0,"time_ms":{time_ms}}}"#));
    }

    /// Changes the auth state as the user `root`.
    pub(crate) fn access(&mut self, change: &str) -> Effect {
        self.try_apply(format!(r#"{{"command":"ACCESS","change":{change},"user":"root"}}"#))
    }

    pub(crate) fn history(&self) -> HistoryStatus {
        self.store.history_status()
    }

    pub(crate) fn checkpoint(&mut self, name: &str) {
        self.checkpoints.push(format!(
            "{name}: index={} state={:032x} states={:016x} outcomes={:016x} history_bytes={}/{}",
            self.store.applied(),
            self.store.state_hash(),
            self.states.finish(),
            self.outcomes.finish(),
            self.history().size_bytes,
            self.history().limit_bytes,
        ));
    }

    /// Adds a checkpoint with a hash of the snapshot, and continues from that snapshot. The recording continues with
    /// the original store, like a peer that did not restart.
    pub(crate) fn restart(&mut self, name: &str) {
        let mut lines = self.store.lines();
        let mut hasher = XxHash3_64::default();
        let mut blocks = Vec::new();
        let mut chunk = Vec::new();
        while lines.next(&mut chunk) > 0 {
            hasher.write(&chunk);
            blocks.push(StoreBlock::parse(&chunk).expect("valid lines"));
            chunk.clear();
        }

        if !fixture::IS_RECORDING {
            self.store = Store::assemble(blocks, self.store.applied(), self.store.revision())
                .expect("a valid snapshot");
        }
        self.checkpoint(name);
        self.checkpoints.push(format!("{name}: snapshot={:016x}", hasher.finish()));
    }

    pub(crate) fn finish(mut self, scenario: &str) {
        self.checkpoint("end");
        fixture::finish(scenario, &self.checkpoints);
    }
}

fn set(key: &str, value_bytes: usize) -> String {
    format!(r#"{{"command":"SET","key":"{key}","value":"{}"}}"#, "v".repeat(value_bytes))
}

//! Derives a run's parameters from its seed: the sizes, and which faults occur.
//!
//! - *Uniform* (half of the seeds): three nodes, and every kind of fault now and then. Uniform runs miss whole classes
//!   of bugs, because the faults mask each other.
//! - *Swarm* (3 in 16): each run draws its own sizes, a few kinds of faults, and their frequencies.
//! - *Ambush* (1 in 8): most election winners crash or are partitioned at once. Entries of many terms then exist in few
//!   logs each (Raft figure 8), and messages of one term arrive in another.
//! - *Returns* (1 in 16): leaders are deposed and re-elected while messages of their earlier terms are in flight.
//! - *Changes* (1 in 8): constant membership changes, with few other faults.

use lograft_fuzz_helpers::chance::Chance;

mod overrides;

/// The election timeout T of simulated nodes, in ticks.
pub(super) const ELECTION_TICKS: u32 = 10;
/// The length of a tick.
pub(super) const TICK_MS: u64 = 10;
/// The election timeout T.
pub(super) const ELECTION_US: u64 = ELECTION_TICKS as u64 * TICK_MS * 1000;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Power is cut: unflushed data is lost in part or completely.
    PowerCut,
    /// The leader's power is cut.
    LeaderPowerCut,
    /// The process is killed: the page cache survives.
    Kill,
    /// The process is asked to stop: it answers all open requests, flushes, and writes a sync marker.
    Stop,
    /// The nodes are split into two groups that cannot reach each other.
    Partition,
    /// One direction of one link is cut.
    OneWayCut,
    /// All links work again.
    Heal,
    /// Links break and both ends notice; what is in flight may be lost.
    LinkReset,
    /// A process is paused for a while and may get a burst of ticks when it resumes.
    Pause,
    /// All messages to and from a node are slow for a while.
    SlowPeer,
    /// A disk is slow for a while.
    SlowDisk,
    /// A flush takes as long as many elections.
    DiskStall,
    /// A flush fails, and the process exits.
    FlushFailure,
    /// A disk has little or no space for a while: one of the next allocations fails.
    FullDisk,
    /// Power is cut between two disk operations.
    DiskStop,
    /// The leader is paused for a while and receives only client requests.
    LeaderFreeze,
    /// A leader is deposed and re-elected while messages to and from it in its earlier term are still in flight.
    LeaderReturns,
    /// The leader is cut off, and its disk fills up with entries that its successor replaces.
    FullLeader,
    /// For a while, flush completions are reported to a node late.
    LateReports,
    /// A client requests a leadership transfer, or a node begins a graceful shutdown.
    HandOver,
    /// An operator adds one or two spare machines as members.
    AddMember,
    /// An operator removes a voter, a learner, the leader, or two members at once.
    RemoveMember,
    /// An operator promotes a learner, changes a member's peer URL, or replaces a member with a spare machine.
    ChangeMember,
    /// A member's disk is replaced by an empty one. Its name is given to a new member later.
    WipeDisk,
    /// A node with a wiped data directory requests votes under its old member id.
    Masquerade,
}

impl Fault {
    /// All kinds of faults.
    pub const ALL: [Self; 25] = [
        Self::PowerCut,
        Self::LeaderPowerCut,
        Self::Kill,
        Self::Stop,
        Self::Partition,
        Self::OneWayCut,
        Self::Heal,
        Self::LinkReset,
        Self::Pause,
        Self::SlowPeer,
        Self::SlowDisk,
        Self::DiskStall,
        Self::FlushFailure,
        Self::FullDisk,
        Self::DiskStop,
        Self::LeaderFreeze,
        Self::LeaderReturns,
        Self::FullLeader,
        Self::LateReports,
        Self::HandOver,
        Self::AddMember,
        Self::RemoveMember,
        Self::ChangeMember,
        Self::WipeDisk,
        Self::Masquerade,
    ];
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// The seed of all random choices.
    pub seed: u64,
    /// The number of initial members.
    pub nodes: usize,
    /// The number of machines without an initial member. They are off until they join.
    pub spare_machines: usize,
    /// How long tombstones are kept before they are compacted.
    pub tombstone_retention_ms: u64,
    /// The typical limit that clients set on the history; 0: they keep the default, which no run fills.
    pub history_bytes: u64,
    /// The share of client requests that compact the history.
    pub compact_percent: u64,
    /// The largest difference between two wall clocks. Each clock occasionally jumps, in either direction.
    pub wall_clock_skew_ms: u64,
    /// The maximum size of a watch response.
    pub batch_bytes: usize,
    /// The maximum number of watch responses that a node queues ahead of the client.
    pub batches_ahead: usize,
    /// How long faults are injected and clients send requests.
    pub duration_us: u64,
    /// The faults that occur; one listed twice occurs twice as often.
    pub faults: Vec<Fault>,
    /// The longest time from one fault to the next.
    pub fault_gap_us: u64,
    /// The longest time from one corruption to the next; 0, the default: nothing is corrupted, and no node may report
    /// any.
    pub corruption_gap_us: u64,
    /// The share of the corruptions of files in which the node crashes, and its disk loses flushed writes.
    pub lost_write_percent: u64,
    /// The longest time that a node is down after a crash.
    pub downtime_us: u64,
    /// The share of elections after which the winner is cut off or loses power at once.
    pub ambush_percent: u64,
    /// The share of messages that are lost.
    pub loss_percent: u64,
    /// The share of messages that arrive twice.
    pub duplicate_percent: u64,
    /// The share of messages that may overtake others.
    pub reorder_percent: u64,
    /// The share of messages that take as long as several elections.
    pub straggler_percent: u64,
    /// The share of appends that carry the leader's full commit index, as in the Raft paper, instead of one capped at
    /// their last entry. A follower must not commit entries that it has not matched (Raft §5.3).
    pub whole_commit_percent: u64,
    /// The share of appends that start with redundant earlier entries, as other implementations may send. A follower
    /// must not acknowledge more than is durable, even if only the term is new to it.
    pub repeat_percent: u64,
    /// How much faster or slower than the others a node's clock may run.
    pub clock_drift_percent: u64,
    /// The largest offset between the ticks of two nodes; 0: all clocks tick at the same moments.
    pub clock_spread_us: u64,
    /// The share of ticks that do not wake the node and are delivered with its next turn.
    pub late_tick_percent: u64,
    /// The share of turns after which a node is busy, for up to an election timeout.
    pub long_turn_percent: u64,
    /// The share of starts at which recovery is also tested on a copy of the disk with one bit flipped.
    pub bit_flip_percent: u64,
    /// The longest delay of an ordinary message.
    pub message_us: u64,
    /// The longest delay until a node takes its turn.
    pub turn_us: u64,
    /// The longest ordinary delay until the log appends a submitted write.
    pub append_us: u64,
    /// The share of log appends that are delayed by up to two election timeouts.
    pub long_append_percent: u64,
    /// The longest duration of a flush.
    pub flush_us: u64,
    /// The longest delay until a flush completion is reported to the node.
    pub report_us: u64,
    /// The longest time between requests of clients.
    pub request_gap_us: u64,
    /// The maximum number of client requests sent at once.
    pub request_burst: u64,
    /// The longest timeout of an ordinary client request.
    pub request_timeout_ms: u64,
    /// The number of keys.
    pub keys: u64,
    /// The longest padding of a value.
    pub value_bytes: u64,
    /// The most entries in one message.
    pub max_append_entries: usize,
    /// The most bytes of entries in one message.
    pub max_append_bytes: usize,
    /// The most messages with entries in flight.
    pub max_inflight_messages: usize,
    /// Bytes of entries in flight, above which nothing more is sent.
    pub max_inflight_bytes: usize,
    /// Bytes of entries kept in memory.
    pub entry_cache_bytes: usize,
    /// The minimum number of entries between snapshots.
    pub snapshot_count: u64,
    /// The minimum bytes of log between snapshots.
    pub min_snapshot_bytes: u64,
    /// The log growth in bytes that triggers a snapshot regardless of the number of entries.
    pub max_log_growth_bytes: u64,
    /// The longest time between two steps of writing or sending a snapshot.
    pub file_step_us: u64,
    /// The maximum size of a snapshot chunk.
    pub chunk_bytes: u64,
    /// The share of snapshot transfer steps at which the transfer fails.
    pub transfer_loss_percent: u64,
    /// The size of the first segment.
    pub min_segment_bytes: u64,
    /// The size of the largest segment.
    pub max_segment_bytes: u64,
}

impl Scenario {
    /// Returns the scenario of a seed. Even seeds are `uniform`. Of the odd ones, one in four is `ambush`, one in four
    /// `changes`, one in eight `returns`, and the rest `swarm`.
    pub fn from_seed(seed: u64) -> Self {
        match seed % 16 {
            even if even % 2 == 0 => Self::uniform(seed),
            7 | 15 => Self::ambush(seed),
            3 | 11 => Self::changes(seed),
            5 => Self::returns(seed),
            _ => Self::swarm(seed),
        }
    }

    /// Whether clients enable auth during the run.
    pub fn has_auth(&self) -> bool {
        self.seed % 5 == 2
    }

    /// The number of machines.
    pub fn machines(&self) -> usize {
        self.nodes + self.spare_machines
    }

    /// A scenario with three nodes and all kinds of faults.
    pub fn uniform(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            spare_machines: 2,
            tombstone_retention_ms: 500,
            history_bytes: 5_000,
            compact_percent: u64::from(seed.is_multiple_of(4)),
            wall_clock_skew_ms: 500,
            batch_bytes: 100,
            batches_ahead: 2,
            duration_us: 2_000_000,
            faults: Fault::ALL.to_vec(),
            fault_gap_us: 150_000,
            corruption_gap_us: 0,
            lost_write_percent: 0,
            downtime_us: 150_000,
            ambush_percent: 10,
            loss_percent: 2,
            duplicate_percent: 2,
            reorder_percent: 5,
            straggler_percent: 1,
            whole_commit_percent: 5,
            repeat_percent: 5,
            clock_drift_percent: 5,
            clock_spread_us: TICK_MS * 1000,
            late_tick_percent: 5,
            long_turn_percent: 0,
            bit_flip_percent: 10,
            message_us: 1_500,
            turn_us: 300,
            append_us: 200,
            long_append_percent: 1,
            flush_us: 3_000,
            report_us: 500,
            request_gap_us: 8_000,
            request_burst: 3,
            request_timeout_ms: 400,
            keys: 5,
            value_bytes: 100,
            max_append_entries: 64,
            max_append_bytes: 1 << 16,
            max_inflight_messages: 8,
            max_inflight_bytes: 1 << 20,
            entry_cache_bytes: 1 << 16,
            snapshot_count: 20,
            min_snapshot_bytes: 1 << 12,
            max_log_growth_bytes: 1 << 14,
            file_step_us: 2_000,
            chunk_bytes: 1 << 10,
            transfer_loss_percent: 2,
            min_segment_bytes: 1 << 14,
            max_segment_bytes: 1 << 17,
        }
    }

    /// A scenario in which most leaders crash or are partitioned right after their election.
    pub fn ambush(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 8);
        let faults: &[&[Fault]] = &[
            &[Fault::LeaderPowerCut, Fault::LeaderPowerCut, Fault::Partition, Fault::Heal],
            &[Fault::LeaderPowerCut, Fault::Heal],
            &[Fault::Partition, Fault::OneWayCut, Fault::Heal],
            &[Fault::LeaderFreeze],
            &[Fault::LeaderFreeze, Fault::Heal],
        ];
        Self {
            nodes: chance.pick(&[3, 3, 5]),
            faults: chance.pick(faults).to_vec(),
            ambush_percent: chance.pick(&[60, 90]),
            straggler_percent: chance.pick(&[0, 5, 20]),
            duplicate_percent: chance.pick(&[0, 20, 40]),
            fault_gap_us: chance.pick(&[150_000, 500_000]),
            downtime_us: chance.pick(&[1_000, 150_000]),
            max_append_entries: chance.pick(&[1, 64]),
            message_us: chance.pick(&[1_500, 10_000]),
            append_us: chance.pick(&[0, 200, 10_000]),
            report_us: chance.pick(&[0, 500, 60_000]),
            bit_flip_percent: 0,
            ..Self::uniform(seed)
        }
    }

    /// A scenario in which deposed leaders are re-elected, and later leaders resend the entries of earlier ones.
    pub fn returns(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 9);
        let faults: &[&[Fault]] = &[
            &[Fault::LeaderReturns],
            &[Fault::LeaderReturns, Fault::LateReports],
            &[Fault::LeaderReturns, Fault::LateReports, Fault::LinkReset, Fault::SlowPeer],
            &[Fault::FullLeader, Fault::LeaderReturns],
            &[Fault::FullLeader, Fault::LateReports, Fault::LeaderPowerCut],
            &[Fault::HandOver, Fault::HandOver, Fault::LeaderReturns],
            &[Fault::HandOver, Fault::LateReports, Fault::FullLeader],
        ];
        Self {
            nodes: chance.pick(&[3, 3, 5]),
            faults: chance.pick(faults).to_vec(),
            fault_gap_us: chance.pick(&[200_000, 500_000, 1_000_000]),
            ambush_percent: chance.pick(&[0, 0, 50]),
            loss_percent: chance.pick(&[0, 10, 25]),
            reorder_percent: chance.pick(&[0, 20, 60]),
            repeat_percent: chance.pick(&[0, 20, 80]),
            max_append_entries: chance.pick(&[1, 2, 64]),
            max_inflight_messages: chance.pick(&[1, 8]),
            message_us: chance.pick(&[200, 1_500, 10_000]),
            report_us: chance.pick(&[0, 500, 20_000]),
            request_gap_us: chance.pick(&[4_000, 8_000]),
            bit_flip_percent: 0,
            ..Self::uniform(seed)
        }
    }

    /// A scenario with frequent membership changes.
    pub fn changes(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 10);
        let changes = [Fault::AddMember, Fault::RemoveMember, Fault::ChangeMember, Fault::AddMember];
        let others: &[&[Fault]] = &[
            &[],
            &[Fault::WipeDisk, Fault::Masquerade],
            &[Fault::LeaderPowerCut, Fault::WipeDisk],
            &[Fault::Partition, Fault::OneWayCut, Fault::Heal, Fault::Heal],
            &[Fault::HandOver, Fault::Kill, Fault::RemoveMember],
            &[Fault::FullDisk, Fault::FullLeader, Fault::Kill],
            &[Fault::Pause, Fault::LeaderFreeze, Fault::SlowPeer],
            &[Fault::LeaderReturns, Fault::RemoveMember],
        ];
        Self {
            nodes: chance.pick(&[1, 2, 3, 3, 4, 5]),
            spare_machines: chance.pick(&[1, 2, 3]),
            faults: changes.into_iter().chain(chance.pick(others).iter().copied()).collect(),
            fault_gap_us: chance.pick(&[60_000, 150_000, 300_000]),
            ambush_percent: chance.pick(&[0, 0, 30, 80]),
            straggler_percent: chance.pick(&[0, 1, 5]),
            reorder_percent: chance.pick(&[0, 5, 30]),
            message_us: chance.pick(&[200, 1_500, 10_000]),
            snapshot_count: chance.pick(&[1, 5, 30, 1 << 40]),
            bit_flip_percent: 0,
            ..Self::uniform(seed)
        }
    }

    /// A scenario whose sizes and fault mix are drawn from the seed (swarm testing).
    pub fn swarm(seed: u64) -> Self {
        let mut chance = Chance::new(seed, 1);
        let uniform = Self::uniform(seed);
        let mut faults = Vec::new();
        for fault in Fault::ALL {
            let times = chance.pick(&[0, 0, 1, 4]);
            faults.extend(std::iter::repeat_n(fault, times));
        }
        let clocks = [(0, 0), (0, TICK_MS * 1000), (5, TICK_MS * 1000), (30, TICK_MS * 1000)];
        let (clock_drift_percent, clock_spread_us) = chance.pick(&clocks);
        Self {
            nodes: chance.pick(&[1, 2, 3, 3, 3, 4, 5, 5, 6, 7]),
            spare_machines: chance.pick(&[0, 1, 2, 3]),
            tombstone_retention_ms: chance.pick(&[0, 200, 1_000, 1 << 40]),
            history_bytes: chance.pick(&[0, 1, 2_000, 20_000]),
            fault_gap_us: chance.pick(&[40_000, 150_000, 500_000]),
            downtime_us: chance.pick(&[1_000, 50_000, 400_000]),
            faults,
            ambush_percent: chance.pick(&[0, 0, 60, 90]),
            loss_percent: chance.pick(&[0, 0, 2, 10, 25]),
            duplicate_percent: chance.pick(&[0, 0, 5, 20]),
            reorder_percent: chance.pick(&[0, 0, 10, 60]),
            straggler_percent: chance.pick(&[0, 0, 1, 5]),
            whole_commit_percent: chance.pick(&[0, 5, 50]),
            repeat_percent: chance.pick(&[0, 5, 50]),
            clock_drift_percent,
            clock_spread_us,
            late_tick_percent: chance.pick(&[0, 5, 50]),
            long_turn_percent: chance.pick(&[0, 0, 0, 1, 5]),
            bit_flip_percent: chance.pick(&[0, 10, 50]),
            message_us: chance.pick(&[200, 1_500, 10_000, 30_000]),
            turn_us: chance.pick(&[0, 300, 5_000]),
            append_us: chance.pick(&[0, 200, 3_000, 30_000]),
            long_append_percent: chance.pick(&[0, 0, 2, 10]),
            flush_us: chance.pick(&[200, 3_000, 30_000]),
            report_us: chance.pick(&[0, 500, 20_000, 60_000]),
            request_gap_us: chance.pick(&[5_000, 10_000, 40_000]),
            request_burst: chance.pick(&[1, 3, 16]),
            request_timeout_ms: chance.pick(&[50, 400, 1_000]),
            keys: chance.pick(&[1, 3, 20]),
            value_bytes: chance.pick(&[0, 100, 2_000]),
            max_append_entries: chance.pick(&[1, 2, 16, 64]),
            max_append_bytes: chance.pick(&[1, 500, 1 << 16]),
            max_inflight_messages: chance.pick(&[1, 2, 8]),
            max_inflight_bytes: chance.pick(&[1, 500, 1 << 20]),
            entry_cache_bytes: chance.pick(&[0, 500, 1 << 16]),
            snapshot_count: chance.pick(&[1, 5, 30, 1 << 40]),
            min_snapshot_bytes: chance.pick(&[1, 1 << 10, 1 << 13]),
            max_log_growth_bytes: chance.pick(&[1 << 12, 1 << 15, 1 << 40]),
            file_step_us: chance.pick(&[0, 500, 10_000, 50_000]),
            chunk_bytes: chance.pick(&[1 << 7, 1 << 10, 1 << 16]),
            transfer_loss_percent: chance.pick(&[0, 2, 20]),
            min_segment_bytes: chance.pick(&[1 << 14, 1 << 15]),
            max_segment_bytes: chance.pick(&[1 << 15, 1 << 17]),
            batch_bytes: chance.pick(&[1, 100, 10_000]),
            batches_ahead: chance.pick(&[0, 2, 8]),
            compact_percent: chance.pick(&[0, 0, 1, 5]),
            wall_clock_skew_ms: chance.pick(&[0, 20, 3_600_000]),
            ..uniform
        }
    }
}

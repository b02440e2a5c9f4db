//! How a seed determines a run: the sizes, and which faults occur.
//!
//! Half of the seeds are *uniform*: three nodes, and every fault now and then. Three seeds in sixteen are a *swarm*:
//! each run draws its own sizes, a few kinds of faults, and how often they strike. Uniform runs miss whole classes of
//! bugs, because each fault gets in the way of every other. One seed in eight is an *ambush*: every node that wins an
//! election crashes or is cut off at once, again and again. So entries of many terms are in few logs each (Raft figure
//! 8), and messages of one term arrive in another. One seed in sixteen is a *return*: leaders are deposed and elected
//! again while messages of their earlier terms are under way. One in eight is a *change*: members come and go all the
//! time, and little else goes wrong.

use lograft_fuzzing::chance::Chance;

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
    /// The nodes are split into groups that do not hear each other.
    Partition,
    /// One direction of one link is cut.
    OneWayCut,
    /// All links work again.
    Heal,
    /// Links break and both ends notice; what is in flight may be lost.
    LinkReset,
    /// A process does nothing for a while and may get a burst of ticks when it wakes.
    Pause,
    /// All messages to and from a node are slow for a while.
    SlowPeer,
    /// A disk is slow for a while.
    SlowDisk,
    /// A flush takes as long as many elections.
    DiskStall,
    /// A flush fails, and the process ends.
    FlushFailure,
    /// A disk has little or no space for a while: one of the next allocations fails.
    FullDisk,
    /// Power is cut between two disk operations.
    DiskStop,
    /// The leader does nothing for a while and receives nothing but clients' requests.
    LeaderFreeze,
    /// A leader is deposed and elected again, while messages to and from it in its first term are still under way.
    LeaderReturns,
    /// The leader is cut off, and its disk fills up with entries that its successor replaces.
    FullLeader,
    /// For a while, a node learns late of the flushes that have ended.
    LateReports,
    /// Somebody asks for leadership to be handed over, or a node says that it is about to stop.
    HandOver,
    /// Somebody asks for one or two spare machines to join.
    AddMember,
    /// Somebody asks for the removal of a voter, a learner, the leader, or two members at once.
    RemoveMember,
    /// A member is promoted by hand, reached elsewhere, or replaced by a spare machine.
    ChangeMember,
    /// A member's disk is replaced by an empty one. Its name is given to a new member later.
    WipeDisk,
    /// A data directory that has lost everything speaks under the id that it had.
    Masquerade,
}

impl Fault {
    /// All of them.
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

/// Everything about a run except its random choices.
#[derive(Clone, Debug)]
pub struct Scenario {
    /// Where all randomness comes from.
    pub seed: u64,
    /// The number of first members.
    pub nodes: usize,
    /// The machines on which no first member runs. They are off until they join.
    pub spare_machines: usize,
    /// How long a learner must have had the log before it gets a vote. This is less than the time between the writes at
    /// the end: if next to nothing may be in flight, a learner lags after each.
    pub promote_after_ms: u64,
    /// How old deletions become before they are forgotten.
    pub tombstone_retention_ms: u64,
    /// How many bytes a node has for the latest changes, for those who watch.
    pub window_bytes: usize,
    /// The size that a response to those who watch may reach.
    pub batch_bytes: usize,
    /// The most responses that a node makes for each of them before the first one is taken.
    pub batches_ahead: usize,
    /// How long faults and clients last.
    pub duration_us: u64,
    /// The faults that occur; one listed twice occurs twice as often.
    pub faults: Vec<Fault>,
    /// The longest time from one fault to the next.
    pub fault_gap_us: u64,
    /// How long a node is down after a crash.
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
    /// The share of appends that carry the leader's whole commit index, as the paper's do, instead of one
    /// limited to what they cover. A follower must not commit what it has not compared (Raft §5.3).
    pub whole_commit_percent: u64,
    /// The share of appends that begin with entries that the leader need not send, as those of other implementations
    /// may. A follower must not promise more than it has, even if it learns only the term.
    pub repeat_percent: u64,
    /// How much faster or slower than the others a node's clock may run.
    pub clock_drift_percent: u64,
    /// The largest offset between the ticks of two nodes; 0: all clocks tick at the same moments.
    pub clock_spread_us: u64,
    /// The share of ticks that wake no node: it learns of them in the next turn.
    pub late_tick_percent: u64,
    /// The share of turns after which a node is busy, for up to an election timeout.
    pub long_turn_percent: u64,
    /// The share of starts before which a bit of the disk flips.
    pub bit_flip_percent: u64,
    /// The longest delay of an ordinary message.
    pub message_us: u64,
    /// The longest delay until a node takes its turn.
    pub turn_us: u64,
    /// The longest ordinary delay until the log appends what its node has handed in.
    pub append_us: u64,
    /// The share of appends that the log begins much later: as late as two elections.
    pub long_append_percent: u64,
    /// The longest duration of a flush.
    pub flush_us: u64,
    /// The longest delay until a node learns that a flush has ended.
    pub report_us: u64,
    /// The longest time between requests of clients.
    pub request_gap_us: u64,
    /// The most requests at once.
    pub request_burst: u64,
    /// How long a client waits at most.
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
    /// A database file is written after this many entries at the earliest.
    pub snapshot_count: u64,
    /// Nor is one written before this many bytes of log.
    pub min_snapshot_bytes: u64,
    /// After this many bytes of log, one is written whatever the number of entries.
    pub max_log_growth_bytes: u64,
    /// The longest time between two steps of writing or sending a database file.
    pub file_step_us: u64,
    /// The most bytes of a file that are sent at once.
    pub chunk_bytes: u64,
    /// The share of steps of a transfer at which it breaks off.
    pub transfer_loss_percent: u64,
    /// The size of the first segment.
    pub min_segment_bytes: u64,
    /// The size of the largest segment.
    pub max_segment_bytes: u64,
}

impl Scenario {
    /// The scenario of a seed: even seeds are uniform. Of the odd ones, one in four is an ambush, one in four a change,
    /// one in eight a return, and the others are a swarm.
    pub fn from_seed(seed: u64) -> Self {
        match seed % 16 {
            even if even % 2 == 0 => Self::uniform(seed),
            7 | 15 => Self::ambush(seed),
            3 | 11 => Self::changes(seed),
            5 => Self::returns(seed),
            _ => Self::swarm(seed),
        }
    }

    /// Whether somebody lets rights be checked.
    pub fn has_auth(&self) -> bool {
        self.seed % 5 == 2
    }

    /// The number of machines.
    pub fn machines(&self) -> usize {
        self.nodes + self.spare_machines
    }

    /// Three nodes, and all faults.
    pub fn uniform(seed: u64) -> Self {
        Self {
            seed,
            nodes: 3,
            spare_machines: 2,
            promote_after_ms: 100,
            tombstone_retention_ms: 500,
            window_bytes: 5_000,
            batch_bytes: 100,
            batches_ahead: 2,
            duration_us: 2_000_000,
            faults: Fault::ALL.to_vec(),
            fault_gap_us: 150_000,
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

    /// Leaders do not last long.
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

    /// Leaders come back, and entries of earlier leaders are sent again by later ones.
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

    /// Members come and go.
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
            promote_after_ms: chance.pick(&[20, 100, 150]),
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

    /// Its own sizes and faults.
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
            promote_after_ms: chance.pick(&[20, 100, 150]),
            tombstone_retention_ms: chance.pick(&[0, 200, 1_000, 1 << 40]),
            window_bytes: chance.pick(&[0, 2_000, 50_000, 10 << 20]),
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
            ..uniform
        }
    }
}

//! Coverage marks: they show that a test run reached the rare branches that it claims to cover.
//!
//! A passing test says nothing about a branch that it never took. So important rare branches carry a mark, and a long
//! test run fails if it never reached one of them.
//!
//! Each mark is a thread-local counter. An increment is cheap, so marks are enabled in every build, and the tested code
//! is the code that ships.

use std::cell::Cell;

/// Increments a coverage mark's counter, to record that the enclosing branch was taken.
#[macro_export]
macro_rules! mark {
    ($mark:ident) => {
        $crate::marks::count($crate::marks::Mark::$mark)
    };
}

/// Defines the marks: the enum, the table of all marks, and their descriptions.
macro_rules! marks {
    ($($mark:ident: $meaning:literal,)+) => {
        /// A branch that is taken rarely.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Mark {
            $(#[doc = $meaning] $mark,)+
        }

        impl Mark {
            /// All marks, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$mark),+];

            /// Describes the event that this mark records.
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$mark => $meaning,)+
                }
            }
        }
    };
}

marks! {
    // Elections.
    VoteKept: "a node refuses a candidate because it voted for another one in the same term before restarting",
    VoteRepeated: "a node grants a repeated vote request from the candidate that it already voted for",
    CandidateBehind: "a candidate whose log is behind is refused",
    StickyVote: "a vote is refused because the voter still hears from its leader",
    LateVoteResponse: "a vote response arrives after the election has ended",
    SplitVote: "a candidate requests pre-votes again because its term has no winner yet",
    PollYielded: "a node abandons its pre-vote round in favor of a better candidate",
    PreVoteGuarded: "a node that has just voted refuses a pre-vote",
    LeaderLostQuorum: "a leader steps down because no majority responds",
    LeaderDeposed: "a leader learns of a higher term",
    LeaderSuspected: "the failure detector suspects the leader",
    CampaignInstead: "a voter campaigns in place of a candidate whose log is behind its own",
    // Leadership transfer.
    HandoverStarted: "a leader starts a leadership transfer",
    HandoverAccepted: "a node campaigns because its leader is transferring leadership to it",
    HandoverDeclined: "a node declines TimeoutNow because its last entry differs from the leader's or it cannot lead",
    HandoverTimedOut: "a leadership transfer times out",
    HandoverWhenIneligible: "a leader transfers leadership because it is unfit to lead, for example with a full disk",
    CampaignDeferred: "a node that is unfit to lead, for example with a full disk, delays its campaign",
    // Membership changes.
    ChangeStarted: "a leader starts a membership change",
    ChangeCompleted: "a leader completes a membership change",
    ChangeTakenOver: "a leader completes a membership change that an earlier leader started",
    ConfigurationRolledBack: "a configuration is rolled back because its entry is overwritten",
    NonVoterCampaigns: "a node campaigns although it is not a voter in its latest configuration",
    LearnerChecksMembership: "a learner without a leader checks whether it is still a member",
    LeaderRetired: "a leader that is no longer a voter gives up leadership",
    HandoverBeforeRemoval: "a leader that is to be removed transfers leadership first",
    AutoPromoted: "a learner that has caught up is promoted automatically",
    JoiningNodeStarted: "a node that was added starts for the first time",
    IncarnationMismatch: "a message is rejected because its sender's data directory is not the one on record",
    DirectoryOutdated: "a node stops because a peer has seen state that its data directory has lost",
    SecondLeaderRefused: "an unauthenticated peer is rejected for claiming to lead a term that has another leader",
    RemovedRefused: "a message is refused because its sender was removed",
    RemovalReported: "a node learns from a peer that it was removed from the cluster",
    // Authentication and permissions.
    UnauthenticatedRefused: "a write is rejected because the caller is not authenticated",
    PermissionMissing: "a write is rejected because its user lacks a permission",
    // Replication.
    SuffixTruncated: "uncommitted entries are replaced by another leader's",
    StaleAppendKept: "a follower keeps its later entries when a stale AppendEntries repeats earlier ones",
    StaleLeaderRejected: "a request from the leader of an earlier term is rejected",
    CommitBounded: "a follower caps the leader's commit index at the last entry of the AppendEntries request",
    FollowerConflict: "a follower's log has no entry matching the previous index and term of an AppendEntries",
    FigureEight: "an earlier term's entry is on a majority, and is not committed by counting replicas (figure 8)",
    EarlierTermAck: "a response to a request of an earlier term is ignored",
    StaleAck: "a leader ignores a response to an AppendEntries sent before it last probed the follower's log",
    DurableAckWaits: "a follower delays acknowledging duplicate entries until its earlier copies are flushed",
    ReplicationStalled: "a leader probes a peer that has acknowledged no append for an election timeout",
    AcknowledgedLost: "a follower has lost entries that it had acknowledged to its leader",
    BusyFollower: "a follower has no log space for new entries",
    PromiseBroken: "an acknowledgement that is waiting for a flush becomes a rejection because the term changed",
    RequestDropped: "an outgoing request that is waiting for a flush is dropped because the term changed",
    LateFlush: "a flush completes after its entries were overwritten",
    // Snapshot transfer.
    SnapshotNeeded: "a peer needs an entry that its leader's log no longer holds",
    SnapshotFailed: "a snapshot transfer fails, so the peer may still need a snapshot",
    SnapshotStale: "a received snapshot covers nothing beyond the commit index",
    SnapshotKeptSuffix: "a received snapshot's last entry is in the log, so later entries are kept",
    SnapshotDroppedLog: "a received snapshot's last entry is not in the log, so the log is discarded",
    // Watches.
    WatchDiffSent: "a watch is sent a diff because the events since its revision were compacted",
    WatchReset: "a watch is reset because tombstones that it has not seen were compacted",
    RequestsExpired: "an entry expires request records whose deadline has passed",
    TombstonesCompacted: "an entry compacts old tombstones on all nodes",
    HistoryValuesDropped: "the history drops the old values of a revision, and keeps its records",
    HistoryEvicted: "the history's log evicts its oldest revision",
    HistoryArchiveEvicted: "the history's archive evicts a revision",
    RequestDeduplicated: "a duplicate request gets the original's response",
    LeaseTakenOver: "a new leader resumes the timer of a lease",
    LeaseExpired: "a leader revokes an expired lease",
    LeaseCheckpointed: "a leader checkpoints the remaining TTL of a lease in the log",
    LeaseCheckpointCleared: "a keep-alive waits for a log entry that resets its lease's checkpointed TTL",
    // Requests.
    ReadBeforeFirstCommit: "a read waits until the leader has committed an entry of its current term",
    ReadLost: "a pending read fails because its leader steps down",
    WaiterReplaced: "a pending write's entry was replaced by another leader's",
    WriteExpired: "a write times out while it is in the log: its outcome is unknown",
    ForwardLost: "the connection to the leader fails during a forwarded write, so the outcome is unknown",
    ForwardReclaimed: "a node stops waiting for a forwarded request because the leader failed and was replaced",
    RequestRetried: "a request that the leader did not accept is sent again",
    LeaderProbed: "a follower forwards only one write per tick, because the leader is rejecting writes",
    LogFull: "a write is refused because the disk is full",
    ApplyingPaused: "applying entries is paused until the next pass of the event loop",
    LargeEntryOffloaded: "an entry that changes or compares many keys is applied on another thread",
    EntriesLoaded: "committed entries are read back from the log to be applied",
    AppliedBeforeCopied: "a committed entry is applied before it is written to the local log file",
    SentBeforeAppended: "an AppendEntries is due to be sent before its entries are written to the leader's log file",
    AppendClipped: "an append is truncated to the entries that fit in the log's available space",
    LargerSegmentRequested: "an entry exceeds the log's preallocated space, so a larger segment is requested",
    CreditDenied: "an entry exceeds the log's preallocated space, and the disk has no space for a larger segment",
    ClippedWhileReplacing: "only some of the entries that replace a conflicting suffix fit in the log",
    // Snapshot files and log compaction.
    SnapshotTaken: "the store is cloned to be written as a snapshot",
    SnapshotWriteFailed: "a snapshot cannot be written",
    LogCompacted: "log entries covered by the older of the two retained snapshots are compacted",
    CompactionHeld: "compaction is held back for a peer that still needs the entries",
    SnapshotInstalled: "a node installs a leader's snapshot",
    LoadSuperseded: "entries or state read from disk are discarded because a newer snapshot was installed meanwhile",
    WaiterCovered: "a snapshot covers a pending write's entry, so the write's outcome is unknown",
    SnapshotSpaceLow: "writes are rejected because the next snapshot would not fit on the disk",
    // The disk.
    TornTail: "a torn write is cut from the end of the log",
    RollEnded: "recovery finds that a node crashed after closing a log segment, but before starting the next one",
    RollStarted: "recovery finds that a node crashed while writing the first record of a new log segment",
    UnfinishedSegment: "recovery finds a log segment whose preallocation was interrupted by a crash",
    SegmentRolled: "the log rolls over to its next segment",
    SegmentShrunk: "a segment is smaller than the one before it",
    SegmentEnlarged: "a log segment larger than the usual size is preallocated",
    StartNotSynced: "recovery finds that a node crashed before the first record of its log was durable",
    InstallFinished: "recovery finds that a node crashed after installing a snapshot, but before resetting its log",
    SegmentRemoved: "a fully compacted segment is removed",
    LogReachesBack: "recovery reads a record that overwrites entries from log segments that were since removed",
}

thread_local! {
    static REACHED: [Cell<u64>; Mark::ALL.len()] = const { [const { Cell::new(0) }; Mark::ALL.len()] };
}

/// Counts that a mark was reached on this thread; [`mark!`](crate::mark) calls it.
#[inline]
pub fn count(mark: Mark) {
    REACHED.with(|reached| reached[mark as usize].set(reached[mark as usize].get() + 1));
}

/// How often each mark was reached on this thread since the last call, in the order of [`Mark::ALL`].
pub fn take() -> Vec<u64> {
    REACHED.with(|reached| reached.iter().map(Cell::take).collect())
}

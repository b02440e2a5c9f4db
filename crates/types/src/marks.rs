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
    VoteKept: "a vote that was cast before a restart is kept: another candidate is refused",
    VoteRepeated: "a candidate asks again for a vote that it already has, and gets it again",
    CandidateBehind: "a candidate whose log is behind is refused",
    StickyVote: "a vote is refused because the voter still hears from its leader",
    LateVoteResponse: "a response arrives for an election that is over",
    SplitVote: "a candidate requests pre-votes again because its term has no winner yet",
    PollYielded: "a node abandons its pre-vote round in favor of a better candidate",
    PreVoteGuarded: "a node that has just voted refuses a pre-vote",
    LeaderLostQuorum: "a leader steps down because no majority responds",
    LeaderDeposed: "a leader learns of a higher term",
    LeaderSuspected: "the failure detector suspects the leader",
    CampaignInstead: "a voter campaigns in place of a candidate whose log is behind its own",
    // Leadership transfer.
    HandoverStarted: "a leader starts a leadership transfer",
    HandoverAccepted: "a node campaigns because its leader hands over to it",
    HandoverDeclined: "a node declines TimeoutNow because its last entry differs or it is ineligible",
    HandoverTimedOut: "a leadership transfer times out",
    HandoverWhenIneligible: "a leader hands over because it is ineligible, for example with a full or stalled disk",
    CampaignDeferred: "an ineligible node delays its campaign",
    // Membership changes.
    ChangeStarted: "a leader starts a membership change",
    ChangeCompleted: "a leader completes a membership change",
    ChangeTakenOver: "a leader completes a membership change that an earlier leader started",
    ConfigurationRolledBack: "a configuration is rolled back because its entry is overwritten",
    NonVoterCampaigns: "a node campaigns although it is not a voter in its latest configuration",
    LearnerChecksMembership: "a learner without a leader checks whether it is still a member",
    LeaderRetired: "a leader that is no longer a voter gives up leadership",
    HandoverBeforeRemoval: "a leader hands over before its own removal starts",
    AutoPromoted: "a learner that has caught up is promoted automatically",
    JoiningNodeStarted: "a node that was added starts for the first time",
    IncarnationMismatch: "a message is rejected because the sender's incarnation differs from the member's",
    DirectoryOutdated: "a node stops because a peer has seen state that its data directory has lost",
    SecondLeaderRefused: "an unauthenticated peer that claims to be a term's second leader is rejected",
    RemovedRefused: "a message is refused because its sender was removed",
    RemovalReported: "a node that was removed learns of that from a peer",
    // Authentication and permissions.
    UnauthenticatedRefused: "a write is rejected because the caller is not authenticated",
    PermissionMissing: "a write is rejected because its user lacks a permission",
    // Replication.
    SuffixTruncated: "uncommitted entries are replaced by another leader's",
    StaleAppendKept: "a stale append repeats entries, and the entries after them are kept",
    StaleLeaderRejected: "a request from the leader of an earlier term is rejected",
    CommitBounded: "an append's commit index is past the entries it compared, and the follower commits no further",
    FollowerConflict: "a follower's log lacks the entry that an append follows",
    FigureEight: "an earlier term's entry is on a majority, and is not committed by counting replicas (figure 8)",
    EarlierTermAck: "a response to a request of an earlier term is ignored",
    StaleAck: "a response to a request sent before the last probe is ignored",
    DurableAckWaits: "an acknowledgement waits for the flush of an entry that an earlier append brought",
    ReplicationStalled: "a leader probes a peer that has acknowledged no append for an election timeout",
    AcknowledgedLost: "a follower has lost entries that it had acknowledged to its leader",
    BusyFollower: "a follower has no log space for new entries",
    PromiseBroken: "a withheld acknowledgement becomes a rejection because the term changed",
    RequestDropped: "a withheld request is dropped because the term changed",
    LateFlush: "a flush completes after its entries were overwritten",
    // Snapshot transfer.
    SnapshotNeeded: "a peer needs an entry that its leader's log no longer holds",
    SnapshotFailed: "a snapshot transfer fails, and the peer may need another",
    SnapshotStale: "a received snapshot covers nothing beyond the commit index",
    SnapshotKeptSuffix: "a received snapshot's last entry is in the log, so later entries are kept",
    SnapshotDroppedLog: "a received snapshot's last entry is not in the log, so the log is discarded",
    // Watches.
    WatchDiffSent: "a watch is sent a diff because the events since its revision were compacted",
    WatchReset: "a watch is reset because tombstones that it has not seen were compacted",
    TombstonesCompacted: "an entry compacts old tombstones on all nodes",
    RequestDeduplicated: "a duplicate request gets the original's response",
    LeaseTakenOver: "a new leader resumes the timer of a lease",
    LeaseExpired: "a leader revokes an expired lease",
    LeaseCheckpointed: "a leader checkpoints the deadline of a lease",
    LeaseCheckpointCleared: "a keep-alive waits until an entry has cleared the deadline of its lease",
    // Requests.
    ReadBeforeFirstCommit: "a read waits for the commit of the leader's first own entry",
    ReadLost: "a pending read fails because its leader steps down",
    WaiterReplaced: "a pending write's entry was replaced by another leader's",
    WriteExpired: "a write times out while it is in the log: its outcome is unknown",
    ForwardLost: "a forwarded write is lost with its link: its outcome is unknown",
    ForwardReclaimed: "a forwarded request is taken back from a silent leader that was replaced",
    RequestRetried: "a request that the leader did not accept is sent again",
    LeaderProbed: "a leader that rejects writes is probed with one write per tick",
    LogFull: "a write is refused because the disk is full",
    ApplyingPaused: "applying entries is paused until the next pass of the event loop",
    LargeEntryOffloaded: "an entry that changes or compares many keys is applied on another thread",
    EntriesLoaded: "committed entries are read back from the log to be applied",
    AppliedBeforeCopied: "an entry is applied that the log has not appended yet",
    SentBeforeAppended: "entries for a peer are not in the log yet when their message leaves",
    AppendClipped: "an append is truncated to the entries that fit in the log's available space",
    LargerSegmentRequested: "an entry exceeds the log's preallocated space, so a larger segment is requested",
    CreditDenied: "an entry exceeds the log's preallocated space, and the disk has no space for a larger segment",
    ClippedWhileReplacing: "only some of the entries that replace a conflicting suffix fit in the log",
    // Snapshot files and log compaction.
    SnapshotTaken: "the store is cloned to be written as a snapshot",
    SnapshotWriteFailed: "a snapshot cannot be written",
    LogCompacted: "entries covered by the older snapshot are compacted",
    CompactionHeld: "compaction is held back for a peer that still needs the entries",
    SnapshotInstalled: "a node installs a leader's snapshot",
    LoadSuperseded: "loaded entries or state are discarded because a snapshot install superseded them",
    WaiterCovered: "a snapshot covers a pending write's entry, so the write's outcome is unknown",
    SnapshotSpaceLow: "writes are rejected because the next snapshot would not fit on the disk",
    // The disk.
    TornTail: "a torn write is cut from the end of the log",
    RollEnded: "a crash came after the end of a segment and before the start of the next one",
    RollStarted: "a crash came while the first record of the next segment was written",
    UnfinishedSegment: "a crash left a partly prepared segment",
    SegmentRolled: "the log rolls over to its next segment",
    SegmentEnlarged: "a segment of more than the usual size is prepared",
    StartNotSynced: "a crash came before the log's first segment was started",
    InstallFinished: "a crash came after an installed snapshot was renamed, and before the log was reset",
    SegmentRemoved: "a fully compacted segment is removed",
    LogReachesBack: "after older segments were removed, a record replaces entries that were in them",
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

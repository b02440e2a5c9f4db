//! Coverage marks: they show that a test run reached the rare branches that it claims to cover.
//!
//! A fault that never strikes and a branch that is never taken prove nothing. So the branches that matter carry a
//! mark, and a long run fails if it never reached one of them.
//!
//! Each mark counts per thread how often it was reached. That is one addition, so every build does it, and the program that
//! is proved is the one that people get.

use std::cell::Cell;

/// Counts that this branch was taken.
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
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$mark),+];

            /// What it means that this mark was reached.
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
    StickyVote: "a vote is refused because the voter still hears its leader",
    LateVoteResponse: "a response arrives for an election that is over",
    SplitVote: "a candidate polls again because its term has no winner yet",
    PollYielded: "a node gives up its poll in favor of a better candidate",
    PreVoteGuarded: "a node that has just voted refuses a pre-vote",
    LeaderLostQuorum: "a leader steps down because no majority responds",
    LeaderDeposed: "a leader learns of a higher term",
    LeaderSuspected: "the failure detector suspects the leader",
    CampaignInstead: "a voter campaigns in place of a candidate whose log is behind its own",
    // Handing over.
    HandoverStarted: "a leader begins to hand over",
    HandoverAccepted: "a node campaigns because its leader hands over to it",
    HandoverDeclined: "a node that was told to take over does not: its log ends elsewhere, or it cannot write",
    HandoverTimedOut: "a leader goes on, because nobody took over in time",
    HandoverWhenIneligible: "a leader hands over because its disk is full, or stuck in a flush",
    CampaignDeferred: "a node that cannot write leaves the campaign to others",
    // Members.
    ChangeStarted: "a leader begins a change of the members",
    ChangeCompleted: "a leader ends a change of the members",
    ChangeTakenOver: "a leader ends a change that an earlier leader began",
    ConfigurationRolledBack: "a configuration goes because its entry is replaced",
    NonVoterCampaigns: "a node campaigns that its latest configuration leaves out",
    LearnerChecksMembership: "a learner that hears no leader asks whether it is a member",
    LeaderRetired: "a leader has no vote any more, and gives way",
    HandoverBeforeRemoval: "a leader that is to go hands over before the change begins",
    AutoPromoted: "a member gets its vote because it has caught up, and nobody asked",
    JoiningNodeStarted: "a node that was added starts for the first time",
    IncarnationMismatch: "a message is refused because it comes from another data directory than the member's",
    DirectoryOutdated: "a node stops because a peer has heard what its disk has forgotten",
    SecondLeaderRefused: "a second leader of a term is refused, because nothing proves who it is",
    RemovedRefused: "a message is refused because its sender was removed",
    RemovalReported: "a node that was removed learns of that from a peer",
    // Rights.
    UnauthenticatedRefused: "a write is refused because no user is named who may do anything",
    PermissionMissing: "a write is refused because its user lacks a right",
    // Replication.
    SuffixTruncated: "uncommitted entries are replaced by another leader's",
    StaleAppendKept: "a stale append repeats entries, and the entries after them are kept",
    StaleLeaderRejected: "a leader of an earlier term is told that it was deposed",
    CommitBounded: "an append's commit index is past the entries it compared, and the follower commits no further",
    FollowerConflict: "a follower's log lacks the entry that an append follows",
    FigureEight: "an earlier term's entry is on a majority, and is not committed by counting (figure 8)",
    EarlierTermAck: "a response to a request of an earlier term is ignored",
    StaleAck: "a response to a request sent before the last probe is ignored",
    DurableAckWaits: "an acknowledgement waits for the flush of an entry that an earlier append brought",
    ReplicationStalled: "nothing sent to a peer is answered for an election timeout: check whether it arrived",
    AcknowledgedLost: "a follower has lost entries that it had acknowledged to its leader",
    BusyFollower: "a follower has no credit for entries",
    PromiseBroken: "a promise that waited for the disk becomes a refusal, because the term has moved on",
    RequestDropped: "a request that waited for the disk is never sent, because the term has moved on",
    LateFlush: "a flush completes after its entries were overwritten",
    // Snapshots.
    SnapshotNeeded: "a peer needs an entry that its leader's log no longer holds",
    SnapshotFailed: "the transfer of a database file ended, and the peer may need another",
    SnapshotStale: "a database file arrives that covers nothing beyond the commit index",
    SnapshotKeptSuffix: "a database file arrives whose last entry is in the log: the entries after it stay",
    SnapshotDroppedLog: "a database file arrives whose last entry is not in the log: the whole log goes",
    // Watches.
    WatchDiffSent: "a watch hears what differs from what it knows, because the changes since then are gone",
    WatchReset: "a watch starts over, because deletions are forgotten that it has not heard of",
    TombstonesCompacted: "an entry makes all nodes forget old deletions",
    RequestDeduplicated: "a request comes again, and gets the response of the first one",
    LeaseTakenOver: "a new leader resumes the timer of a lease",
    LeaseExpired: "a leader ends a lease whose time is over",
    LeaseCheckpointed: "a leader checkpoints the deadline of a lease",
    LeaseCheckpointCleared: "a keep-alive waits until an entry has cleared the deadline of its lease",
    // Requests.
    ReadBeforeFirstCommit: "a read waits for the commit of the leader's first own entry",
    ReadLost: "a read index is lost with its leader",
    WaiterReplaced: "a waiter's entry was replaced by another leader's",
    WriteExpired: "a write times out while it is in the log: its outcome is unknown",
    ForwardLost: "a forwarded write is lost with its link: its outcome is unknown",
    ForwardReclaimed: "a forwarded request is taken back from a silent leader that was replaced",
    RequestRetried: "a request that the leader did not accept is sent again",
    LeaderProbed: "a leader that takes nothing is asked with one write a tick",
    LogFull: "a write is refused because the disk is full",
    ApplyingPaused: "applying entries goes on in another turn",
    LargeEntryOffloaded: "an entry that changes or compares many keys is applied on another thread",
    EntriesLoaded: "committed entries are read back from the log to be applied",
    AppliedBeforeCopied: "an entry is applied that the log has not appended yet",
    SentBeforeAppended: "entries for a peer are not in the log yet when their message leaves",
    AppendClipped: "an append is cut down to the credit that the log has",
    LargerSegmentRequested: "an entry takes more than all of the credit, so a larger segment is wanted",
    CreditDenied: "an entry takes more than all of the credit, and the disk has no space for a larger segment",
    ClippedWhileReplacing: "the credit covers only a part of the entries that replace others",
    // Database files.
    SnapshotTaken: "a clone of the map is taken, to be written to a database file",
    SnapshotWriteFailed: "a database file cannot be written",
    LogCompacted: "entries that the older database file covers leave the log",
    CompactionHeld: "entries stay in the log for a peer that cannot do without them",
    SnapshotInstalled: "a node takes its state from a leader's database file",
    LoadSuperseded: "entries or a map were read that an install has made useless",
    WaiterCovered: "a database file covers the entry that a write waits for: its outcome is unknown",
    SnapshotSpaceLow: "writes are refused because the next database file would not fit",
    // The disk.
    TornTail: "a torn write is cut from the end of the log",
    RollEnded: "a crash came after the end of a segment and before the start of the next one",
    RollStarted: "a crash came while the first record of the next segment was written",
    UnfinishedSegment: "a crash left a partly prepared segment",
    SegmentRolled: "the log rolls over to its next segment",
    SegmentEnlarged: "a segment of more than the usual size is prepared",
    StartNotSynced: "a crash came before the log's first segment was started",
    InstallFinished: "a crash came after an installed database file got its name, and before the log was reset",
    SegmentRemoved: "a segment that no entry is left in is removed",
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

//! Every way in which Lograft is allowed to differ from etcd. `docs/reference/etcd-compatibility.md` is generated from
//! this file.
//!
//! Wherever the tests avoid a request or normalize a response, they name the difference that allows it. To see one
//! happen, disallow it in a live run: `ETCD_STRICT=NAME scripts/soak-parts/etcd-differential`.

use std::env;
use std::sync::LazyLock;

pub(crate) struct Difference {
    pub(crate) name: &'static str,
    pub(crate) what: &'static str,
    pub(crate) reason: &'static str,
}

impl Difference {
    pub(crate) fn is_allowed(&self) -> bool {
        static STRICT: LazyLock<Option<String>> = LazyLock::new(|| env::var("ETCD_STRICT").ok());
        STRICT.as_deref() != Some(self.name)
    }
}

macro_rules! differences {
    ($(#[$doc:meta])* $list:ident { $($name:ident: $what:literal, $reason:literal;)* }) => {
        $(pub(crate) const $name: Difference = Difference { name: stringify!($name), what: $what, reason: $reason };)*
        $(#[$doc])*
        pub(crate) const $list: &[Difference] = &[$($name),*];
    };
}

differences! {
    /// The differences that an operator should check before replacing etcd.
    NOTABLE {
        MEMORY: "All data must fit into memory, so NOSPACE can come before the quota. Defragment frees only memory.",
            "Lograft serves from memory, and keeps a log and snapshots on disk.";
        HISTORY_LIMIT: "Near the [quota](limits.md#space-quota) or the memory limit, the oldest revisions are compacted without a Compact.",
            "etcd would stop all writes with NOSPACE.";
        OLD_HISTORY: "Without `--auto-compaction-retention`, `lograft etcd` discards \
            [old revisions](limits.md#space-quota) after a day, if the history is large.",
            "etcd keeps them on disk, but here they would fill the memory.";
        ALARMS: "NOSPACE and CORRUPT clear themselves with their cause. A client cannot activate an alarm.",
            "Writes resume without an operator.";
        UNREAD_RESPONSE: "If a client pauses within a large range or revision that is then compacted, its call fails \
            in the middle of the message. A stream that stays unread for 60 to 90 s is reset with CANCEL.",
            "The response is read from the history as the client receives it, and is never held whole.";
        METRICS: "Only `lograft etcd` exports metrics of etcd: [those of its alerts and dashboard](metrics.md#etcds-metrics).",
            "Most of etcd's metrics describe parts that Lograft does not have.";
        CERTIFICATES: "P-521 keys, ECDSA with SHA-512, RSA keys below 2048 bits and X.509 v1 \
            certificates are unsupported. So are name constraints on URIs, and intermediate CAs with \
            critical policies or dates before 1970.",
            "The TLS library does not accept them.";
        LOST_DIRECTORY: "A member that has lost its data directory rejoins with a new member id.",
            "It has forgotten its votes and entries. etcd lets it vote again after the next election, which can lose \
            acknowledged writes.";
    }
}

differences! {
    /// The differences that generated requests would run into.
    TESTED {
        IDS: "Cluster ids, member ids, Raft terms and the ids of leases granted without one have other values.",
            "Each server chooses them.";
        LEASE_ORDER: "Leases, the keys of a lease, and keys that tie in a sort may come in another order.",
            "etcd does not define the order.";
        REMAINING_TTL: "The remaining TTL of a lease may differ by the time between two requests.",
            "It depends on the clock.";
        EVENT_BATCHES: "Events may be batched into watch responses differently, so header revisions may differ.",
            "Batching depends on timing in both servers. The events of each revision are the same.";
        PROGRESS_INTERVAL: "Only under `lograft serve`, `progress_notify` defaults to 10 seconds, not 10 minutes.",
            "A client that resumes from a recent revision is less likely to find it compacted.";
        COMPACTED_WATCH: "A watch that ends as compacted frees its id at once, and canceling it gets no response.",
            "etcd keeps such a watch until it is canceled, and meanwhile ignores the stream's progress requests.";
        DUPLICATE_KEY: "A transaction that may both put and delete a key is always refused. etcd misses this if the \
            deletion has the range end `\\0`, or if it is in a nested transaction that follows the one with the put.",
            "A key changes at most once in a revision. etcd intends the same rule.";
        SORT_BEFORE_LIMIT: "A range with a `limit`, a sort target other than the key and no sort order is sorted \
            before it is cut.",
            "etcd sorts only the first `limit` + 1 keys in this case, and so returns the wrong keys.";
        NEGATIVE_REVISION_IN_TXN: "A range at a negative revision reads the present, also in a transaction.",
            "etcd documents this, and does it outside transactions. Inside one it reports a compacted revision.";
        UNDEFINED_ENUM: "A comparison, a sort option or an alarm request with an undefined enum value is refused.",
            "etcd 3.5 executes writes whose condition it did not understand, and crashes on such a sort target.";
        COMPACT_ZERO: "Compacting at revision 0 always fails as already compacted.",
            "etcd accepts it once, before the first real compaction, and removes nothing.";
        ERROR_PRECEDENCE: "A request with several faults may get the error for another of them, such as a Put with \
            `ignore_value` whose key and lease are both missing.",
            "Both errors are true. etcd's own order differs between a Put and a transaction.";
        GATEWAY_ERROR_FIELD: "An error from the JSON gateway repeats its `message` in the field `error`.",
            "Clients written for earlier versions of etcd read that field.";
    }
}

differences! {
    /// The minor differences that need more data, users, nodes or time than a generated sequence has.
    UNREACHED {
        LAGGING_NODE: "A node that has been unable to apply committed entries for 3 seconds ends its watches, \
            keep-alives, waiting locks and observers as UNAVAILABLE, and refuses new ones.",
            "Its clients then move to a node that is up to date.";
        UNAUTHENTICATED_WATCH: "A watch ends when its user loses the permission. When its login expires, or when auth is \
            turned on, it fails as UNAVAILABLE, so that the client logs in and resumes.",
            "etcd checks a watch only when it starts.";
        COMPARISONS_ARE_LINEARIZABLE: "A transaction that has only comparisons is linearizable.",
            "etcd evaluates it on possibly stale state, although the client did not ask for that.";
        REVOKED_WAITER: "A waiting Lock or Campaign whose token is revoked leaves its key until its lease ends.",
            "The node deletes the key with the caller's permissions, and never bypasses them.";
        REPEATED_LOCK: "If several Lock or Campaign calls have the same name and lease, abandoning one neither \
            releases the lock nor fails the others. A waiter may move to the end of the queue.",
            "etcd deletes their shared key, although a retry of the abandoned call may depend on it.";
        LOGINS: "Tokens are not JWTs, and a user's logins may share one. Beyond 256 waiting logins from one address, \
            Authenticate fails with `too many requests`.",
            "Logins are replicated, and must exhaust neither memory nor processors.";
        NO_PASSWORD: "Logging in as a user without a password fails like a wrong password. `root` can set one later.",
            "A login must not reveal which users exist.";
        AUTH_SIZE: "The name of a user or a role may have 256 bytes. `authRevision` is always 1.",
            "Every change copies the auth state.";
        STRICTER_PERMISSIONS: "With auth enabled, every call except Authenticate and AuthStatus needs a user. Any user \
            may call Status. Compact needs the permission to write all keys.",
            "Older releases of etcd leave more calls open, and 3.5.30 reserves the last three for `root`.";
        SNAPSHOT: "A snapshot has no history. A node serves two at a time, and refuses more as `too many requests`.",
            "It is encoded from memory, which competes with other requests.";
        BOOTSTRAP: "If an initial member is unreachable, the majority waits 5 s before it bootstraps the cluster. \
            That member can join later, while the cluster has a quorum.",
            "A member that has lost its disk must not be taken for a new one.";
        NEW_VOTER: "A member that is added as a voter is listed as one, but votes only once it has \
            caught up. Its name must be unique, and its peer URL spelled as it was added. If all members use TLS, it must too.",
            "A member that never starts cannot cost the quorum.";
        MEMBER_UPDATE: "MemberUpdate leaves a learner a learner.",
            "etcd then lists it as a voter, although it has no vote.";
        ANY_MEMBER: "A learner serves every call. Any member accepts MoveLeader.",
            "Members forward requests to the leader.";
        UNAVAILABLE_WRITE: "A write that a node certainly did not apply, for example because it is stopping, fails \
            with the text `there is no connection available`.",
            "etcd's Go client sends a write again after this error, and after no other.";
        HASHES: "The values of Hash and HashKV can be compared between Lograft nodes, but not with etcd's.",
            "etcd hashes its storage format.";
        GATEWAY_ERRORS: "The gateway answers a wrong method, path or request with other statuses and texts. It refuses \
            JSON that no encoder produces, such as bytes as a list of numbers, and accepts more forms of base64.",
            "etcd's builds differ in these points, according to their libraries.";
        WEBSOCKET_REQUESTS: "A request over a WebSocket may have 64 KiB, and only the same origin may use a cookie.",
            "A message is buffered before it is admitted, and a browser sends cookies for any page.";
        LARGE_REVISION: "The gateway sends a revision of more than 2 MiB as one line, but in several HTTP chunks.",
            "The revision is never held whole.";
        BROWSERS: "Web pages of other origins are refused unless `--cors` lists them, and so is plain HTTP to a host \
            name that is not [allowed](access-control.md#allowed-hosts). Under `lograft etcd`, programs other than \
            browsers may use any name on etcd's paths.",
            "Otherwise any web page could read and write the keys of a cluster that its visitor can reach.";
    }
}

//! Every way in which Lograft is allowed to differ from etcd. `docs/reference/etcd-compatibility.md` is generated from
//! this file.
//!
//! Wherever the tests avoid a request or normalize a response, they name the difference that allows it. To see one
//! happen, disallow it in a live run: `ETCD_STRICT=NAME scripts/etcd-differential`.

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
    /// The differences that generated requests would run into.
    TESTED {
        IDS: "Cluster ids, member ids, Raft terms and the ids of leases granted without one have other values.",
            "Each server chooses them.";
        LEASE_ORDER: "Lists of leases, and of the keys of a lease, may come in another order.",
            "etcd does not define the order.";
        REMAINING_TTL: "The remaining TTL of a lease may differ by the time between two requests.",
            "It depends on the clock.";
        EVENT_BATCHES: "A watch response may hold more or fewer revisions, and its header follows from that.",
            "Batching depends on timing in both servers. The events of each revision are the same.";
        PROGRESS_INTERVAL: "An idle watch with `progress_notify` gets progress every 10 seconds, not every 10 minutes.",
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
    /// The differences that need more data, users, nodes or time than a generated sequence has.
    UNREACHED {
        MEMORY: "All keys, values and history must fit into memory. `lograft serve` has no quota by default, and \
            Defragment has nothing to do.",
            "Lograft serves from memory, and keeps a log and snapshots on disk.";
        HISTORY_LIMIT: "History is also bounded in bytes, so a revision can be reported as compacted without a \
            Compact, and never causes NOSPACE. `lograft history keep` or the quota sets the limit.",
            "A cluster whose clients never compact must not run out of memory.";
        KEY_SIZE: "Keys and range bounds may have 4 KiB, unless `--max-key-bytes` allows more.",
            "Keys are held in indexes, tombstones and leases. etcd limits only the whole request.";
        REQUEST_SIZE: "A value may have 1.5 MiB and a request 2 MiB. In etcd the whole write must fit into 1.5 MiB.",
            "Both of Lograft's APIs share `--max-value-bytes` and `--max-request-bytes`.";
        WRITE_SIZE: "A DeleteRange, or a transaction that can write, is refused if its ranges cover more than 100,000 \
            keys or it would return more than 3 MiB.",
            "Every node applies the write in one step, and all other writes wait for it.";
        READ_SIZE: "A read-only transaction is refused if it would visit more than a million keys besides its \
            largest range. A sorted, filtered or past range visits all its keys, whatever its limit.",
            "One request must not occupy a node for minutes.";
        UNREAD_RESPONSE: "If a client pauses within a large range or revision that is then compacted, its call fails \
            in the middle of the message. A stream that stays unread for 60 to 90 s is reset with CANCEL.",
            "The response is read from the history as the client receives it, and is never held whole.";
        LARGE_REVISION: "The gateway sends a revision of more than 2 MiB as one line, but in several HTTP chunks.",
            "The revision is never held whole.";
        LAGGING_NODE: "A node that has been unable to apply committed entries for 3 seconds ends its watches, \
            keep-alives, waiting locks and observers as UNAVAILABLE, and refuses new ones.",
            "Its clients then move to a node that is up to date.";
        UNAUTHENTICATED_WATCH: "Without a valid token, the responses that cancel watches have an empty header, and \
            the stream fails after `--request-timeout`. A stream also fails when its token is revoked.",
            "Only users may learn the revision, or keep a stream open.";
        TXN_SIZE: "Besides etcd's 128 entries per list, a transaction may have 512 comparisons and operations in total, \
            and 16 levels.",
            "This bounds the time to validate, authorize and apply it.";
        LEASE_SIZE: "A lease may have 100,000 keys, and a user 200,000 leases.",
            "The keys of a lease are deleted in one step.";
        LEASE_FAILOVER: "A lease keeps its remaining TTL across a leader change. etcd restarts it at the full TTL, \
            unless lease checkpoints are enabled.",
            "Otherwise frequent elections would keep the lock of a dead holder alive.";
        WATCH_COUNT: "A user may have 10,000 watches on each node. While auth is disabled, each client address counts \
            as a user.",
            "One client must not exhaust a node's memory.";
        SORT_TIES: "Keys that tie in a sorted range are in ascending key order.",
            "etcd does not define their order. It is the same for up to 12 keys.";
        COMPARISONS_ARE_LINEARIZABLE: "A transaction that has only comparisons is linearizable.",
            "etcd evaluates it on possibly stale state, although the client did not ask for that.";
        LEASE_OWNER: "With auth enabled, a lease belongs to the user who granted it, and other users cannot use it.",
            "Otherwise any user could keep another's lock alive, or release it.";
        REVOKED_WAITER: "If the token of a waiting Lock or Campaign call is revoked, the call fails, but its key stays \
            in the queue until its lease ends or a client deletes it.",
            "The node deletes the key with the caller's permissions, and never bypasses them.";
        REPEATED_LOCK: "If several Lock or Campaign calls have the same name and lease, abandoning one neither \
            releases the lock nor fails the others. A waiter may move to the end of the queue.",
            "etcd deletes their shared key, although a retry of the abandoned call may depend on it.";
        PLAINTEXT: "`lograft serve` accepts passwords and tokens only over TLS or loopback, unless it has \
            `--allow-plaintext-auth`. `lograft etcd` accepts them anywhere.",
            "Anyone on the network could read them.";
        LOGINS: "Logins of a user at one node may share a token. A user has at most 64 and a cluster 2,048; a \
            new one replaces the least recently used. Beyond 256 waiting logins from one address, \
            Authenticate fails with `too many requests`. Tokens are not JWTs.",
            "Logins are replicated, and must exhaust neither memory nor processors.";
        NO_PASSWORD: "A user without a password gets the error for a wrong one, and can be given one later. \
            UserAdd uses `hashedPassword`, which must be a bcrypt hash.",
            "A login must not reveal which users exist.";
        AUTH_SIZE: "Users and roles may take 256 KiB, and a name 256 bytes. More users can be imported, but not \
            added. `authRevision` is always 1.",
            "Every change copies the auth state.";
        STRICTER_PERMISSIONS: "With auth enabled, only Authenticate and AuthStatus need no user. Compact needs `root` or \
            the permission to write all keys, LeaseGrant some write permission, and `/metrics` on the \
            client port an observer. An open watch ends when its user loses the permission or the \
            password.",
            "etcd leaves some of these open to every client, and checks a watch only when it starts.";
        SNAPSHOT: "A snapshot has no history. A node serves two at a time, and refuses more as `too many requests`.",
            "It is encoded from memory, which competes with other requests.";
        WRITER_METADATA: "A user who may write a key may also compare and read its revisions, version and lease.",
            "Conditional writes need them.";
        BOOTSTRAP: "A majority bootstraps a cluster only after the other members were silent for 5 s. Those can \
            join only while the cluster has a quorum.",
            "A member that has lost its disk must not be taken for a new one.";
        NEW_VOTER: "A member that is added as a voter is listed as one, but votes only once it has \
            caught up. Its name must be unique, and its peer URL spelled as it was added, with the cluster's scheme.",
            "A member that never starts cannot cost the quorum.";
        MEMBER_UPDATE: "MemberUpdate leaves a learner a learner, and does not move a running member to or from TLS.",
            "The member would be unreachable. Restart it with its new URL, which it then registers itself.";
        LEARNERS: "A learner serves every call.", "It forwards them, as a follower does.";
        ALARMS: "NOSPACE is reported while the responding node's disk is full or the data has reached the quota, \
            and CORRUPT while no majority confirms its state. Both clear themselves.",
            "Writes resume as soon as there is space, without an operator.";
        MOVE_LEADER: "Any member accepts MoveLeader, not only the leader.",
            "Lograft forwards the request.";
        UNAVAILABLE_WRITE: "A write that a node certainly did not apply, for example because it is stopping, fails \
            with the text `there is no connection available`.",
            "etcd's Go client sends a write again after this error, and after no other.";
        HASHES: "The values of Hash and HashKV can be compared between Lograft nodes, but not with etcd's. With \
            auth enabled, the caller needs the backup permission, or must be an observer who may read every key.",
            "etcd hashes its storage format. A hash confirms a guess of a value.";
        METRICS: "Only `lograft etcd` exports metrics of etcd: [those of its alerts and dashboard](metrics.md#etcds-metrics).",
            "Most of etcd's metrics describe parts that Lograft does not have.";
        GATEWAY_JSON: "The gateway accepts a duplicate field, and base64 that is unpadded or URL-safe. It refuses a \
            quoted integer with an exponent, bytes as a list of numbers, `null` in a list, and two fields of a `oneof`. \
            Its errors for malformed JSON have other texts.",
            "etcd's builds differ in these points, according to their JSON library. Encoders produce none of the \
            refused forms.";
        GATEWAY_ROUTES: "The gateway answers a method other than POST with 501, and an unknown path with an error in \
            JSON. etcd 3.4 answers with 405 and 404 in plain text.",
            "Lograft follows the newer gateway library.";
        GATEWAY_STREAM_ERROR: "An invalid request on a stream of the gateway ends the stream with the status 400.",
            "etcd reports 500 for the first request, and nothing for a later one, so that its client waits forever.";
        WEBSOCKETS: "The gateway refuses a WebSocket upgrade with 501.",
            "A POST to the same path streams in both directions.";
        BROWSERS: "The gateway sends no `Access-Control-Allow-Origin: *`, answers OPTIONS with 501, and refuses plain \
            HTTP to a host name that the node does not advertise, unless `--allowed-host` lists it.",
            "Otherwise any web page could read and write the keys of a cluster that its visitor can reach.";
    }
}

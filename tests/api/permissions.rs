//! Every request shape against each missing permission.
//!
//! The protected keys begin with `k`. All data that a denied caller must not learn contains the word `secret`.

mod etcd;
mod revocation;

use std::collections::BTreeMap;

use lograft::client::token;
use lograft::proto::v1;
use tonic::Code;

use crate::api::call::{Call, Protocol, call, coin, product};
use crate::api::cluster::{Cluster, SAMPLE};
use crate::api::endpoint::{Endpoint, Failure, code};

/// A bit set of permissions, such as [`READ`] and [`WRITE`].
type Permissions = u8;

const READ: Permissions = 1;
const WRITE: Permissions = 1 << 1;
/// Permission to read and write unprotected keys, and the first key of the protected range.
const OTHER_KEYS: Permissions = 1 << 2;
const LEASE: Permissions = 1 << 3;
const BACKUP: Permissions = 1 << 4;
const OBSERVE: Permissions = 1 << 5;
const OPERATE: Permissions = 1 << 6;
const ALL: Permissions = (1 << 7) - 1;

/// The fields of a role for each permission, in the order of their bits.
const ROLE_FIELDS: [&str; 7] = [
    "keys{prefix:'k' read:true} keys{prefix:'rollouts/' read:true}",
    "keys{prefix:'k' write:true}",
    "keys{prefix:'other' read:true write:true} keys{prefix:'k/a' read:true write:true}",
    "lease:true",
    "backup:true",
    "observer:true",
    "operator:true",
];

/// The caller needs at least one permission from each of these sets.
type Needs = &'static [Permissions];

const ANY_USER: Needs = &[];
const READS: Needs = &[READ];
const WRITES: Needs = &[WRITE];
const READS_AND_WRITES: Needs = &[READ, WRITE];
/// The permissions that reveal a key's metadata (everything except its value).
const METADATA: Needs = &[READ | WRITE];

const SEED: &str = "
    success{set{key:'k/a' value:'secret'}}
    success{set{key:'k/key' value:'secret'}}
    success{set{key:'k/secret' value:'secret'}}";

const RANGES: [&str; 3] = ["prefix:'k/'", "start:'k/a' end:'k/z'", "prefix:'k/' start:'k/a'"];

pub(crate) struct Case {
    pub(crate) call: Call,
    needs: Vec<Permissions>,
    /// Requests that `root` sends before each permitted attempt. Their errors are ignored.
    setup: Vec<Call>,
    /// The expected status code of a permitted attempt.
    permitted: Code,
    /// False for the many generated transactions, which are tried with fewer callers and encodings.
    is_top_level: bool,
}

fn case(method: &'static str, request: &str, needs: &[Permissions]) -> Case {
    let call = call(method, request);
    let needs = needs.to_vec();
    Case { call, needs, setup: Vec::new(), permitted: Code::Ok, is_top_level: true }
}

impl Case {
    fn after(self, setup: &[(&'static str, &str)]) -> Self {
        Self { setup: setup.iter().map(|(method, request)| call(method, request)).collect(), ..self }
    }

    fn over_http(self, route: &'static str, header: &str) -> Self {
        Self { call: self.call.with_route(route).with_header(header), ..self }
    }

    fn is_public(&self) -> bool {
        [
            "Cluster/Health",
            "Auth/Login",
            "Auth/Providers",
            "Auth/SignIn",
            "etcd.Auth/AuthStatus",
            "etcd.Auth/Authenticate",
        ]
        .contains(&self.call.name)
    }

    /// The callers who must be denied. For each need, one user has every other permission.
    fn denied_callers(&self) -> Vec<Caller> {
        let needs = self.needs.iter().filter(|any| **any != OTHER_KEYS);
        let mut callers: Vec<_> = needs.map(|any| Caller::User(ALL & !any)).collect();
        if self.is_top_level && !self.is_public() {
            callers.extend([Caller::Anonymous, Caller::UnknownToken]);
        }
        callers
    }

    fn encodings(&self, index: usize) -> Vec<(Protocol, Call)> {
        if self.is_top_level {
            return self.call.encodings();
        }
        let mut calls = [self.call.clone(), self.call.clone().with_bytes()];
        calls.rotate_left(coin(index));
        [Protocol::Grpc, Protocol::Http].into_iter().zip(calls).collect()
    }

    /// The callers with just enough permissions.
    fn permitted_callers(&self) -> Vec<Caller> {
        let minimal = self.needs.iter().fold(vec![0], |sets, any| {
            let bits = (0..7).map(|bit| 1 << bit).filter(|bit| any & bit != 0);
            bits.flat_map(|bit| sets.iter().map(move |set| set | bit)).collect()
        });
        let is_public = self.is_public();
        minimal.into_iter().map(|set| if is_public { Caller::Anonymous } else { Caller::User(set) }).collect()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Caller {
    Anonymous,
    UnknownToken,
    User(Permissions),
}

/// Returns all cases of the permission table. `position` must be a valid watch position.
pub(crate) fn cases(position: &str) -> Vec<Case> {
    let mut cases = key_cases();
    let ranges = [&RANGES[..], &["key:'k/key'"]].concat();
    let position = format!("position:'{position}'");
    let starts = ["", "from_revision:1", "from_revision:1000000", "initial:true", &position];
    let options = [
        "prev_kv:true",
        "no_set:true",
        "no_delete:true",
        "progress:true",
        "no_coalesce:true",
        "authors:true",
    ];
    let watches = [product(&[&ranges, &starts]), product(&[&ranges[..1], &options])].concat();
    cases.extend(watches.iter().map(|watch| case("Kv/Watch", watch, READS)));
    let pages = ["", "start:'k/a' limit:1", "start_after:'k/x' reverse:true"];
    cases.extend(product(&[&ranges[..1], &pages]).iter().map(|page| case("Kv/Tree", page, READS)));
    cases.push(case("Kv/Usage", "prefix:'k/' depth:2 limit:1", READS));
    cases.push(case("Kv/Search", "prefix:'k/' text:'e' start_after:'k/a' limit:1", READS));
    cases.push(case("Kv/Tree", "prefix:'k/' serializable:true", READS));
    cases.push(case("Kv/Usage", "prefix:'k/' serializable:true", READS));
    cases.push(case("Kv/Search", "prefix:'k/' text:'e' serializable:true", READS));
    cases.push(case("History/Changes", "prefix:'k/' user:'ann' no_locks:true schemas:true", READS));
    cases.push(case("Kv/Watch", "prefix:'other' more_prefixes:'k/'", &[READ, OTHER_KEYS]));
    cases.extend(apply_cases());
    cases.extend(import_cases());
    cases.extend(settings_cases());
    cases.extend(history_cases());
    cases.extend(lease_cases());
    cases.extend(etcd::cases());
    cases.extend(admin_cases());
    cases
}

/// Operations that can stand alone or in a transaction: the method, the field of `Op`, and the request.
fn operations() -> Vec<(&'static str, &'static str, String, Needs)> {
    let mut all = Vec::new();
    let mut add = |method, field, parts: &[&[&str]], needs| {
        all.extend(product(parts).into_iter().map(|request| (method, field, request, needs)));
    };
    let key = &["key:'k/key'"][..];
    add("Kv/Get", "get", &[key, &["", "serializable:true"]], READS);
    let lists = [
        "serializable:true",
        "limit:1",
        "keys_only:true",
        "count_only:true",
        "start_after:'k/b'",
        "start_after:'k/x' reverse:true",
        "sort:VERSION min_mod_revision:1 max_mod_revision:1000000",
        "sort:CREATE_REVISION min_create_revision:1",
        "sort:MOD_REVISION max_create_revision:1000000",
    ];
    add("Kv/List", "list", &[&RANGES], READS);
    add("Kv/List", "list", &[&RANGES[..1], &lists], READS);
    for (prev_kv, needs) in [("", WRITES), ("prev_kv:true", READS_AND_WRITES)] {
        add("Kv/Set", "set", &[key, &["value:'v'", "keep_value:true keep_lease:true"], &[prev_kv]], needs);
        add("Kv/Delete", "delete", &[key, &[prev_kv]], needs);
        add("Kv/DeleteRange", "delete_range", &[&RANGES[..2], &[prev_kv]], needs);
    }
    add("Kv/Set", "set", &[key, &["value:'v' lease:7", "value:'v' ttl_ms:3600000"]], WRITES);
    all
}

fn key_cases() -> Vec<Case> {
    let mut cases = Vec::new();
    // Parts of transactions. A permission is needed whether or not the branch is taken.
    let mut parts = Vec::new();
    for (method, field, request, needs) in operations() {
        cases.push(case(method, &request, needs));
        parts.extend(
            ["success", "failure"].map(|branch| (format!("{branch}{{{field}{{{request}}}}}"), needs)),
        );
    }
    for (operand, needs) in [
        ("value:'guess'", READS),
        ("version:1 result:NOT_EQUAL", METADATA),
        ("create_revision:1 result:GREATER", METADATA),
        ("mod_revision:1 result:LESS", METADATA),
        ("lease:7", METADATA),
    ] {
        parts.push((format!("compare{{key:'k/key' {operand}}}"), needs));
        parts.push((format!("compare{{prefix:'k/' {operand}}}"), READS));
    }
    // A transaction that only reads is not replicated, so each part also appears beside a permitted write.
    let surroundings: [(&str, Needs); 4] = [
        ("PART", &[]),
        ("success{txn{PART}}", &[]),
        ("success{get{key:'other'}} failure{txn{failure{txn{success{txn{PART}}}}}}", &[OTHER_KEYS]),
        ("success{set{key:'other' value:'v'}} success{txn{PART}}", &[OTHER_KEYS]),
    ];
    for (part, needs) in parts {
        for (around, also) in surroundings {
            let txn = case("Kv/Txn", &around.replace("PART", &part), &[needs, also].concat());
            cases.push(Case { is_top_level: around == "PART" && part.starts_with("compare"), ..txn });
        }
    }

    // Conditions, fences and request ids. A failed condition would reveal the key's revision.
    let mut id = 0;
    for (method, request, needs) in [
        ("Kv/Set", "key:'k/key' value:'v'", WRITES),
        ("Kv/Delete", "key:'k/key'", WRITES),
        ("Kv/DeleteRange", "prefix:'k/'", WRITES),
        ("Kv/DeleteRange", "prefix:'k/' limit:1", WRITES),
        ("Kv/DeleteRange", "prefix:'k/' limit:2 prev_kv:true", READS_AND_WRITES),
        ("Kv/Txn", "success{delete{key:'k/key'}}", WRITES),
        ("Kv/Txn", "success{get{key:'k/key'}}", READS),
    ] {
        id += 1;
        let options = ["", "if_lease:7 message:'why'", &format!("request_id:'{id}' issued_revision:1")];
        cases.extend(product(&[&[request], &options]).iter().map(|request| case(method, request, needs)));
    }
    for (method, route) in [("Kv/Set", "PUT /v1/kv/{key}"), ("Kv/Delete", "DELETE /v1/kv/{key}")] {
        let failing = |case| Case { permitted: Code::FailedPrecondition, ..case };
        let http = |header| case(method, "key:'k/key'", WRITES).over_http(route, header);
        let conditions = ["key:'k/key' if_mod_revision:0", "key:'k/key' if_mod_revision:1 if_lease:7"];
        cases.extend(conditions.map(|request| failing(case(method, request, WRITES))));
        cases.extend([
            http("If-Match: *"),
            failing(http("If-Match: \"1\"")),
            failing(http("If-None-Match: *")),
        ]);
    }
    for route in ["GET /v1/kv/{key}", "HEAD /v1/kv/{key}"] {
        let get = |header| case("Kv/Get", "key:'k/key'", READS).over_http(route, header);
        cases.extend(["", "If-None-Match: *", "If-Match: *"].map(get));
    }
    cases.push(case("Kv/List", "prefix:'k/'", READS).over_http("HEAD /v1/kv", ""));
    cases
}

fn apply_cases() -> Vec<Case> {
    let apply = |request, needs| case("Kv/Apply", request, needs);
    let schema = "set_schema{prefix:'ks/' json:'{}' overrides:'ko/'}";
    vec![
        apply(
            "changes{key:'k/key' value:'v' type:'text' ttl_ms:3600000 if_mod_revision:1} message:'why'",
            WRITES,
        ),
        apply("changes{key:'k/key' delete:true} request_id:'apply' issued_revision:1", WRITES),
        apply("changes{key:'k/key' value:'v'} dry_run:true", READS),
        apply("changes{key:'other' value:'v'} compare{key:'k/key' value:'guess'}", &[READ, OTHER_KEYS]),
        apply(
            "changes{key:'other' value:'v'} compare{prefix:'k/' version:1} dry_run:true",
            &[READ, OTHER_KEYS],
        ),
        apply(schema, READS_AND_WRITES),
        apply("set_schema{prefix:'other/' json:'{}' overrides:'kp/'} dry_run:true", &[READ, OTHER_KEYS]),
        apply("delete_schema:'ks/'", READS_AND_WRITES).after(&[("Kv/Apply", schema)]),
        apply("set_schemas{prefix:'ks/' json:'{}'}", READS_AND_WRITES),
        apply("delete_schemas:'ks/' if_schemas{prefix:'ks/' json:'{}'}", READS_AND_WRITES)
            .after(&[("Kv/Apply", "set_schema{prefix:'ks/' json:'{}'}")]),
        apply("delete_schemas:'ks/'", READS_AND_WRITES).after(&[("Kv/Apply", schema)]),
        case("Kv/Schemas", "prefix:'k' start_after:'k'", ANY_USER),
    ]
}

/// The planner reads and writes through the other methods. A copy writes as an import does, but only if its source exists.
fn import_cases() -> Vec<Case> {
    let import = |request: &str, needs| {
        let request = format!("files{{name:'a.yaml' text:'a: 1'}} prefix:'ki/' {request}");
        case("Import/Files", &request, needs).after(&[("Kv/Delete", "key:'ki/a'")])
    };
    let copy = |request: &str| {
        let request = format!("source:'kc/' target:'kd/' is_prefix:true dry_run:true {request}");
        case("Import/Copy", &request, READS).after(&[("Kv/Set", "key:'kc/a' value:'secret'")])
    };
    let outdated = |case| Case { permitted: Code::FailedPrecondition, ..case };
    vec![
        import(
            "format:'yaml' documents:1 indexed_lists:true allow_empty:true message:'why'",
            READS_AND_WRITES,
        ),
        import("prune:true exclude:'b' yes:true schema:'{}' overrides:'kj/' dry_run:true", READS),
        outdated(import("if_plan:'other'", READS)),
        copy("delete_source:true prune:true exclude:'b' permanent:true yes:true message:'why'"),
        outdated(copy("keep_ttls:true if_plan:'other'")),
    ]
}

fn settings_cases() -> Vec<Case> {
    let rollout = case("Settings/Rollout", "name:'none'", READS);
    vec![
        case("Settings/Describe", "keys{key:'k/key' type:'text' revision:3} secrets_only:true", READS),
        case("Settings/Describe", "keys{key:'other'} prefix:'k/' serializable:true", &[READ, OTHER_KEYS]),
        Case { permitted: Code::InvalidArgument, ..rollout },
    ]
}

/// An undo also needs to write the keys of its plan, which only a reader can see. These plans are empty; the tests in
/// [`crate::api::history`] cover the others, and a compaction by a user who may write all keys.
fn history_cases() -> Vec<Case> {
    let ranges = [&RANGES[..2], &["key:'k/key'"]].concat();
    let periods =
        ["from_revision:1 to_revision:1", "since_ms:1 to_revision:1", "since_time_ms:1 to_revision:1"];
    let changes =
        ["", "values:true", "limit:1", "page_token:'0-2.1'", "serializable:true", "large_page:true"];
    let diffs = ["keys_only:true", "limit:1", "start_after:'k/b'", "serializable:true", "large_page:true"];
    let mut cases = Vec::new();
    let mut add = |method, parts: &[&[&str]]| {
        cases.extend(product(parts).iter().map(|request| case(method, request, READS)));
    };
    // The first `SEED` is revision 3.
    let revisions = ["revision:3", "revision:3 serializable:true"];
    add("Kv/Get", &[&["key:'k/key'"], &revisions]);
    add("Kv/List", &[&RANGES, &["revision:3"], &["", "count_only:true", "large_page:true"]]);
    for method in ["History/Changes", "History/Diff", "History/Undo"] {
        add(method, &[&ranges, &periods]);
    }
    add("History/Changes", &[&ranges[..1], &changes]);
    add("History/Diff", &[&ranges[..1], &["from_revision:1"], &diffs]);
    add("History/Undo", &[&ranges[..1], &["revision:1"], &["", "dry_run:true message:'why'"]]);
    // The error for a future revision contains the current one, so the denial must come first.
    let future =
        |method, request, needs| Case { permitted: Code::OutOfRange, ..case(method, request, needs) };
    cases.extend([
        future("Kv/Get", "key:'k/key' revision:1000000", READS),
        future("History/Diff", "prefix:'k/' from_revision:1000000", READS),
        future("History/Undo", "prefix:'k/' revision:1000000", READS),
        future("History/Compact", "revision:1000000", &[OPERATE]),
        case("History/SetLimit", "limit_bytes:67108864", &[OPERATE]),
        case("History/Status", "", ANY_USER),
        case("History/Status", "prefix:'k/' replaced_keys:1 replaced_bytes:1", ANY_USER),
        case("History/Status", "prefix:'k/'", METADATA),
    ]);
    cases
}

/// Leases without an owner: 7 has no keys, and 8 has a protected one.
const UNOWNED_LEASES: [(&str, &str); 5] = [
    ("Auth/Change", "enabled:false"),
    ("Lease/Grant", "id:7 ttl_ms:3600000"),
    ("Lease/Grant", "id:8 ttl_ms:3600000"),
    ("Kv/Set", "key:'k-secret' lease:8"),
    ("Auth/Change", "enabled:true"),
];

fn lease_cases() -> Vec<Case> {
    let grants = &[LEASE | WRITE | OTHER_KEYS | OPERATE];
    vec![
        case("Lease/Grant", "ttl_ms:3600000", grants),
        case("Lease/Grant", "ttl_ms:3600000 id:9 name:'n'", grants).after(&[("Lease/Revoke", "id:9")]),
        case("Lease/List", "", ANY_USER),
        case("Lease/Grant", "ttl_ms:3600000 id:9 lock:'job' lock_value:'v'", grants)
            .after(&[("Lease/Revoke", "id:9")]),
        case("Lease/List", "start_after:7 limit:1 with_time_left:true large_page:true", ANY_USER),
        case("Lease/Locks", "prefix:'k' start_after:'k'", ANY_USER),
        case("Lease/ListTtls", "prefix:'k/' start:'k/a'", READS),
        case("Lease/KeyTtl", "key:'k/ttl'", READS).after(&[("Kv/Set", "key:'k/ttl' ttl_ms:3600000")]),
        case("Lease/RenewKey", "key:'k/ttl'", WRITES).after(&[("Kv/Set", "key:'k/ttl' ttl_ms:3600000")]),
        case("Lease/KeepAlive", "id:7", ANY_USER),
        case("Lease/KeepAlive", "id:8", WRITES),
        case("Lease/TimeToLive", "id:8", ANY_USER),
        case("Lease/TimeToLive", "id:8 keys:true", METADATA),
        case("Lease/TimeToLive", "id:8 keys:true start_after:'k'", METADATA),
        case("Lease/Revoke", "id:8", WRITES).after(&UNOWNED_LEASES),
    ]
}

fn admin_cases() -> Vec<Case> {
    let observer = |method, request| case(method, request, &[OBSERVE | OPERATE]);
    let auth = |request: &str| case("Auth/Change", request, &[OPERATE]);
    let members = |request| case("Cluster/MemberChange", request, &[OPERATE]);
    let role = "set_role{name:'r' operator:true observer:true backup:true lease:true
        keys{prefix:'p' read:true write:true} ranges{from:'a' to:'c' read:true write:true}
        quota{keys:1 bytes:1 leases:1 watches:1}}";
    let user = "set_user{name:'u' roles:'r'}";
    let issuer = r#"set_issuer{name:'i' url:'https://issuer.example' audiences:'a' required_claims{name:'n' value:'v'}
        jwks:'{"keys":[{"kty":"OKP","crv":"Ed25519","x":"AAAA"}]}'}"#;
    let binding = "set_binding{name:'b' issuer:'i' claims{name:'sub' value:'u'} roles:'root'}";
    let sha256 = "0".repeat(64);
    let token = format!("add_token{{user:'u' sha256:'{sha256}' expires_in_s:3600}}");
    let add = "changes{add{name:'new' peer_urls:'http://127.0.0.1:1' no_auto_promote:true}}";
    let remove = "changes{remove{member:'new'}}";
    vec![
        case("Cluster/Health", "", ANY_USER),
        observer("Cluster/Status", ""),
        observer("Cluster/Status", "others:true"),
        observer("Cluster/Status", "").over_http("GET /metrics", ""),
        observer("Cluster/Status", "").over_http("GET /readyz?verbose", ""),
        observer("Cluster/Top", ""),
        observer("Cluster/Samples", "since_time_ms:1"),
        case("Auth/Logout", "", ANY_USER),
        case("Auth/WhoAmI", "", ANY_USER),
        observer("Cluster/MemberList", ""),
        observer("Cluster/MemberList", "serializable:true"),
        case("Cluster/Backup", "stamped:true", &[BACKUP | OPERATE]),
        case("Cluster/Backup", "serializable:true", &[BACKUP | OPERATE]),
        case("Cluster/Backup", "etcd_format:true", &[BACKUP | OPERATE]),
        case("Cluster/FinalizeUpgrade", "", &[OPERATE]),
        case("Cluster/Snapshot", "", &[BACKUP | OPERATE]),
        case("Cluster/Verify", "since_time_ms:1", &[OPERATE]),
        case("Auth/Show", "", &[OPERATE]),
        auth("enabled:false"),
        auth("enabled:true"),
        auth(role),
        auth(user),
        auth(&token),
        auth("set_password{user:'u' password:'p'}"),
        Case {
            permitted: Code::Unauthenticated,
            ..case("Auth/Login", "user:'u' password:'guess'", ANY_USER)
        },
        auth(&format!("remove_token{{sha256:'{}'}}", &sha256[..12])).after(&[("Auth/Change", &token)]),
        auth("set_rate_limit{user:'u' requests_per_s:1 bytes_per_s:1}").after(&[("Auth/Change", user)]),
        auth("remove_rate_limit{address:'10.0.0.7'}")
            .after(&[("Auth/Change", "set_rate_limit{address:'10.0.0.7' requests_per_s:1}")]),
        auth("set_rules:'lograft'"),
        Case {
            permitted: Code::InvalidArgument,
            ..case("Auth/ChangePassword", "old_password:'guess' new_password:'p'", ANY_USER)
        },
        case("Auth/Providers", "", ANY_USER),
        Case {
            permitted: Code::NotFound,
            ..case("Auth/SignIn", "issuer:'none' code:'c' code_verifier:'v' redirect_uri:'r'", ANY_USER)
        },
        auth(issuer),
        // No provider listens there.
        Case {
            permitted: Code::InvalidArgument,
            ..auth(
                "set_issuer{name:'i' url:'http://127.0.0.1:2' client_id:'c' client_secret:'s' scopes:'s' ca_pem:'ca'}",
            )
        },
        auth(binding).after(&[("Auth/Change", issuer)]),
        auth("block_user:'i:u'").after(&[("Auth/Change", issuer)]),
        auth("unblock_user:'i:u'").after(&[("Auth/Change", issuer), ("Auth/Change", "block_user:'i:u'")]),
        auth("remove_binding:'b'").after(&[("Auth/Change", issuer), ("Auth/Change", binding)]),
        auth("remove_issuer:'i'").after(&[("Auth/Change", issuer)]),
        auth("remove_user:'u'").after(&[("Auth/Change", user)]),
        auth("remove_role:'r'").after(&[("Auth/Change", role)]),
        members(add),
        members("changes{update{member:'new' peer_urls:'http://127.0.0.1:2'}}"),
        members("changes{update{member:'new' priority:2}}"),
        // The learner does not run, so it has not caught up.
        Case { permitted: Code::FailedPrecondition, ..members("changes{promote{member:'new'}}") },
        members(remove).after(&[("Cluster/MemberChange", add)]),
        case("Cluster/TransferLeadership", "to:'n2'", &[OPERATE]),
        case("Cluster/TransferLeadership", "", &[OPERATE]),
    ]
}

struct Fixture {
    cluster: Cluster,
    cases: Vec<Case>,
    tokens: BTreeMap<Caller, String>,
}

impl Fixture {
    /// Starts the cluster and selects its cases. A single node gets all but the `Cluster` methods; a larger cluster
    /// gets a sample of the `Kv` and `History` cases, and all others.
    async fn start(size: usize, callers: fn(&Case) -> Vec<Caller>) -> Self {
        let mut cluster = Cluster::start(size, |_| {}).await;
        cluster.enable_auth().await;
        for (method, request) in UNOWNED_LEASES {
            cluster.run(method, request).await;
        }
        let watch: v1::WatchResponse = cluster.nodes[0].expect(&call("Kv/Watch", "")).await;
        let is_selected = |(index, case): &(usize, Case)| match size {
            1 => !case.call.name.starts_with("Cluster/"),
            _ => {
                let sampled = ["Kv/", "History/", "etcd.KV/"];
                !sampled.iter().any(|service| case.call.name.starts_with(service)) || index % SAMPLE == 0
            }
        };
        let selected = cases(&watch.position).into_iter().enumerate().filter(is_selected);
        let cases: Vec<_> = selected.map(|(_, case)| case).collect();
        let mut tokens = BTreeMap::from([(Caller::UnknownToken, token::new())]);
        for caller in cases.iter().flat_map(callers) {
            if let (Caller::User(permissions), false) = (caller, tokens.contains_key(&caller)) {
                tokens.insert(
                    caller,
                    cluster.add_user(&format!("user{permissions}"), &role(permissions)).await,
                );
            }
        }
        Self { cluster, cases, tokens }
    }

    /// Alternates between the leader and a follower.
    fn endpoint(&self, attempt: usize, caller: Caller) -> Endpoint {
        let node = &self.cluster.nodes[coin(attempt) % self.cluster.nodes.len()];
        node.with_token(self.tokens.get(&caller).map(String::as_str))
    }

    /// Returns all cluster state that a request could change.
    async fn state(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        let root = &self.cluster.nodes[0];
        let keys: v1::ListResponse = root.expect(&call("Kv/List", "")).await;
        let leases: v1::LeaseListResponse = root.expect(&call("Lease/List", "")).await;
        let auth: v1::ShowAuthResponse = root.expect(&call("Auth/Show", "")).await;
        let status: v1::StatusResponse = root.expect(&call("Cluster/Status", "")).await;
        let history: v1::HistoryStatusResponse = root.expect(&call("History/Status", "")).await;
        (keys, leases, auth, history, status.configuration_index, status.snapshot_index)
    }

    /// Sends every case as each caller who must be denied, and returns the replies.
    async fn denials(&self) -> Vec<(String, Failure)> {
        let before = self.state().await;
        let mut replies = Vec::new();
        for (index, case) in self.cases.iter().enumerate() {
            for (protocol, call) in case.encodings(index) {
                for caller in case.denied_callers() {
                    let context = format!("{protocol:?} {call} as {caller:?}");
                    let reply = self.endpoint(replies.len(), caller).send(protocol, &call).await;
                    let Err(failure) = reply else { panic!("{context}: not denied") };
                    let is_user = matches!(caller, Caller::User(_));
                    let code = match caller {
                        Caller::User(_) => Code::PermissionDenied,
                        Caller::Anonymous if call.is_etcd() => Code::InvalidArgument,
                        Caller::Anonymous | Caller::UnknownToken => Code::Unauthenticated,
                    };
                    assert_eq!(failure.code, code, "{context}: {failure:?}");
                    assert!(!format!("{failure:?}").contains("secret"), "{context}: {failure:?}");
                    // A request with an id is reported as not applied only to an authenticated caller.
                    let is_certain = is_user || !call.message.has_field_by_name("request_id");
                    let is_write = (call.name.starts_with("Kv/") || call.name.starts_with("etcd.KV/"))
                        && case.needs.contains(&WRITE)
                        || matches!(
                            call.name,
                            "History/Undo" | "History/SetLimit" | "History/Compact" | "etcd.KV/Compact"
                        );
                    if is_write && is_certain {
                        assert_eq!(failure.outcome(), Some("not-applied"), "{context}");
                    }
                    if is_user
                        && protocol == Protocol::Grpc
                        && let Some(result) = self.endpoint(replies.len(), caller).send_pipelined(&call).await
                    {
                        assert!(
                            failure.matches(&result),
                            "{context}: {failure:?}, but pipelined: {result:?}"
                        );
                    }
                    replies.push((context, failure));
                }
            }
        }
        assert_eq!(self.state().await, before);
        replies
    }
}

fn role(permissions: Permissions) -> String {
    let fields = ROLE_FIELDS.iter().enumerate().filter(|(bit, _)| permissions & (1 << bit) != 0);
    fields.map(|(_, field)| *field).collect::<Vec<_>>().join(" ")
}

async fn check_denied(size: usize) {
    let fixture = Fixture::start(size, Case::denied_callers).await;
    let without_keys = fixture.denials().await;
    fixture.cluster.run("Kv/Txn", SEED).await;
    for ((context, without), (_, with)) in without_keys.iter().zip(fixture.denials().await) {
        assert_eq!(*without, with, "{context}: the reply depends on which keys exist");
    }
}

async fn check_permitted(size: usize) {
    let fixture = Fixture::start(size, Case::permitted_callers).await;
    let root = &fixture.cluster.nodes[0];
    let seed = call("Kv/Txn", SEED);
    let barrier = call("History/Status", "");
    let mut attempt = 0;
    root.expect::<()>(&seed).await;
    for (index, case) in fixture.cases.iter().enumerate() {
        for (protocol, call) in case.encodings(index) {
            for caller in case.permitted_callers() {
                for setup in &case.setup {
                    let _ = root.send(Protocol::Grpc, setup).await;
                }
                attempt += 1;
                let endpoint = fixture.endpoint(attempt, caller);
                if !case.setup.is_empty() {
                    // The setup may disable auth for a moment, which a follower must have left behind.
                    let _ = endpoint.send(Protocol::Grpc, &barrier).await;
                }
                let reply = endpoint.send(protocol, &call).await;
                assert_eq!(
                    code(&reply),
                    case.permitted,
                    "{protocol:?} {call} as {caller:?}: {:?}",
                    reply.err()
                );
                if case.needs.contains(&WRITE) && call.to_string().to_lowercase().contains("delete") {
                    root.expect::<()>(&seed).await;
                }
            }
        }
    }
}

#[tokio::test]
async fn a_request_without_a_permission_is_denied_and_reveals_nothing() {
    check_denied(1).await;
    check_denied(2).await;
}

#[tokio::test]
async fn a_request_with_just_the_needed_permissions_is_served() {
    check_permitted(1).await;
    check_permitted(2).await;
}

#[tokio::test]
async fn the_lease_of_another_user_is_denied_and_never_called_expired() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    cluster.enable_auth().await;
    let node = &cluster.nodes[0];
    let owner = node.with_token(Some(&cluster.add_user("secret-owner", &role(READ | WRITE)).await));
    let other = node.with_token(Some(&cluster.add_user("other", &role(ALL & !OPERATE)).await));
    let calls = [
        call("Lease/List", ""),
        call("Lease/KeepAlive", "id:9"),
        call("Lease/TimeToLive", "id:9"),
        call("Lease/TimeToLive", "id:9 keys:true"),
        call("Lease/Revoke", "id:9"),
        call("etcd.Lease/LeaseLeases", ""),
        call("etcd.Lease/LeaseKeepAlive", "ID:9"),
        call("etcd.Lease/LeaseTimeToLive", "ID:9 keys:true"),
        call("etcd.Lease/LeaseRevoke", "ID:9"),
        call("etcd.KV/Put", "key:'k' value:'v' lease:9"),
        call("etcd.Lock/Lock", "name:'k' lease:9"),
        call("Kv/Set", "key:'k' value:'v' lease:9"),
        call("Kv/Set", "key:'k' value:'v' if_lease:9"),
        call("Kv/Set", "key:'k' value:'v' if_lease:9").with_header("If-Match: *"),
        call("Kv/Delete", "key:'k' if_lease:9"),
        call("Kv/DeleteRange", "prefix:'k' if_lease:9"),
        call("Kv/DeleteRange", "prefix:'k' if_lease:9 limit:1"),
        call("Kv/Txn", "if_lease:9 success{get{key:'k'}}"),
        call("Kv/Txn", "if_lease:9 success{delete{key:'k'}}"),
        call("Kv/Txn", "success{txn{success{set{key:'k' value:'v' lease:9}}}}"),
    ];
    let calls: Vec<_> = calls.iter().flat_map(Call::encodings).collect();
    let send = async |protocol, call: &Call| {
        other.send(protocol, call).await.map(|mut response| {
            response.clear_field_by_name("header");
            response.to_text_format()
        })
    };
    let mut without_lease = Vec::new();
    for (protocol, call) in &calls {
        without_lease.push(send(*protocol, call).await);
    }
    owner.expect::<()>(&call("Lease/Grant", "id:9 ttl_ms:3600000 name:'secret'")).await;
    owner.expect::<()>(&call("Kv/Set", "key:'k' value:'secret' lease:9")).await;
    let before: v1::ListResponse = owner.expect(&call("Kv/List", "prefix:'k'")).await;
    for ((protocol, call), without) in calls.iter().zip(without_lease) {
        let reply = send(*protocol, call).await;
        if matches!(call.name, "Lease/List" | "etcd.Lease/LeaseLeases") {
            assert_eq!(reply, without, "{protocol:?} {call}");
            continue;
        }
        let failure = reply.expect_err(call.name);
        assert_eq!(failure.code, Code::PermissionDenied, "{protocol:?} {call}");
        assert!(!format!("{failure:?}").contains("secret"), "{failure:?}");
    }
    assert_eq!(owner.expect::<v1::ListResponse>(&call("Kv/List", "prefix:'k'")).await, before);
}

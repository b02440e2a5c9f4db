use std::path::Path;

use lograft_node::config::settings::AutoCompaction;

use super::*;

/// Translates a command line, in which words that begin with a capital letter are variables.
fn run(line: &str) -> Result<Translation, String> {
    let (env, arguments): (Vec<_>, Vec<_>) =
        line.split_whitespace().map(str::to_owned).partition(|word| word.starts_with(char::is_uppercase));
    let env = env
        .iter()
        .filter_map(|word| word.split_once('='))
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    translate(&arguments, &env.collect()).map_err(|error| error.to_string())
}

fn run_file(yaml: &str) -> Result<Translation, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, yaml).unwrap();
    run(&format!("--name replaced ETCD_MAX_TXN_OPS=1 ETCD_CONFIG_FILE={}", file.path().display()))
}

#[test]
fn the_defaults_are_those_of_etcd() {
    for line in
        ["", "--quota-backend-bytes 0 --snapshot-count=0 --cert-file= ETCD_PROXY=off --auto-tls=False"]
    {
        let Translation { config, warnings, ignored, .. } = run(line).unwrap();
        assert_eq!((warnings, ignored), (vec![], vec![]));
        assert_eq!(config.data_dir, Path::new("default.etcd/member"));
        assert_eq!(config.peer_url, "http://localhost:2380");
        let limits = config.limits;
        assert_eq!(
            (limits.quota_bytes, limits.max_request_bytes, config.api.progress_notify_ms),
            (2 << 30, 1_572_864, 600_000)
        );
    }
}

#[test]
fn flags_override_variables_in_every_spelling() {
    let Translation { config, ignored, .. } = run(
"-name a --name=b ETCD_NAME=c LOGRAFT_NAME=d -force-new-cluster ETCD_AUTO_COMPACTION_RETENTION=8 --max-wals 5 \
         --experimental-watch-progress-notify-interval 1.5s LOGRAFT_MAX_KEY_BYTES=7 --quota-backend-bytes -1").unwrap();
    assert_eq!((config.name.as_str(), ignored, config.force_new_cluster), ("b", vec!["max-wals"], true));
    let limits = config.limits;
    assert_eq!(config.settings.auto_compaction, Some(AutoCompaction::Periodic(8 * 3_600_000)));
    assert_eq!((config.api.progress_notify_ms, limits.max_key_bytes, limits.quota_bytes), (1500, 7, 0));
}

#[test]
fn old_history_is_bounded_unless_a_retention_is_given() {
    let a_day = Some(AutoCompaction::AtLeast(86_400_000));
    for (line, expected) in [
        ("", a_day),
        ("--auto-compaction-mode revision ETCD_AUTO_COMPACTION_RETENTION=", a_day),
        ("--auto-compaction-retention 0", None),
        ("--auto-compaction-retention 0s", None),
        ("--auto-compaction-mode revision --auto-compaction-retention 0", None),
        ("LOGRAFT_AUTO_COMPACTION_RETENTION=48", Some(AutoCompaction::Periodic(2 * 86_400_000))),
    ] {
        assert_eq!(run(line).unwrap().config.settings.auto_compaction, expected, "{line}");
    }
}

#[test]
fn any_progress_interval_is_accepted() {
    for (text, ms) in [("1ms", 10), ("-1s", 600_000), ("0ms", 600_000)] {
        let config = run(&format!("--watch-progress-notify-interval={text}")).unwrap().config;
        assert_eq!(config.api.progress_notify_ms, ms);
    }
}

#[test]
fn lease_checkpoints_are_enabled_by_their_flag_or_gate() {
    for (line, is_enabled) in [
        ("", false),
        ("--feature-gates=LeaseCheckpoint=false", false),
        ("--feature-gates=InitialCorruptCheck=true,LeaseCheckpoint=true", true),
        ("--experimental-enable-lease-checkpoint", true),
    ] {
        assert_eq!(run(line).unwrap().config.settings.keeps_lease_deadlines, is_enabled, "{line}");
    }
}

#[test]
fn a_byte_order_mark_or_a_nul_hides_no_setting() {
    let translation = run_file("\u{feff}data-dir: old\r\nsnapshot-count: 0x10\r\n").unwrap();
    assert_eq!(translation.config.data_dir, Path::new("old/member"));
    assert!(run_file("name: a\n\0data-dir: old\n").unwrap_err().contains("line 2 has a NUL"));
}

#[test]
fn a_file_replaces_flags_and_variables() {
    let config = run_file(
        "
wal-dir:
listen-client-urls: https://[10.0.0.1]:2379
experimental-watch-progress-notify-interval: 5000000000
cipher-suites: [TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305, TLS_RSA_WITH_AES_128_CBC_SHA]
client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: ca, client-cert-auth: yes}
peer-transport-security: {cert-file: p, key-file: k, trusted-ca-file: ca, allowed-cn: [a, b]}",
    )
    .unwrap()
    .config;
    assert_eq!(
        (config.name.as_str(), config.limits.max_txn_ops, config.api.progress_notify_ms),
        ("default", 128, 5000)
    );
    let clients = config.client_tls.unwrap().policy;
    let peers = config.peer_tls.unwrap().policy;
    assert!(clients.names_users && clients.allowed_common_names.is_empty());
    assert_eq!(peers.tls12_suites, ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
    assert_eq!(peers.allowed_common_names, ["a", "b"]);
    for yaml in ["a: [", "text"] {
        assert!(run_file(yaml).is_err(), "{yaml}");
    }
}

#[test]
fn mistakes_that_etcd_accepts_get_a_warning() {
    for line in [
        "--listen-client-urls http://:2379,http://0.0.0.0:2379 --advertise-client-urls http://0.0.0.0:2379",
        "--initial-advertise-peer-urls http://0.0.0.0:2380 --initial-cluster default=http://0.0.0.0:2380",
        "--initial-advertise-peer-urls http://a:1 --initial-cluster default=http://10.0.0.1:1,=http://b:1",
        "--cert-file c --key-file k",
        "--peer-client-cert-auth",
        "--client-crl-file a",
        "--peer-cert-allowed-cn a",
        "--listen-client-urls https://127.0.0.1:1 --cert-file c --key-file k --auto-tls",
        "--listen-client-urls https://127.0.0.1:1 --auto-tls --client-cert-auth",
        "ETCD_NAMES=a",
        "ETCD_ENABLE_V2=True",
        "-vv --test.outputdir=a",
        "--name a@b --initial-cluster a@b=http://a:1,a:b=http://b:1",
        "--heartbeat-interval 1 --election-timeout 5",
        "--snapshot-count 18446744073709551615",
        "--max-txn-ops 0",
        "--bcrypt-cost 99",
        "--auto-compaction-mode revision --auto-compaction-retention 1h",
    ] {
        assert_ne!(run(line).unwrap().warnings, [""; 0], "{line}");
    }
}

#[test]
fn an_unsupported_or_invalid_setting_stops_the_start() {
    for (line, expected) in [
        ("ETCD_PROXY=on", "ETCD_PROXY): not supported"),
        ("--heartbeat-interval 0", "not a duration"),
        ("--discovery-srv a", "--initial-cluster"),
        ("--listen-peer-urls https://127.0.0.1:1 --peer-cert-allowed-cn a", "only with https://"),
        ("--cipher-suites=TLS_X", "not one of"),
        ("--tls-min-version=TLS1.3 --tls-max-version=TLS1.2", "no supported cipher suite"),
        ("--log-outputs default,stdout", "cannot be combined"),
        ("--debug false", "not a flag"),
        ("--pre-vote=2", "neither"),
        ("--name", "needs a value"),
        ("--heartbeat-interval 500", "less than five times"),
        ("--initial-cluster default=https://a:1,b=https://b:1", "needs a certificate"),
        ("--snapshot-count many", "not a whole number"),
        ("--max-concurrent-streams many", "not a whole number"),
        ("--listen-peer-urls http://a:1", "host name"),
        ("--initial-cluster default=http://a:1,b=http://a:1", "the same URL"),
        ("--initial-cluster default=http://a:1,b=unix://b:1", "without peers"),
        ("--initial-cluster default=http://a:1,b=http://b:1 --listen-peer-urls unix://a:1", "without peers"),
        ("--initial-cluster a=http://a:1", "is not in"),
    ] {
        let error = run(line).unwrap_err();
        assert!(error.contains(expected), "{line}: {error}");
    }
}

#[test]
fn numbers_and_durations_have_the_syntax_of_go() {
    for count in ["1_000", "0x3E8", "01750", "+1000"] {
        assert_eq!(run(&format!("--snapshot-count={count}")).unwrap().config.settings.snapshot_count, 1000);
    }
    for (text, ms) in [(".5s", 500), ("1m1.5s", 61_500), ("10us", 1), ("-1s", 1), ("9h", 3_600_000)] {
        let config = run(&format!("--warning-apply-duration={text}")).unwrap().config;
        assert_eq!(config.slow_request.as_millis(), ms, "{text}");
    }
}

#[test]
fn an_advertised_url_may_have_an_empty_port() {
    let line = "--advertise-client-urls http://a: --initial-advertise-peer-urls http://b: \
                --initial-cluster default=http://b:";
    let config = run(line).unwrap().config;
    assert_eq!(config.published_client_urls(), ["http://a:"]);
    assert_eq!(config.peer_url, "http://b:80");
    assert!(run("--advertise-client-urls http://a").unwrap_err().contains("has no port"));
}

#[test]
fn clients_may_have_only_a_unix_socket() {
    let config = run("--listen-client-urls unixs://a:1 --cert-file c --key-file k").unwrap().config;
    let addresses: Vec<_> = config.listeners().iter().map(|socket| socket.address.to_string()).collect();
    assert_eq!(addresses, ["a:1", "127.0.0.1:2380"]);
    assert_eq!(config.published_client_urls(), ["unixs://a:1"]);
    assert!(config.client_tls.is_some());
    assert!(run("--listen-metrics-urls unixs:///a").unwrap_err().contains("needs a certificate"));
}

#[test]
fn a_member_that_has_data_ignores_discovery() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join(MEMBER_DIR).join(ETCD_SNAP_DIR)).unwrap();
    let line = format!("--discovery-srv a --proxy on --data-dir {}", dir.path().display());
    assert_eq!(run(&line).unwrap().ignored, ["discovery-srv", "proxy"]);
}

#[test]
fn every_mapped_setting_changes_the_result() {
    let base = "--enable-distributed-tracing";
    for flag in Flag::all().filter(|flag| flag.row.effect == Effect::Mapped) {
        let result = |value| {
            format!(
                "{:?}",
                run(&format!("{} --{}={value}", if flag.is_boolean { "" } else { base }, flag.name))
            )
        };
        let [one, other] = if flag.is_boolean { ["1", "0"] } else { ["7", ""] }.map(result);
        assert_ne!(one, other, "{}", flag.name);
    }
}

#[test]
fn the_reference_lists_every_setting_once() {
    assert_eq!(Flag::all().map(|flag| flag.name).collect::<BTreeSet<_>>().len(), Flag::all().count());
    let mut text = String::new();
    for rows in TABLE.chunk_by(|one, next| one.effect.title() == next.effect.title()) {
        text += &format!("\n## {}\n\n| Settings | Note |\n|---|---|\n", rows[0].effect.title());
        for row in rows {
            text += &format!("| `--{}` | {} |\n", row.names().collect::<Vec<_>>().join("`, `--"), row.note);
        }
    }
    lograft_fuzz_helpers::reference::check("etcd-settings.md", "settings", &text);
}

#[test]
fn only_a_jwt_has_a_fixed_lifetime() {
    let key = tempfile::NamedTempFile::new().unwrap();
    let jwt = format!("--auth-token-ttl 7 --auth-token jwt,priv-key={}", key.path().display());
    for (line, expected) in [
        ("--auth-token-ttl 0".to_owned(), (300, false)),
        ("--auth-token simple --auth-token-ttl 7".to_owned(), (7, false)),
        (format!("{jwt},ttl=24h"), (86_400, true)),
        (jwt, (300, true)),
    ] {
        let auth = run(&line).unwrap().config.api;
        assert_eq!((auth.token_ttl_s, auth.is_token_ttl_fixed), expected, "{line}");
    }
    assert!(run("--auth-token jwt,pub-key=key.pem").is_err_and(|error| error.contains("others sign")));
}

#[test]
fn a_lone_member_lists_its_peer_urls_as_etcd_does() {
    for (line, expected) in [
        ("--listen-peer-urls http://127.0.0.1:7", "http://localhost:2380"),
        ("--name a --initial-cluster default=http://localhost:2380", "http://localhost:2380"),
        ("--initial-advertise-peer-urls http://0.0.0.0:0", "http://0.0.0.0:0"),
        ("--initial-advertise-peer-urls http://b:1,http://a:1", "http://a:1,http://b:1"),
        ("--listen-peer-urls unix://a:1 --initial-cluster default=unix://a:1", "unix://a:1"),
    ] {
        let config = run(line).unwrap().config;
        assert_eq!(config.bootstrap_identity(7).unwrap().members[0].peer_urls.join(","), expected, "{line}");
        assert_eq!(config.listens_for(crate::Purpose::Peers), !line.contains("unix"), "{line}");
    }
}

#[test]
fn only_a_file_has_a_default_client_url_beside_another_listen_url() {
    let from_file = run_file("listen-client-urls: http://127.0.0.1:7").unwrap().config;
    assert_eq!(from_file.published_client_urls(), ["http://localhost:2379"]);
    let from_flag = run("--listen-client-urls http://127.0.0.1:7").unwrap().config;
    assert_eq!(from_flag.published_client_urls(), ["http://127.0.0.1:7"]);
}

#[test]
fn the_peer_port_is_no_way_around_the_client_port() {
    for (line, expected) in [
        ("", PeerPortExtras::DocumentsAndApi),
        ("--listen-peer-urls http://0.0.0.0:2380", PeerPortExtras::Documents),
        ("--listen-client-urls https://127.0.0.1:1 --auto-tls", PeerPortExtras::Documents),
        ("--peer-auto-tls", PeerPortExtras::Documents),
    ] {
        assert_eq!(run(line).unwrap().config.policies.peer_port_extras, expected, "{line}");
    }
}

#[test]
fn a_member_with_tls_that_restarts_without_its_initial_flags_has_no_plaintext_url() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join(MEMBER_DIR).join(ETCD_SNAP_DIR)).unwrap();
    let line =
        format!("--listen-peer-urls https://10.0.0.1:7 --peer-auto-tls --data-dir {}", dir.path().display());
    assert_eq!(run(&line).unwrap().config.peer_url, "https://10.0.0.1:7");
}

#[test]
fn a_setting_of_lograft_in_etcds_spelling_names_its_variable() {
    for message in [
        run("--backup-key-file k").unwrap_err(),
        run("ETCD_BACKUP_KEY_FILE=k").unwrap().warnings.concat(),
        run_file("backup-key-file: k").unwrap().warnings.concat(),
    ] {
        assert!(message.contains("LOGRAFT_BACKUP_KEY_FILE"), "{message}");
    }
}

#[test]
fn by_default_programs_are_served_under_any_host_but_no_web_page_is() {
    let config = run("").unwrap().config;
    assert!(config.port_options.cors_origins.is_empty() && config.allowed_hosts.is_empty());
    assert!(config.policies.serves_programs_under_any_host);
}

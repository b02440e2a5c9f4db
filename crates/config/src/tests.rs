//! Tests of the configuration: layers, checks, identity, printing.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::*;
use lograft_node::config::limits::Limits;
use lograft_types::{ClusterId, Identity, NodeId};

const FILE: &str = "/etc/lograft.toml";

fn merge(flags: &[(&str, &str)], env: &[(&str, &str)], file: Option<&str>) -> Result<Layers, ConfigError> {
    let flags: Vec<(String, String)> =
        flags.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let env: BTreeMap<String, OsString> =
        env.iter().map(|(name, value)| ((*name).to_owned(), OsString::from(value))).collect();
    Layers::merge(&flags, &|name| env.get(name).cloned(), file.map(|text| (Path::new(FILE), text)))
}

fn config(flags: &[(&str, &str)]) -> Result<ServerConfig, ConfigError> {
    ServerConfig::from_layers(&merge(flags, &[], None)?)
}

fn refused(flags: &[(&str, &str)]) -> String {
    let line = config(flags).expect_err("this configuration must be refused").to_string();
    assert!(!line.contains('\n'), "one line: {line:?}");
    line
}

#[track_caller]
fn assert_contains(line: &str, parts: &[&str]) {
    for part in parts {
        assert!(line.contains(part), "{line:?} does not say {part:?}");
    }
}

const THREE: &str = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380";

fn three(name: &str) -> ServerConfig {
    config(&[("name", name), ("initial-cluster", THREE)]).unwrap()
}

#[test]
fn the_default_is_a_single_node_cluster_on_the_default_ports() {
    let config = config(&[]).unwrap();
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir, PathBuf::from("./default.lograft"));
    assert_eq!(config.listen_client_urls[0].to_string(), "http://127.0.0.1:2379");
    assert_eq!(config.advertise_client_urls, config.listen_client_urls);
    assert_eq!(config.listen_peer_urls[0].to_string(), "http://127.0.0.1:2380");
    assert_eq!(config.limits, Limits::default());
    assert_eq!(config.settings, Default::default());
    assert_eq!(config.api, Default::default());
    assert_eq!(config.timings, Timings { heartbeat_interval_ms: 100, election_timeout_ms: 1000 });
    let bootstrapped = config.bootstrap_identity(42).unwrap();
    assert_eq!(bootstrapped.identity.cluster, ClusterId::new(42));
    assert_eq!(bootstrapped.members.len(), 1);
    assert_eq!(bootstrapped.members[0].id, bootstrapped.identity.node);
    assert_eq!(bootstrapped.members[0].peer_urls, ["http://127.0.0.1:2380"]);
}

#[test]
fn each_setting_prefers_flag_to_environment_to_file_to_default() {
    let layers = merge(
        &[("max-key-bytes", "1")],
        &[("LOGRAFT_MAX_KEY_BYTES", "2"), ("LOGRAFT_MAX_PENDING_REQUESTS", "2")],
        Some("max-key-bytes = 3\nmax-pending-requests = 3\nmax-value-bytes = 3\n"),
    )
    .unwrap();
    let limits = ServerConfig::from_layers(&layers).unwrap().limits;
    assert_eq!(limits.max_key_bytes, 1);
    assert_eq!(limits.max_pending_requests, 2);
    assert_eq!(limits.max_value_bytes, 3);
    assert_eq!(limits.max_request_bytes, Limits::default().max_request_bytes);
}

#[test]
fn an_empty_variable_counts_as_absent() {
    let layers = merge(&[], &[("LOGRAFT_NAME", "")], Some("name = \"n7\"")).unwrap();
    assert_eq!(ServerConfig::from_layers(&layers).unwrap().name, "n7");
}

#[test]
fn durations_take_a_unit_in_every_source() {
    let flags =
        [("heartbeat-interval", "20ms"), ("election-timeout", "2s 500ms"), ("request-timeout", "1.5s")];
    let file = "heartbeat-interval = \"20ms\"\nelection-timeout = \"2s 500ms\"\nrequest-timeout = \"1.5s\"\n";
    let environment: Vec<(String, &str)> =
        flags.iter().map(|(name, value)| (env_name(name), *value)).collect();
    let environment: Vec<(&str, &str)> =
        environment.iter().map(|(name, value)| (name.as_str(), *value)).collect();
    let sources = [merge(&flags, &[], None), merge(&[], &environment, None), merge(&[], &[], Some(file))];
    for layers in sources.map(Result::unwrap) {
        let config = ServerConfig::from_layers(&layers).unwrap();
        assert_eq!(config.timings, Timings { heartbeat_interval_ms: 20, election_timeout_ms: 2500 });
        assert_eq!(config.limits.request_timeout_ms, 1500);
        let text = render(&layers, Some(&config));
        assert_contains(&text, &["heartbeat-interval = \"20ms\"  # ", "request-timeout = \"1.5s\"  # "]);
    }
}

#[test]
fn a_bare_number_is_milliseconds_where_etcd_has_the_same_flag_and_refused_elsewhere() {
    for layers in [
        merge(&[("heartbeat-interval", "20"), ("election-timeout", "0200")], &[], None).unwrap(),
        merge(&[], &[], Some("heartbeat-interval = 20\nelection-timeout = 200\n")).unwrap(),
    ] {
        let config = ServerConfig::from_layers(&layers).unwrap();
        assert_eq!(config.timings, Timings { heartbeat_interval_ms: 20, election_timeout_ms: 200 });
        let text = render(&layers, Some(&config));
        assert_contains(&text, &["heartbeat-interval = \"20ms\"  # ", "election-timeout = \"200ms\"  # "]);
    }
    assert_contains(&refused(&[("request-timeout", "5000")]), &["--request-timeout", "5000ms"]);
}

#[test]
fn an_invalid_duration_is_rejected_with_a_suggestion() {
    for text in ["", "soon", "-1s", "0s", "2h", "1h 1ms", "1500us", "1e3s", "99999999999999999999y"] {
        assert_contains(
            &refused(&[("request-timeout", text)]),
            &["--request-timeout", "from 1ms to 1h", "5s"],
        );
    }
    assert_contains(&refused(&[("heartbeat-interval", "5ms")]), &["from 10ms to 10s"]);
}

#[test]
fn a_small_budget_shrinks_the_segments_unless_their_size_is_set() {
    let segment_mib = |mut config: ServerConfig, limit_mib: u64| {
        config.budget.limit_bytes = limit_mib << 20;
        config.log_options().max_segment_bytes >> 20
    };
    assert_eq!(segment_mib(config(&[]).unwrap(), 4096), 64);
    assert_eq!(segment_mib(config(&[]).unwrap(), 320), 8, "a power of two");
    assert_eq!(segment_mib(config(&[("max-segment-bytes", "32MiB")]).unwrap(), 320), 32);
}

#[test]
fn the_first_segment_size_is_one_mib_or_the_maximum_if_that_is_smaller() {
    let sizes = |largest: &str| {
        let flags = [("max-segment-bytes", largest), ("max-value-bytes", "1KiB")];
        let options = config(&flags).unwrap().log_options();
        (options.min_segment_bytes, options.max_segment_bytes)
    };
    assert_eq!(sizes("128KiB"), (128 << 10, 128 << 10));
    assert_eq!(sizes("1MiB"), (1 << 20, 1 << 20));
    assert_eq!(sizes("8MiB"), (1 << 20, 8 << 20));
}

#[test]
fn every_setting_can_be_set_by_flag_environment_or_file() {
    for setting in SETTINGS {
        let text = setting.default.unwrap_or("http://10.0.0.1:1").to_owned();
        let variable = env_name(setting.name);
        let file = format!("{} = {text:?}", setting.name);
        let sources: [(Layers, SettingSource); 3] = [
            (merge(&[(setting.name, &text)], &[], None).unwrap(), SettingSource::Flag),
            (merge(&[], &[(&variable, &text)], None).unwrap(), SettingSource::Env(variable.clone())),
            (merge(&[], &[], Some(&file)).unwrap(), SettingSource::File { path: FILE.into(), line: 1 }),
        ];
        for (layers, origin) in sources {
            let given = layers.given(setting.name).expect(setting.name);
            assert_eq!((&given.text, &given.origin), (&text, &origin));
        }
    }
}

#[test]
fn the_file_takes_arrays_strings_numbers_and_sizes() {
    let file = "listen-client-urls = [\"http://127.0.0.1:1\", \"http://127.0.0.1:2\"]\n\
                max-value-bytes = \"512KiB\"\nmax-key-bytes = 0x10\n";
    let config = ServerConfig::from_layers(&merge(&[], &[], Some(file)).unwrap()).unwrap();
    assert_eq!(config.listen_client_urls.len(), 2);
    assert_eq!(config.limits.max_value_bytes, 512 * 1024);
    assert_eq!(config.limits.max_key_bytes, 16);
}

#[test]
fn an_unknown_key_is_named_with_its_line() {
    let line = merge(&[], &[], Some("name = \"n1\"\n\nmax-keys-bytes = 1\n")).unwrap_err().to_string();
    assert_contains(&line, &["/etc/lograft.toml:3", "max-keys-bytes", "unknown key"]);
}

#[test]
fn a_syntax_or_type_error_in_the_file_is_reported_with_its_line() {
    for (text, line) in
        [("name = \"n1\"\nname = \"n2\"", 2), ("\n\nx", 3), ("name = true", 1), ("[name]\na = 1", 1)]
    {
        let error = merge(&[], &[], Some(text)).unwrap_err().to_string();
        assert_contains(&error, &[&format!("/etc/lograft.toml:{line}: ")]);
        assert!(!error.contains('\n'), "one line: {error:?}");
    }
}

#[test]
fn a_missing_config_file_is_reported_with_its_path() {
    let flags = [("config-file".to_owned(), "/nowhere/lograft.toml".to_owned())];
    let error = Layers::load(&flags, &|_| None).unwrap_err();
    assert_contains(&error.to_string(), &["/nowhere/lograft.toml"]);
}

#[test]
fn the_file_named_by_the_environment_is_read_and_a_flag_names_another() {
    let dir = tempfile::tempdir().unwrap();
    let one = dir.path().join("one.toml");
    let two = dir.path().join("two.toml");
    std::fs::write(&one, "name = \"one\"").unwrap();
    std::fs::write(&two, "name = \"two\"").unwrap();
    let env = |name: &str| (name == "LOGRAFT_CONFIG_FILE").then(|| one.clone().into_os_string());
    assert_eq!(Layers::load(&[], &env).unwrap().text("name"), "one");
    let flags = [("config-file".to_owned(), two.display().to_string())];
    assert_eq!(Layers::load(&flags, &env).unwrap().text("name"), "two");
}

#[test]
fn errors_name_the_origin_of_the_value() {
    let layers = merge(&[], &[("LOGRAFT_ELECTION_TIMEOUT", "soon")], None).unwrap();
    let line = ServerConfig::from_layers(&layers).unwrap_err().to_string();
    assert_contains(
        &line,
        &["--election-timeout", "LOGRAFT_ELECTION_TIMEOUT", "\"soon\"", "from 50ms to 50s"],
    );
}

#[test]
fn invalid_urls_are_rejected_with_a_suggestion() {
    for (url, expected) in [
        ("127.0.0.1:2379", "http://HOST:PORT"),
        ("http://127.0.0.1", "no port"),
        ("http://[::1]", "no port"),
        ("ftp://127.0.0.1:2379", "unknown scheme"),
        ("http://127.0.0.1:99999", "between 0 and 65535"),
        ("http://127.0.0.1:+1", "between 0 and 65535"),
        ("http://127.0.0.1:2379/path", "must not have a path"),
        ("http://user@127.0.0.1:2379", "must not have a path"),
        ("http://999.0.0.1:2379", "not a host name or an address"),
        ("http://:2379", "not a host name or an address"),
        ("http://db.example:2379", "this machine's IP address"),
        ("", "http://HOST:PORT"),
        ("http://127.0.0.1:1,http://127.0.0.1:1", "twice"),
    ] {
        assert_contains(&refused(&[("listen-client-urls", url)]), &["--listen-client-urls", expected]);
    }
}

#[test]
fn urls_are_normalized() {
    for (written, shown) in [
        ("HTTP://Example.COM:80/", "http://example.com:80"),
        ("http://[0:0:0:0:0:0:0:1]:080", "http://[::1]:80"),
        (" http://10.0.0.1:1 ", "http://10.0.0.1:1"),
    ] {
        assert_eq!(HttpUrl::parse(written).unwrap().to_string(), shown);
    }
    assert_eq!(HttpUrl::parse_endpoint("localhost:2379").unwrap().to_string(), "http://localhost:2379");
    assert_contains(&HttpUrl::parse_endpoint("localhost:0").unwrap_err(), &["port 0"]);
}

#[test]
fn a_wildcard_address_is_never_advertised() {
    for url in ["http://0.0.0.0:2379", "http://[::]:2379", "http://127.0.0.1:0"] {
        for flag in ["advertise-client-urls", "initial-advertise-peer-urls"] {
            assert_contains(&refused(&[(flag, url)]), &[flag, "advertise"]);
        }
    }
    for url in ["http://0.0.0.0:2379", "http://[::]:2379", "http://0.0.0.0:0"] {
        let line = refused(&[("listen-client-urls", url)]);
        assert_contains(&line, &["give --advertise-client-urls"]);
        let line = refused(&[("listen-peer-urls", url), ("listen-client-urls", "http://127.0.0.1:1")]);
        assert_contains(&line, &["give --initial-advertise-peer-urls"]);
    }
    assert_contains(&refused(&[("initial-cluster", "default=http://0.0.0.0:2380")]), &["--initial-cluster"]);
}

#[test]
fn a_wildcard_listen_address_is_accepted_with_an_advertised_url() {
    let config = config(&[
        ("name", "n1"),
        ("listen-client-urls", "http://0.0.0.0:2379"),
        ("advertise-client-urls", "http://n1:2379"),
        ("listen-peer-urls", "http://0.0.0.0:2380"),
        ("initial-cluster", THREE),
    ])
    .unwrap();
    assert_eq!(config.peer_url, "http://10.0.0.1:2380");
}

#[test]
fn clients_and_peers_cannot_share_a_port() {
    let line = refused(&[("listen-client-urls", "http://127.0.0.1:2380")]);
    assert_contains(&line, &["--listen-client-urls", "--listen-peer-urls", "2380"]);
    refused(&[
        ("listen-client-urls", "http://0.0.0.0:2380"),
        ("advertise-client-urls", "http://10.0.0.1:2380"),
    ]);
}

#[test]
fn tls_files_are_configured_if_and_only_if_a_url_needs_them() {
    let listen = ("listen-client-urls", "https://127.0.0.1:1");
    let cert = ("cert-file", "a.crt");
    let key = ("key-file", "a.key");
    let ca = ("trusted-ca-file", "ca.crt");
    let auth = ("client-cert-auth", "true");
    for (flags, expected) in [
        (&[listen][..], "give --cert-file and --key-file"),
        (&[listen, cert], "give both"),
        (&[listen, key], "give both"),
        (&[cert, key], "no https:// URL"),
        (&[ca], "are for TLS"),
        (&[listen, cert, key, auth], "--client-cert-auth needs --trusted-ca-file"),
        (&[listen, cert, key, ("client-cert-auth", "yes")], "neither true nor false"),
        (&[listen, cert, key, ("advertise-client-urls", "http://h:1")], "advertise an https:// URL"),
    ] {
        assert_contains(&refused(flags), &[expected]);
    }
    let config = config(&[listen, cert, key, ca, auth]).unwrap();
    let files = config.client_tls.unwrap();
    assert_eq!(files.all().collect::<Vec<_>>(), ["a.crt", "a.key", "ca.crt"].map(Path::new));
    assert_eq!(config.advertise_client_urls[0].to_string(), "https://127.0.0.1:1");
}

#[test]
fn peer_tls_needs_a_ca_and_may_be_configured_before_a_url_uses_it() {
    let listen = ("listen-peer-urls", "https://127.0.0.1:1");
    let cert = ("peer-cert-file", "a.crt");
    let key = ("peer-key-file", "a.key");
    let ca = ("peer-trusted-ca-file", "ca.crt");
    let elsewhere = ("initial-cluster", "default=http://127.0.0.1:2380,n2=https://10.0.0.2:1");
    for flags in
        [&[listen][..], &[listen, cert, key], &[cert], &[elsewhere], &[("peer-client-cert-auth", "true")]]
    {
        assert_contains(&refused(flags), &["--peer-trusted-ca-file", "give all three"]);
    }
    let plain = ("initial-advertise-peer-urls", "http://10.0.0.1:1");
    assert_contains(&refused(&[listen, cert, key, ca, plain]), &["http://10.0.0.1:1", "--listen-peer-urls"]);
    for flags in [&[listen, cert, key, ca][..], &[cert, key, ca], &[elsewhere, cert, key, ca]] {
        assert_eq!(config(flags).unwrap().peer_tls.unwrap().all().count(), 3);
    }
}

#[test]
fn member_lists_that_contradict_each_other_are_refused() {
    for (cluster, expected) in [
        ("", "NAME=URL"),
        ("n1", "NAME=URL"),
        ("=http://10.0.0.1:1", "is not a valid name"),
        ("n1=http://10.0.0.1:1,n1=http://10.0.0.2:1", "twice"),
        ("n1=http://10.0.0.1:1,n2=http://10.0.0.1:1", "same URL"),
        ("n1=http://10.0.0.1:1,n2=HTTP://10.0.0.1:1/", "same URL"),
        ("n2=http://10.0.0.1:1", "--name n1 is not in --initial-cluster"),
        ("n1=http://10.0.0.1:1,", "NAME=URL"),
    ] {
        assert_contains(
            &refused(&[("name", "n1"), ("initial-cluster", cluster)]),
            &["initial-cluster", expected],
        );
    }
    let line = refused(&[
        ("name", "n1"),
        ("initial-cluster", THREE),
        ("initial-advertise-peer-urls", "http://10.0.0.9:2380"),
    ]);
    assert_contains(&line, &["http://10.0.0.9:2380", "n1=http://10.0.0.1:2380", "make them equal"]);
    let two = "http://10.0.0.1:1,http://10.0.0.2:1";
    assert_contains(&refused(&[("initial-advertise-peer-urls", two)]), &["one peer URL"]);
}

#[test]
fn out_of_range_timings_and_unknown_choices_are_rejected() {
    assert_contains(
        &refused(&[("heartbeat-interval", "300")]),
        &["five times", "at least 1s 500ms", "--election-timeout"],
    );
    for (flag, value) in [
        ("heartbeat-interval", "9"),
        ("heartbeat-interval", "10001"),
        ("election-timeout", "49"),
        ("election-timeout", "-1"),
        ("election-timeout", "1.5"),
        ("log-level", "loud"),
        ("log-format", "xml"),
        ("initial-cluster-state", "old"),
        ("name", "a b"),
        ("name", ""),
        ("data-dir", ""),
    ] {
        assert_contains(&refused(&[(flag, value)]), &[flag]);
    }
}

#[test]
fn the_etcd_version_is_three_numbers() {
    assert_eq!(config(&[("etcd-version", "3.6.0")]).unwrap().etcd_version, "3.6.0");
    for version in ["3.6", "v3.6.0", "3.6.0-lograft", "3..0"] {
        assert_contains(&refused(&[("etcd-version", version)]), &["etcd-version"]);
    }
}

#[test]
fn limits_that_do_not_fit_each_other_are_refused() {
    for (flag, value) in [
        ("max-value-bytes", "2MiB"),
        ("max-pending-bytes", "1MiB"),
        ("max-segment-bytes", "64KiB"),
        ("max-segment-bytes", "200000"),
        ("max-key-bytes", "0"),
        ("max-key-bytes", "99999999999999999999"),
        ("max-key-bytes", "99999999999999GiB"),
        ("max-pending-requests", "0"),
    ] {
        assert_contains(&refused(&[(flag, value)]), &[flag]);
    }
}

#[test]
fn every_entry_and_batch_fits_into_a_peer_message_with_any_configuration() {
    fuzzing::assert_limits_fit(&Limits::default());
    for (key, value, segment) in
        [("1", "1", "128KiB"), ("1MiB", "16MiB", "64MiB"), ("1MiB", "256MiB", "1GiB")]
    {
        let flags = [
            ("max-key-bytes", key),
            ("max-value-bytes", value),
            ("max-request-bytes", "512MiB"),
            ("max-pending-bytes", "512MiB"),
            ("max-segment-bytes", segment),
        ];
        fuzzing::assert_limits_fit(&config(&flags).unwrap().limits);
    }
}

#[test]
fn members_with_the_same_bootstrap_flags_agree_on_every_id() {
    let shuffled = "n3=http://10.0.0.3:2380, n1=http://10.0.0.1:2380/,n2=HTTP://10.0.0.2:2380";
    let one = three("n1").bootstrap_identity(1).unwrap();
    let other =
        config(&[("name", "n2"), ("initial-cluster", shuffled)]).unwrap().bootstrap_identity(2).unwrap();
    assert_eq!(one.identity.cluster, other.identity.cluster);
    assert_eq!(one.members, other.members);
    assert_ne!(one.identity.node, other.identity.node);
    assert_eq!(one.members[0].id, one.identity.node);
    assert_eq!(one.members[1].id, other.identity.node);
}

#[test]
fn ids_never_change_from_version_to_version() {
    let bootstrapped = three("n1").bootstrap_identity(0).unwrap();
    let ids = (bootstrapped.identity.cluster.get(), bootstrapped.identity.node.get());
    assert_eq!(ids, (0x1bde_6fb4_6db2_80d8, 0xd669_7c0c_0eb2_4259));
}

#[test]
fn the_cluster_id_depends_on_the_cluster_token() {
    let flags = [("name", "n1"), ("initial-cluster", THREE), ("initial-cluster-token", "other")];
    let other = config(&flags).unwrap().bootstrap_identity(1).unwrap();
    assert_ne!(other.identity, three("n1").bootstrap_identity(1).unwrap().identity);
}

#[test]
fn two_bootstraps_of_a_single_node_cluster_get_different_ids() {
    for flags in [&[("name", "n1")][..], &[("name", "n1"), ("initial-cluster", "n1=http://10.0.0.1:2380")]] {
        let alone = config(flags).unwrap();
        let [one, other] = [1, 2].map(|random| alone.bootstrap_identity(random).unwrap().identity);
        assert_ne!(one.cluster, other.cluster);
    }
}

#[test]
fn no_id_is_ever_0() {
    let bootstrapped = config(&[]).unwrap().bootstrap_identity(0).unwrap();
    assert_ne!(bootstrapped.identity.cluster, ClusterId::new(0));
    assert_ne!(bootstrapped.identity.node, NodeId::new(0));
}

#[test]
fn a_new_directory_asks_its_peers_and_may_bootstrap_unless_the_cluster_exists() {
    let others = three("n2").others();
    let names: Vec<_> = others.iter().map(|(name, url)| (&**name, &**url)).collect();
    assert_eq!(names, [("n1", "http://10.0.0.1:2380"), ("n3", "http://10.0.0.3:2380")]);
    assert!(three("n2").may_bootstrap());
    let flags = [("name", "n1"), ("initial-cluster", THREE), ("initial-cluster-state", "existing")];
    assert!(!config(&flags).unwrap().may_bootstrap());
    assert!(config(&[]).unwrap().others().is_empty());
}

/// What the data directory of n1 holds after it has bootstrapped with this configuration.
fn stored<'a>(config: &'a ServerConfig, new: &'a NewIdentity) -> StoredIdentity<'a> {
    let cluster_token = Some(config.cluster_token());
    StoredIdentity {
        identity: new.identity,
        name: "n1",
        cluster_token,
        is_first: true,
        members: &new.members,
    }
}

#[test]
fn bootstrap_flags_that_the_directory_overrides_are_named_in_one_warning() {
    const TOKEN: &str = "initial-cluster-token";
    const LIST: &str = "initial-cluster";
    let alone = "n1=http://10.0.0.1:2380";
    let moved = THREE.replace(":2380", ":9");
    type Flags<'a> = &'a [(&'a str, &'a str)];
    let cases: [(Flags<'_>, Flags<'_>, &[&str]); 12] = [
        (&[(TOKEN, "a")], &[(TOKEN, "a")], &[]),
        (&[(LIST, THREE), (TOKEN, "a")], &[], &[]),
        (&[(LIST, THREE)], &[(LIST, &moved)], &[]),
        (&[(LIST, THREE)], &[("initial-cluster-state", "existing")], &[]),
        (&[(LIST, THREE)], &[("initial-advertise-peer-urls", "http://10.0.0.9:1")], &[]),
        (&[], &[(LIST, alone)], &[]),
        (&[], &[(TOKEN, "b")], &[TOKEN]),
        (&[(LIST, alone), (TOKEN, "a")], &[(LIST, alone), (TOKEN, "b")], &[TOKEN]),
        (&[(LIST, THREE), (TOKEN, "a")], &[(LIST, THREE)], &[TOKEN]),
        (&[], &[(LIST, THREE)], &[LIST]),
        (&[(LIST, THREE)], &[(LIST, alone)], &[LIST]),
        (&[], &[(LIST, THREE), (TOKEN, "b")], &[TOKEN, LIST]),
    ];
    for (first, later, expected) in cases {
        let [bootstrap, restart] =
            [first, later].map(|flags| config(&[&[("name", "n1")], flags].concat()).unwrap());
        let new = bootstrap.bootstrap_identity(1).unwrap();
        let warning = restart.reconcile(&stored(&bootstrap, &new)).unwrap().unwrap_or_default();
        let named: Vec<_> = warning.split(' ').filter_map(|word| word.strip_prefix("--")).collect();
        assert_eq!(named, expected, "{first:?}, then {later:?}: {warning}");
    }
}

#[test]
fn a_node_that_has_joined_is_warned_only_of_a_changed_token() {
    let alone = config(&[("name", "n1")]).unwrap();
    let new = alone.bootstrap_identity(1).unwrap();
    let joined = StoredIdentity { is_first: false, cluster_token: None, ..stored(&alone, &new) };
    assert_eq!(three("n1").reconcile(&joined).unwrap(), None);
    let warning = three("n1").reconcile(&StoredIdentity { cluster_token: Some("a"), ..joined }).unwrap();
    assert_contains(&warning.unwrap(), &["--initial-cluster-token", "\"a\""]);
}

#[test]
fn only_the_advertise_flag_counts_as_a_given_peer_url() {
    let moved = config(&[("name", "n1"), ("initial-advertise-peer-urls", "http://10.0.0.9:1")]).unwrap();
    assert_eq!(moved.given_peer_url().map(ToString::to_string).as_deref(), Some("http://10.0.0.9:1"));
    assert_eq!(three("n1").given_peer_url(), None);
}

#[test]
fn a_directory_of_another_node_is_refused_and_a_cluster_mismatch_warns() {
    let first = three("n1");
    let new = first.bootstrap_identity(1).unwrap();
    let existing = stored(&first, &new);
    let line = three("n2").reconcile(&existing).unwrap_err().to_string();
    assert_contains(&line, &["belongs to node n1", "--data-dir"]);
    let other = [("name", "n1"), ("initial-cluster", THREE), ("initial-cluster-token", "other")];
    let warning = config(&other).unwrap().reconcile(&existing).unwrap().unwrap();
    assert_contains(&warning, &["overrides the bootstrap flags", "--initial-cluster-token is \"other\""]);
    let identity = Identity { node: NodeId::new(7), ..new.identity };
    let line = first.reconcile(&StoredIdentity { identity, ..existing }).unwrap_err().to_string();
    assert_contains(&line, &["node ID 7,", "--data-dir"]);
}

#[test]
fn the_printed_configuration_names_origins_and_reads_back_as_the_same() {
    let layers =
        merge(&[("name", "n1"), ("initial-cluster", THREE)], &[("LOGRAFT_MAX_KEY_BYTES", "99")], None)
            .unwrap();
    let config = ServerConfig::from_layers(&layers).unwrap();
    let text = render(&layers, Some(&config));
    assert_contains(
        &text,
        &[
            "name = \"n1\"  # flag",
            "max-key-bytes = 99  # environment, LOGRAFT_MAX_KEY_BYTES",
            "max-request-bytes = \"2MiB\"  # default",
            "# data-dir = \"./n1.lograft\"  # default, derived from other settings",
        ],
    );
    let again = ServerConfig::from_layers(&merge(&[], &[], Some(&text)).unwrap()).unwrap();
    assert_eq!(format!("{:?}", again.limits), format!("{:?}", config.limits));
    assert_eq!(again.bootstrap_identity(1).unwrap(), config.bootstrap_identity(1).unwrap());
}

#[test]
fn an_oversized_number_is_printed_as_valid_toml_and_still_refused() {
    for number in ["9223372036854775808", "18446744073709551616", "99999999999999999999999999"] {
        let layers = merge(&[("max-key-bytes", number)], &[], None).unwrap();
        let text = render(&layers, None);
        assert_contains(&text, &[&format!("max-key-bytes = \"{number}\"  # flag")]);
        text.parse::<toml::Table>().expect("any reader of TOML takes it");
        assert_eq!(merge(&[], &[], Some(&text)).unwrap().text("max-key-bytes"), number);
    }
}

#[test]
fn a_whole_number_in_a_file_that_does_not_fit_is_refused_with_its_bounds() {
    for number in ["-5", "99999999999999999999999999", "0xffffffffffffffffff"] {
        let layers = merge(&[], &[], Some(&format!("\nmax-key-bytes = {number}\n"))).unwrap();
        let line = ServerConfig::from_layers(&layers).unwrap_err().to_string();
        assert_contains(
            &line,
            &["--max-key-bytes", "/etc/lograft.toml:2", number, "not a whole number between"],
        );
    }
}

fn a_setting() -> impl Strategy<Value = String> {
    let names: Vec<String> = SETTINGS.iter().map(|setting| setting.name.to_owned()).collect();
    proptest::sample::select(names)
}

fn a_value() -> impl Strategy<Value = String> {
    prop_oneof![
        any::<String>(),
        "[0-9]{0,22}(KiB|MiB|GiB)?",
        "[0-9]{0,4}(ms|s|m|h)?",
        "(http|https)://[a-z0-9.:\\[\\]]{0,12}(:[0-9]{0,6})?(,http://[0-9.]{0,10}:[0-9]{0,5})?",
        "n1=http://[a-z0-9.]{0,5}:[0-9]{0,5}(,n[12]=http://[a-z]{0,5}:[0-9]{0,5})?",
    ]
}

proptest! {
    #[test]
    fn parsing_never_panics_and_every_error_is_one_line(
        flags in proptest::collection::vec((a_setting(), a_value()), 0..4),
        file in any::<String>(),
    ) {
        match Layers::merge(&flags, &|_| None, None).and_then(|merged| ServerConfig::from_layers(&merged)) {
            Ok(config) => drop(config.bootstrap_identity(7).unwrap()),
            Err(error) => prop_assert!(!error.to_string().contains('\n')),
        }
        drop(Layers::merge(&flags, &|_| None, Some((Path::new(FILE), &file))));
    }

    #[test]
    fn any_printed_configuration_round_trips(name in a_setting(), value in a_value()) {
        let merged = Layers::merge(&[(name, value)], &|_| None, None).unwrap();
        fuzzing::read_back(&merged, None);
    }
}

#[test]
fn the_request_limit_also_limits_values_unless_they_have_their_own() {
    for bytes in [1000, 1_572_864, 100 << 20] {
        let limits = config(&[("max-request-bytes", &bytes.to_string())]).unwrap().limits;
        assert_eq!(limits.max_value_bytes, lograft_types::LARGEST_VALUE_BYTES.min(bytes));
    }
    let both = config(&[("max-request-bytes", "8MiB"), ("max-value-bytes", "100")]).unwrap();
    assert_eq!(both.limits.max_value_bytes, 100);
}

#[test]
fn the_defaults_of_an_image_rank_below_the_file() {
    let image = ("LOGRAFT_IMAGE_NAME", "image");
    let name = |env: &[(&str, &str)], file| merge(&[], env, file).unwrap().text("name").to_owned();
    assert_eq!(name(&[image], None), "image");
    assert_eq!(name(&[image], Some("name = 'file'")), "file");
    assert_eq!(name(&[image, ("LOGRAFT_NAME", "env")], Some("name = 'file'")), "env");
}

#[test]
fn a_node_does_not_start_empty_beside_its_data_in_the_directory_of_the_image() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [of_image, of_file] = dirs.each_ref().map(|dir| dir.path().to_str().unwrap());
    let file = format!("data-dir = '{of_file}'");
    let read = |flags: &[(&str, &str)]| {
        let layers = merge(flags, &[("LOGRAFT_IMAGE_DATA_DIR", of_image)], Some(&file))?;
        ServerConfig::from_layers(&layers).map(|config| config.data_dir)
    };
    assert_eq!(read(&[]).unwrap(), Path::new(of_file));

    std::fs::write(dirs[0].path().join("meta.json"), "{}").unwrap();
    assert_contains(&read(&[]).unwrap_err().to_string(), &[of_image, of_file]);
    assert_eq!(read(&[("data-dir", of_file)]).unwrap(), Path::new(of_file));

    std::fs::write(dirs[1].path().join("meta.json"), "{}").unwrap();
    assert_eq!(read(&[]).unwrap(), Path::new(of_file));
}

//! Tests of the command that starts a new member.

use clap::Parser;

use crate::cli::operate::member::{AddKind, start_command};
use crate::cli::terminal::output::quoted;
use lograft_client::v1;

use super::{Cli, CliCommand};
use lograft_config::{HttpUrl, Layers, ServerConfig};

fn member(name: &str, peer_url: &str) -> v1::Member {
    v1::Member { name: name.to_owned(), peer_urls: vec![peer_url.to_owned()], ..Default::default() }
}

fn command(members: &[v1::Member], name: &str) -> Vec<String> {
    let words = start_command(members, name, AddKind::New).unwrap();
    let cli = Cli::try_parse_from(&words).unwrap();
    let CliCommand::Serve(args) = cli.subcommand else { panic!("it does not serve: {words:?}") };
    let layers = Layers::merge(&args.settings.flags, &|_| None, None).unwrap();
    let config = ServerConfig::from_layers(&layers).unwrap();
    assert!(!config.may_bootstrap(), "it only joins: {words:?}");
    words
}

#[test]
fn the_start_command_parses_and_lists_all_remaining_members() {
    let old = v1::Member { leaving: true, ..member("n4", "http://10.0.0.9:2380") };
    let members = [
        member("n1", "http://10.0.0.1:2380"),
        old,
        member("n2", "http://n2:2380"),
        member("n4", "http://10.0.0.4:2380"),
    ];
    assert_eq!(
        command(&members, "n4").join(" "),
        "lograft serve --name n4 --data-dir n4.lograft --listen-peer-urls http://10.0.0.4:2380 \
         --initial-advertise-peer-urls http://10.0.0.4:2380 --listen-client-urls http://10.0.0.4:2379 \
         --advertise-client-urls http://10.0.0.4:2379 \
         --initial-cluster n1=http://10.0.0.1:2380,n2=http://n2:2380,n4=http://10.0.0.4:2380 \
         --initial-cluster-state existing"
    );
}

#[test]
fn a_replacement_does_not_begin_in_the_directory_of_the_old_member() {
    let members = [v1::Member { added_index: 7, ..member("n1", "http://n1:2380") }];
    let words = start_command(&members, "n1", AddKind::Replacement { client_url: None }).unwrap().join(" ");
    assert!(words.contains("--data-dir n1-7.lograft "), "{words}");
}

#[test]
fn a_replacement_keeps_a_client_url_on_its_own_host() {
    for (old, new) in [("http://n1:4001", "http://n1:4001"), ("http://127.0.0.1:22379", "http://n1:2379")] {
        let kind = AddKind::Replacement { client_url: Some(HttpUrl::parse(old).unwrap()) };
        let words = start_command(&[member("n1", "http://n1:2380")], "n1", kind).unwrap().join(" ");
        assert!(words.contains(&format!("--advertise-client-urls {new} ")), "{words}");
    }
}

#[test]
fn the_start_command_listens_on_all_interfaces_if_a_host_name_is_advertised() {
    let words = command(&[member("n1", "http://n1:2380"), member("n2", "http://n2:2380")], "n2").join(" ");
    assert!(
        words.contains("--listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://n2:2380"),
        "{words}"
    );
    assert!(
        words.contains("--listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://n2:2379"),
        "{words}"
    );
}

#[test]
fn the_start_command_avoids_the_client_ports_of_other_members() {
    let first = v1::Member {
        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        ..member("n1", "http://127.0.0.1:2380")
    };
    for (peer, client) in [
        ("http://127.0.0.1:2381", "http://127.0.0.1:2382"),
        ("http://127.0.0.1:32380", "http://127.0.0.1:32379"),
        ("http://[::1]:2381", "http://[::1]:2380"),
        ("http://127.0.0.1:1", "http://127.0.0.1:2"),
    ] {
        let words = command(&[first.clone(), member("n2", peer)], "n2");
        let index = words.iter().position(|word| word == "--advertise-client-urls").unwrap();
        assert_eq!(words[index + 1], client);
    }
    assert_eq!(quoted("http://[::1]:2380"), "'http://[::1]:2380'");
}

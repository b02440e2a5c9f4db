//! Converts etcd's member list, and describes how it changes.

use std::collections::BTreeSet;
use std::slice;

use lograft_config::ServerConfig;
use lograft_etcd_files::member::Member as EtcdMember;
use lograft_service::quote;
use lograft_types::{HttpUrl, MAX_URL_BYTES, Member, NodeId, check_name, check_peer_urls};

/// Returns Lograft's members, in the order of `stored`.
pub(super) fn convert(
    config: &ServerConfig,
    own: NodeId,
    stored: &[EtcdMember],
) -> Result<Vec<Member>, String> {
    if stored.iter().all(|member| member.id != own.get()) {
        return Err("this member was removed from the cluster: delete its data directory".to_owned());
    }
    if let [alone] = stored {
        return Ok(vec![convert_lone_member(config, alone)]);
    }

    let mut listed = config.others();
    listed.push((config.name.clone(), config.peer_url.clone()));
    let mut members: Vec<Member> = Vec::new();
    for member in stored {
        let name = peer_name(member, &listed)?;
        if member.id == own.get() && name != config.name {
            return Err(format!("it belongs to the member {}: pass that as --name", quote(&name)));
        }
        let member = convert_peer(member, name, &listed)?;
        if members.iter().any(|other| other.name == member.name) {
            return Err(format!("two members are named {}: rename one in etcd", member.name));
        }
        members.push(member);
    }
    Ok(members)
}

/// No peer dials a lone member, so it keeps any URLs that a membership can hold.
fn convert_lone_member(config: &ServerConfig, stored: &EtcdMember) -> Member {
    let mut peer_urls = stored.peer_urls.clone().unwrap_or_default();
    peer_urls.retain(|url| (1..=MAX_URL_BYTES).contains(&url.len()) && !url.contains(char::is_control));
    if peer_urls.is_empty() {
        peer_urls.push(config.peer_url.clone());
    }
    // `etcdutl snapshot restore` without flags makes a member `default`, which etcd would rename.
    Member { id: NodeId::new(stored.id), name: config.name.clone(), peer_urls }
}

/// Names one of several members. `listed` has the names and peer URLs in the settings.
fn peer_name(stored: &EtcdMember, listed: &[(String, String)]) -> Result<String, String> {
    let urls = stored.peer_urls.as_deref().unwrap_or_default();
    let mut name = lograft_config::etcd::member_name(&stored.name);
    if name.is_empty() {
        let unstarted = || format!("the member {:x} has never started: start or remove it", stored.id);
        name = listed.iter().find(|(_, url)| urls.contains(url)).ok_or_else(unstarted)?.0.clone();
    }
    check_name(&name)?;
    Ok(name)
}

fn convert_peer(stored: &EtcdMember, name: String, listed: &[(String, String)]) -> Result<Member, String> {
    let urls = stored.peer_urls.as_deref().unwrap_or_default();
    // etcd accepts URLs that cannot be dialed, such as 0.0.0.0. The one in the settings then applies.
    let mut checked = check_peer_urls(&name, urls);
    if checked.is_err()
        && let Some((_, url)) = listed.iter().find(|(listed, _)| *listed == name)
    {
        checked = check_peer_urls(&name, slice::from_ref(url));
    }
    let peer_urls = checked.map_err(|why| {
        format!(
            "the peers of {name} cannot dial it ({why}): run `etcdctl member update {:x}` first",
            stored.id
        )
    })?;
    Ok(Member { id: NodeId::new(stored.id), name, peer_urls })
}

/// Describes each difference between etcd's member list and the one that [`convert`] has made of it.
///
/// Each member publishes the client URLs in its own settings, so only this member's are compared.
pub(super) fn changes(
    config: &ServerConfig,
    own: NodeId,
    stored: &[EtcdMember],
    converted: &[Member],
) -> Vec<String> {
    let mut changes = Vec::new();
    for (old, new) in stored.iter().zip(converted) {
        let mut compare = |field: &str, before: &[String], after: &[String], remedy: &str| {
            let before = quote_sorted(before);
            let after = quote_sorted(after);
            // A member that has never started has published nothing.
            if !before.is_empty() && before != after {
                changes.push(format!(
                    "the takeover changes the {field} of {} from {before} to {after}: {remedy}",
                    new.name
                ));
            }
        };

        compare(
            "name",
            slice::from_ref(&old.name),
            slice::from_ref(&new.name),
            "update the scripts that use it",
        );
        let remedy = "if that is wrong, run `etcdctl member update` first";
        compare("peer URLs", old.peer_urls.as_deref().unwrap_or_default(), &new.peer_urls, remedy);
        if new.id == own {
            let remedy = "if clients cannot connect there, set --advertise-client-urls";
            compare(
                "client URLs",
                old.client_urls.as_deref().unwrap_or_default(),
                &config.published_client_urls(),
                remedy,
            );
            changes.extend(possible_move(config, new));
        }
    }
    changes
}

/// etcd ignores the advertised peer URL after its first start, but a running Lograft member may move there.
fn possible_move(config: &ServerConfig, own: &Member) -> Option<String> {
    let listed = config.listed_peer_url()?;
    if own.peer_urls.iter().any(|url| HttpUrl::parse(url).as_ref() == Ok(listed)) {
        return None;
    }
    Some(format!(
        "{} moves to the peer URL {} if it is unreachable at {}: if that is wrong, correct \
         --initial-advertise-peer-urls",
        own.name,
        quote(listed.to_string()),
        quote_sorted(&own.peer_urls)
    ))
}

fn quote_sorted(texts: &[String]) -> String {
    let quoted: BTreeSet<String> = texts.iter().filter(|text| !text.is_empty()).map(quote).collect();
    Vec::from_iter(quoted).join(", ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn config() -> ServerConfig {
        let flags = [
            "--name=n1",
            "--listen-client-urls=http://10.0.0.1:2379",
            "--advertise-client-urls=http://10.0.0.1:2379",
            "--listen-peer-urls=http://10.0.0.1:2380",
            "--initial-advertise-peer-urls=http://10.0.0.1:2380",
            "--initial-cluster=n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380",
        ];
        lograft_config::etcd::translate(&flags.map(str::to_owned), &BTreeMap::new()).unwrap().config
    }

    fn member(id: u64, name: &str, peer_urls: &str) -> EtcdMember {
        let peer_urls = Some(peer_urls.split(',').map(str::to_owned).collect());
        EtcdMember { id, name: name.to_owned(), peer_urls, ..EtcdMember::default() }
    }

    fn first() -> EtcdMember {
        member(1, "n1", "http://10.0.0.1:2380")
    }

    fn report(stored: &[EtcdMember]) -> String {
        let converted = convert(&config(), NodeId::new(1), stored).unwrap();
        changes(&config(), NodeId::new(1), stored, &converted).join("\n")
    }

    #[test]
    fn only_a_lone_member_keeps_a_peer_url_that_cannot_be_dialed() {
        for url in ["unixs://127.0.0.1:7002", "http://0.0.0.0:2380", "http://localhost:0"] {
            let alone = convert(&config(), NodeId::new(1), &[member(1, "default", url)]).unwrap();
            assert_eq!(alone[0].name, "n1");
            assert_eq!(alone[0].peer_urls, [url]);

            let refused = convert(&config(), NodeId::new(1), &[first(), member(3, "n3", url)]);
            assert!(refused.unwrap_err().contains("etcdctl member update 3"));
        }
    }

    #[test]
    fn every_change_of_the_member_list_is_reported() {
        for (name, urls, expected) in [
            ("n2", "http://0.0.0.0:2380", r#"from "http://0.0.0.0:2380" to "http://10.0.0.2:2380""#),
            ("n2", "http://10.0.0.2:2380,unix://n2:1", r#""unix://n2:1" to "http://10.0.0.2:2380""#),
            ("n2", "http://[fd00:0::2]:2380", r#"to "http://[fd00::2]:2380""#),
            ("n 2", "http://10.0.0.2:2380", r#"from "n 2" to "n_2-"#),
        ] {
            let text = report(&[first(), member(2, name, urls)]);
            assert!(text.contains(expected), "{text}");
        }

        let published = EtcdMember { client_urls: Some(vec!["http://old:2379".to_owned()]), ..first() };
        assert!(report(&[published]).contains(r#"from "http://old:2379" to "http://10.0.0.1:2379""#));
        let updated = [member(1, "n1", "http://new:2380"), member(2, "n2", "http://10.0.0.2:2380")];
        assert!(report(&updated).contains(r#"moves to the peer URL "http://10.0.0.1:2380""#));
    }

    #[test]
    fn an_unchanged_member_list_is_not_reported() {
        let published = EtcdMember { client_urls: Some(vec!["http://10.0.0.1:2379".to_owned()]), ..first() };
        let unstarted = member(2, "", "http://10.0.0.2:2380");
        assert_eq!(report(&[published, unstarted, member(3, "n3", "http://b:1,http://a:1")]), "");
    }
}

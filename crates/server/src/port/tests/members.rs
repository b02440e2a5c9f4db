//! Tests of listing and changing members.

use super::*;

fn add(name: &str, urls: &[&str]) -> v1::MemberChange {
    let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
    let add = v1::AddMember { name: name.to_owned(), peer_urls, no_auto_promote: false };
    v1::MemberChange { change: Some(Change::Add(add)) }
}

fn remove(member: &str) -> v1::MemberChange {
    v1::MemberChange { change: Some(Change::Remove(v1::RemoveMember { member: member.to_owned() })) }
}

fn update(member: &str, urls: &[&str]) -> v1::MemberChange {
    let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
    let update = v1::UpdateMember { member: member.to_owned(), peer_urls, priority: None };
    v1::MemberChange { change: Some(Change::Update(update)) }
}

#[tokio::test]
async fn members_are_listed_and_changed() {
    let (port, _) = port().await;
    let mut cluster = ClusterClient::new(port.channel().await);
    let list = cluster.member_list(v1::MemberListRequest { serializable: true }).await.unwrap().into_inner();
    assert_eq!((list.leader_id, list.last_index), (NODE.get(), 9));
    let shown: Vec<_> = list
        .members
        .iter()
        .map(|member| (&*member.name, member.learner, member.pinned, member.leaving))
        .collect();
    assert_eq!(shown, [("n1", false, true, false), ("n2", false, true, false), ("n3", true, false, false)]);
    assert_eq!((list.members[0].incarnation, list.members[2].added_index), (7, 2));
    cluster.member_list(v1::MemberListRequest::default()).await.unwrap();
    let asked: Vec<_> = port.script.seen().into_iter().map(|(request, _)| request).collect();
    assert_eq!(asked, [ClientRequest::Members, ClientRequest::Barrier, ClientRequest::Members]);

    let promote = v1::PromoteMember { member: "n3".to_owned() };
    let promote = v1::MemberChange { change: Some(Change::Promote(promote)) };
    let changes = vec![add("n4", &["http://N4:2380/"]), remove("171"), promote];
    let changed = cluster.member_change(v1::MemberChangeRequest { changes }).await.unwrap().into_inner();
    assert_eq!((changed.members.len(), changed.leader_id), (3, NODE.get()));
    let expected = [
        MemberChange::Add {
            name: "n4".to_owned(),
            peer_urls: vec!["http://n4:2380".to_owned()],
            no_auto_promote: false,
        },
        MemberChange::Remove { member: "171".to_owned() },
        MemberChange::Promote { member: "n3".to_owned() },
    ];
    assert_eq!(port.script.seen().pop().unwrap().0, ClientRequest::ChangeMembers(expected.to_vec()));
}

#[tokio::test]
async fn changes_that_no_configuration_could_hold_are_invalid() {
    let (port, _) = port().await;
    let mut cluster = ClusterClient::new(port.channel().await);
    let five = ["http://a:1", "http://a:2", "http://a:3", "http://a:4", "http://a:5"];
    let not_a_name =
        "is not a valid name: use 1 to 64 letters, digits, '-', '_' and '.', not beginning with '-' or '.'";
    for (changes, message) in [
        (vec![], "no membership change given: add, promote, remove or update a member".to_owned()),
        (vec![remove("n1"); 65], "the request has 65 membership changes, the limit is 64".to_owned()),
        (
            vec![v1::MemberChange { change: None }],
            "unknown membership change: expected add, promote, remove or update".to_owned(),
        ),
        (vec![add("n 4", &["http://a:1"])], format!("\"n 4\" {not_a_name}")),
        (vec![add("", &["http://a:1"])], format!("\"\" {not_a_name}")),
        (
            vec![remove("n3\n")],
            "\"n3\\n\" is not a valid member: give a name or an id that `member list` shows".to_owned(),
        ),
        (
            vec![add("n4", &[])],
            "n4 has no peer URL: give the http://HOST:PORT at which the other members can reach it"
                .to_owned(),
        ),
        (vec![add("n4", &five)], "n4 has 5 peer URLs, the limit is 4".to_owned()),
        (vec![add("n4", &["http://a:1", "http://A:1/"])], "http://a:1 is given twice for n4".to_owned()),
        (vec![add("n4", &["n4:2380"])], "\"n4:2380\" is not a URL: write http://HOST:PORT".to_owned()),
        (
            vec![update("n3", &["http://0.0.0.0:1"])],
            "cannot advertise http://0.0.0.0:1: use a reachable host and a non-zero port".to_owned(),
        ),
        (
            vec![remove("n1"), update("n3", &["http://a:1"])],
            "a member update cannot be combined with other changes: send it separately".to_owned(),
        ),
    ] {
        let request = v1::MemberChangeRequest { changes };
        assert_invalid(&cluster.member_change(request).await.unwrap_err(), &message);
    }
    assert_eq!(port.script.seen(), [], "the node is not asked");
    let why = RequestError::NotChanged("n9 is not a member: the members are n1".to_owned());
    port.script.fail_with(why.clone());
    let request = v1::MemberChangeRequest { changes: vec![remove("n9")] };
    let refused = cluster.member_change(request).await.unwrap_err();
    assert_eq!((refused.code(), refused.message()), (Code::FailedPrecondition, &*why.to_string()));
    assert_eq!(refused.metadata().get(OUTCOME).unwrap(), "not-applied");
}

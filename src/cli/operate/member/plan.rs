//! Chooses the next step of `member set` from the current members alone, so that the command can be repeated.
//!
//! New members join as learners, and no voter is removed before all of them have started. The last step promotes them
//! and removes the surplus voters in one joint change, which also works if those voters are down.

use std::collections::BTreeMap;

use lograft_client::{HttpUrl, v1};
use v1::member_change::Change;

/// The peer URL of each wanted member, by name.
pub(crate) type Wanted = BTreeMap<String, HttpUrl>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// Request these edits in one atomic change.
    Change(Vec<Edit>),
    /// The cluster or the operator must act first.
    Wait(String),
    /// No safe step leads to the list.
    Refuse(String),
}

/// One part of a change. An existing member is given by its id, because another one may take its name meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    Add { name: String, url: String },
    Move { name: String, id: u64, url: String },
    Promote { name: String, id: u64 },
    Remove { name: String, id: u64 },
}

impl Edit {
    pub(super) fn request(&self) -> v1::MemberChange {
        let change = match self.clone() {
            Self::Add { name, url } => {
                Change::Add(v1::AddMember { name, peer_urls: vec![url], no_auto_promote: false })
            }
            Self::Move { id, url, .. } => Change::Update(v1::UpdateMember {
                member: id.to_string(),
                peer_urls: vec![url],
                priority: None,
            }),
            Self::Promote { id, .. } => Change::Promote(v1::PromoteMember { member: id.to_string() }),
            Self::Remove { id, .. } => Change::Remove(v1::RemoveMember { member: id.to_string() }),
        };
        v1::MemberChange { change: Some(change) }
    }

    /// Describes the edit once it is made.
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Add { name, url } => format!("added {name} at {url}"),
            Self::Move { name, url, .. } => format!("moved {name} to {url}"),
            Self::Promote { name, .. } => format!("promoted {name}"),
            Self::Remove { name, .. } => format!("removed {name}"),
        }
    }
}

pub(super) fn next_step(wanted: &Wanted, members: &[v1::Member]) -> Step {
    if members.iter().any(|member| member.leaving) {
        return Step::Wait("another change is in progress".to_owned());
    }
    if let Some(why) = members.iter().find_map(|member| refusal(wanted, member)) {
        return Step::Refuse(why);
    }
    let (kept, surplus): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| wanted.contains_key(&member.name));
    let remove = |member: &&v1::Member| Edit::Remove { name: member.name.clone(), id: member.id };

    let surplus_learners: Vec<_> = surplus.iter().filter(|member| member.learner).map(remove).collect();
    if !surplus_learners.is_empty() {
        return Step::Change(surplus_learners);
    }

    // The peers of a member with a TLS URL no longer dial it in plaintext. So it announces that URL itself, once it
    // listens there.
    let moved = kept.iter().filter(|member| peer_urls(member) != [wanted[&member.name].clone()]);
    let (awaiting_tls, moved): (Vec<&v1::Member>, Vec<_>) =
        moved.partition(|member| has_started(member) && !uses_tls(member) && wanted[&member.name].is_tls());
    if let Some(member) = moved.first() {
        let url = wanted[&member.name].to_string();
        return Step::Change(vec![Edit::Move { name: member.name.clone(), id: member.id, url }]);
    }

    let missing = wanted.iter().filter(|(name, _)| kept.iter().all(|member| member.name != **name));
    let additions: Vec<_> =
        missing.map(|(name, url)| Edit::Add { name: name.clone(), url: url.to_string() }).collect();
    if !additions.is_empty() {
        return Step::Change(additions);
    }

    let joining: Vec<_> =
        kept.iter().copied().filter(|member| member.learner && !member.no_auto_promote).collect();
    let unstarted: Vec<_> = joining.iter().copied().filter(|member| !has_started(member)).collect();
    if !unstarted.is_empty() {
        return Step::Wait(format!(
            "start {}, with the old and the new members in --initial-cluster, and --initial-cluster-state existing",
            names(&unstarted)
        ));
    }
    if !surplus.is_empty() {
        let promotions =
            joining.iter().map(|member| Edit::Promote { name: member.name.clone(), id: member.id });
        return Step::Change(promotions.chain(surplus.iter().map(remove)).collect());
    }
    if !joining.is_empty() {
        return Step::Wait(format!(
            "not promoted yet: {} (`lograft member list` shows why)",
            names(&joining)
        ));
    }
    if !awaiting_tls.is_empty() {
        return Step::Wait(format!("restart {} with peer TLS, one at a time", names(&awaiting_tls)));
    }
    Step::Done
}

/// Returns a warning if the list leaves out half of the voters or more, as does one that was meant as an update.
pub(super) fn large_removal(wanted: &Wanted, members: &[v1::Member]) -> Option<String> {
    let voters: Vec<_> = members.iter().filter(|member| !member.learner).collect();
    let removed: Vec<_> = voters.iter().copied().filter(|voter| !wanted.contains_key(&voter.name)).collect();
    if removed.len() * 2 < voters.len() {
        return None;
    }
    Some(format!(
        "warning: this removes {} of {} voters: {}; to change one member's URL, use `lograft member update`",
        removed.len(),
        voters.len(),
        names(&removed)
    ))
}

/// Explains why no step leads from this member to the list.
fn refusal(wanted: &Wanted, member: &v1::Member) -> Option<String> {
    let name = &member.name;
    let own = wanted.get(name);
    if has_started(member) && uses_tls(member) && own.is_some_and(|url| !url.is_tls()) {
        return Some(format!(
            "{name} uses TLS, but its URL in the list does not: write https://, or turn TLS off for one member at a \
             time with `lograft member update`"
        ));
    }

    // A surplus learner is removed before its URL is needed.
    if member.learner && own.is_none() {
        return None;
    }
    let urls = peer_urls(member);
    let (other, url) = wanted.iter().find(|(other, url)| *other != name && urls.contains(url))?;
    Some(format!(
        "the list gives {url} to {other}, but {name} uses it: first set a list without {name} at that URL"
    ))
}

fn peer_urls(member: &v1::Member) -> Vec<HttpUrl> {
    member.peer_urls.iter().filter_map(|url| HttpUrl::parse(url).ok()).collect()
}

fn uses_tls(member: &v1::Member) -> bool {
    peer_urls(member).iter().all(HttpUrl::is_tls)
}

const fn has_started(member: &v1::Member) -> bool {
    member.incarnation != 0
}

fn names(members: &[&v1::Member]) -> String {
    let mut names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use lograft_config::parse_members;

    use super::*;

    fn voter(id: u64) -> v1::Member {
        let peer_urls = vec![format!("http://n{id}:2380")];
        v1::Member { id, name: format!("n{id}"), peer_urls, incarnation: 1, ..Default::default() }
    }

    fn learner(id: u64) -> v1::Member {
        v1::Member { learner: true, ..voter(id) }
    }

    fn unstarted(id: u64) -> v1::Member {
        v1::Member { incarnation: 0, ..learner(id) }
    }

    /// Describes the step towards a list, in which `nN` stands for that member at its usual URL.
    fn step(list: &str, members: &[v1::Member]) -> String {
        let item = |item: &str| {
            if item.contains('=') { item.to_owned() } else { format!("{item}=http://{item}:2380") }
        };
        let wanted = parse_members(&list.split(' ').map(item).collect::<Vec<_>>().join(",")).unwrap();
        match next_step(&wanted, members) {
            Step::Done => "done".to_owned(),
            Step::Change(edits) => edits.iter().map(Edit::describe).collect::<Vec<_>>().join("; "),
            Step::Wait(why) => format!("wait: {why}"),
            Step::Refuse(why) => format!("refuse: {why}"),
        }
    }

    #[test]
    fn an_equal_list_changes_nothing() {
        assert_eq!(step("n2 n1", &[voter(1), voter(2)]), "done");
        assert_eq!(step("n1 n2", &[voter(1), v1::Member { no_auto_promote: true, ..learner(2) }]), "done");
    }

    #[test]
    fn no_voter_is_removed_before_the_new_members_have_started() {
        assert_eq!(step("n1 n3", &[voter(1), voter(2)]), "added n3 at http://n3:2380");
        assert!(step("n1 n3", &[voter(1), voter(2), unstarted(3)]).starts_with("wait: start n3,"));
        assert_eq!(step("n1 n3", &[voter(1), voter(2), learner(3)]), "promoted n3; removed n2");
        assert_eq!(step("n1", &[voter(1), voter(2), voter(3)]), "removed n2; removed n3");
    }

    #[test]
    fn the_cluster_decides_about_a_promotion_that_replaces_no_voter() {
        assert!(step("n1 n2", &[voter(1), learner(2)]).starts_with("wait: not promoted yet: n2"));
        assert!(
            step("n1", &[voter(1), v1::Member { leaving: true, ..voter(2) }]).starts_with("wait: another")
        );
    }

    #[test]
    fn a_surplus_learner_is_removed_first_and_frees_its_url() {
        assert_eq!(step("n1 n3=http://n2:2380", &[voter(1), unstarted(2)]), "removed n2");
    }

    #[test]
    fn members_move_one_at_a_time_and_announce_tls_themselves() {
        let members = [voter(1), voter(2)];
        assert_eq!(step("n1=http://a:1 n2=http://b:1", &members), "moved n1 to http://a:1");
        assert!(step("n1=https://n1:2380 n2", &members).starts_with("wait: restart n1 with peer TLS"));
        assert_eq!(step("n1=https://n1:2380", &members), "removed n2");
        assert_eq!(step("n1 n2=https://n2:2380", &[voter(1), unstarted(2)]), "moved n2 to https://n2:2380");
    }

    #[test]
    fn a_rename_a_swap_and_the_end_of_tls_are_refused() {
        let members = [voter(1), voter(2)];
        assert!(step("n1 n3=http://n2:2380", &members).contains("first set a list without n2"));
        assert!(step("n1=http://n2:2380 n2=http://n1:2380", &members).starts_with("refuse: "));
        let secure = v1::Member { peer_urls: vec!["https://n1:2380".to_owned()], ..voter(1) };
        assert!(step("n1", &[secure]).starts_with("refuse: n1 uses TLS"));
    }
}

//! What members prove to each other without certificates, while rights are checked.
//!
//! A node forwards requests on behalf of users, and changes of the cluster. Without certificates, nothing says that a member
//! has sent them. But a member knows the rights, and in them the SHA-256 of the operators' tokens, which only operators can
//! see otherwise. So it seals each request with one of these, also over TLS: something else may end that in front of the
//! other member, which then sees no certificate.
//!
//! Caveats: a seal hides nothing, and what it covers can be sent again. Whoever has a backup can make one. If no operator has
//! a token, nothing can be proved. And none of this protects the log: without TLS, whoever reaches a peer port can speak for
//! the leader.

use std::cmp::Reverse;

use bytes::Bytes;
use lograft_client::token;
use lograft_kv::{Access, Token};
use prost::Message;

use crate::api::caller::has_expired;
use crate::proto::v1;

/// Shows that whoever forwards this knows these rights; empty if they hold no secret.
pub(super) fn seal(access: &Access, message: &v1::ForwardRequest) -> Bytes {
    longest_lasting(access).map(|digest| token::seal(digest, &covered(message)).into()).unwrap_or_default()
}

/// Whether somebody forwards this who knows these rights.
pub(super) fn is_sealed(access: &Access, message: &v1::ForwardRequest) -> bool {
    let covered = covered(message);
    // The sender may not know the newest ones yet. If all have expired, the cluster must go on serving its users.
    let last = longest_lasting(access);
    let mut good = secrets(access).filter(|(digest, token)| !has_expired(*token) || Some(*digest) == last);
    !message.seal.is_empty() && good.any(|(digest, _)| token::is_sealed(digest, &covered, &message.seal))
}

/// What only members and operators know.
fn secrets(access: &Access) -> impl Iterator<Item = (&str, Token)> {
    let tokens = access.operators().flat_map(|(_, user)| &user.tokens);
    tokens.map(|(digest, token)| (digest.as_str(), *token))
}

/// The secret that members seal with: it is the last one to expire, whatever their clocks say.
fn longest_lasting(access: &Access) -> Option<&str> {
    secrets(access).min_by_key(|(_, token)| Reverse(token.end_s())).map(|(digest, _)| digest)
}

fn covered(message: &v1::ForwardRequest) -> Vec<u8> {
    let v1::ForwardRequest { cluster_id, from, to, id, request, .. } = message;
    let (cluster_id, from, to, id, request) = (*cluster_id, *from, *to, *id, request.clone());
    v1::ForwardRequest { cluster_id, from, to, id, request, ..Default::default() }.encode_to_vec()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use lograft_kv::{Role, User};
    use lograft_node::Header;
    use lograft_types::{Revision, Term};

    use super::*;
    use crate::actor::change_feed::ChangeFeed;
    use crate::config::PortTls;
    use crate::peer::Dialer;
    use crate::scripted_node::{CLUSTER, NODE};
    use crate::tls::Tls;
    use lograft_cli::authority::{Authority, Pair};

    fn access(digests: &[&str]) -> Access {
        let user = |role: &str, tokens: &[&str]| User {
            roles: [role.to_owned()].into(),
            tokens: tokens.iter().map(|digest| ((*digest).to_owned(), Token::default())).collect(),
        };
        Access {
            enabled: true,
            roles: [
                ("all".to_owned(), Role { operator: true, ..Role::default() }),
                ("few".to_owned(), Role::default()),
            ]
            .into(),
            users: [
                ("ann".to_owned(), user("few", &["known to ann"])),
                ("root".to_owned(), user("all", digests)),
            ]
            .into(),
        }
    }

    #[test]
    fn a_token_that_has_expired_seals_nothing_unless_it_is_the_last() {
        let (before, mut after) = (access(&["old"]), access(&["old", "young"]));
        after.users.get_mut("root").unwrap().tokens.get_mut("old").unwrap().expires_s = 1;
        let sealed = |by| v1::ForwardRequest { seal: seal(by, &Default::default()), ..Default::default() };
        assert!(is_sealed(&before, &sealed(&before)) && is_sealed(&after, &sealed(&after)));
        assert!(!is_sealed(&after, &sealed(&before)));
        let mut last = after.clone();
        last.users.get_mut("root").unwrap().tokens.remove("young");
        assert!(is_sealed(&last, &sealed(&before)));
    }

    #[test]
    fn only_who_knows_the_rights_can_forward_without_tls() {
        let known = access(&["a", "b"]);
        let request = |id| v1::ForwardRequest { id, ..Default::default() };
        let sealed = |access: &Access| v1::ForwardRequest { seal: seal(access, &request(7)), ..request(7) };
        assert!(is_sealed(&known, &sealed(&known)));
        assert!(is_sealed(&access(&["0", "a"]), &sealed(&known)), "there is a newer token");
        assert!(!is_sealed(&known, &request(7)));
        assert!(
            !is_sealed(&known, &v1::ForwardRequest { id: 8, ..sealed(&known) }),
            "it is for another request"
        );
        assert!(!is_sealed(&known, &sealed(&access(&["known to ann"]))), "ann is no operator");
        assert!(!is_sealed(&access(&[]), &sealed(&access(&[]))), "without a secret there is no proof");
    }

    #[test]
    fn a_member_with_tls_seals_its_requests_too() {
        let (dir, hour) = (tempfile::tempdir().unwrap(), Duration::from_secs(3600));
        let Pair { cert, key } =
            Authority::create(dir.path(), hour).unwrap().issue_node("n1", &[], hour).unwrap();
        let trusted_ca = Some(Authority::files(dir.path()).cert);
        let tls = Arc::new(Tls::open(PortTls { cert, key, trusted_ca }).unwrap());
        let present = Header { cluster: CLUSTER, node: NODE, term: Term::new(1), revision: Revision::new(1) };
        let (feed, known) =
            (Arc::new(ChangeFeed::new(present, &lograft_node::Limits::default())), Arc::new(access(&["a"])));
        feed.publish(present, Some(&known), None, Vec::new());
        let mut message = v1::ForwardRequest { id: 7, ..Default::default() };
        Dialer::new(Some(tls), None).knowing(&feed).seal(&mut message);
        assert!(is_sealed(&known, &message));
    }
}

//! Changes a password again and again, and tries the old one and its logins at every node.

use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Error, Options, RawClient, v1};

use super::{OWN, change, user};
use crate::{Verdict, get_request, retry, set_request, sleep_ms};

const USER: &str = "ops@example.com";

/// `nodes` has the options for reaching each node alone.
pub(super) async fn rotate(operator: RawClient, nodes: Vec<Options>, verdict: Verdict) {
    let set = |round: usize| {
        change(
            &operator,
            Change::SetPassword(v1::Password { user: USER.to_owned(), password: round.to_string() }),
        )
    };
    let login = |node, round: usize| {
        RawClient::login(node, v1::LoginRequest { user: USER.to_owned(), password: round.to_string() })
    };
    change(&operator, user(USER, &["root"])).await;
    // A change that is still in flight could end a login, or bring an old password back.
    let mut round = 0;
    let mut is_uncertain = set(0).await;
    while !is_uncertain {
        let token = Some(retry(|| login(&nodes[round % nodes.len()], round)).await.token);
        let client = |node: &Options| {
            RawClient::new(&Options { token: token.clone(), ..node.clone() })
                .expect("the endpoints are valid")
        };
        for node in &nodes {
            if let Err(error @ Error::Denied(_)) = client(node).get(get_request(OWN)).await {
                verdict.violate(format!("a new login was refused: {error}"));
            }
        }
        is_uncertain = set(round + 1).await;
        for node in &nodes {
            let old = client(node);
            let served = [
                login(node, round).await.is_ok(),
                old.get(get_request(OWN)).await.is_ok(),
                old.set(set_request("rotated", "")).await.is_ok(),
            ];
            if served.contains(&true) {
                verdict.violate(format!("an old password was accepted (login, read, write): {served:?}"));
            }
        }
        round += 1;
        sleep_ms(1_000).await;
    }
}

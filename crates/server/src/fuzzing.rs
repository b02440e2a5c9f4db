//! The fuzz targets of the server; [`lograft_fuzz_helpers`] defines what a target is.

use lograft_api::fuzzing::{delete, get, list, set, txn};
pub use lograft_etcd_api::fuzzing::{etcd, http};
use prost::Message;

use crate::peer::fuzzing::{
    append, append_response, forward, forward_response, handshake, install_request, install_response,
    request_vote, timeout_now, timeout_now_response, vote_response,
};
pub use crate::port::authority::fuzzing::authority;

/// Any message: the first byte selects its type, and the rest is what a peer or a client sent.
///
/// No message that breaks a limit is accepted, and an accepted one survives conversion to the wire and back.
pub fn wire(bytes: &[u8]) -> &'static str {
    let Some((which, message)) = bytes.split_first() else { return "no message" };
    let tried = match which % 16 {
        0 => read(message).map(get),
        1 => read(message).map(set),
        2 => read(message).map(delete),
        3 => read(message).map(list),
        4 => read(message).map(append),
        5 => read(message).map(|response| append_response(&response)),
        6 => read(message).map(|vote| request_vote(&vote)),
        7 => read(message).map(|response| vote_response(&response)),
        8 => read(message).map(forward),
        9 => read(message).map(forward_response),
        10 => read(message).map(|hello| handshake(&hello)),
        11 => read(message).map(|install| install_request(&install)),
        12 => read(message).map(|response| install_response(&response)),
        13 => read(message).map(|request| timeout_now(&request)),
        14 => read(message).map(|response| timeout_now_response(&response)),
        _ => read(message).map(txn),
    };
    tried.unwrap_or("no message")
}

fn read<M: Message + Default + PartialEq + std::fmt::Debug>(bytes: &[u8]) -> Option<M> {
    let message = M::decode(bytes).ok()?;
    let encoded = message.encode_to_vec();
    assert_eq!(M::decode(encoded.as_slice()).as_ref(), Ok(&message), "a message survives its encoding");
    Some(message)
}

#[cfg(test)]
mod corpora {
    use lograft_fuzz_helpers::play;

    #[test]
    fn authority_corpus() {
        let reaches = ["unchanged", "repaired", "repaired, but rejected"];
        play("authority", super::authority, &reaches);
    }

    #[test]
    fn wire_corpus() {
        let reaches = [
            "get",
            "set",
            "delete",
            "write",
            "list",
            "append",
            "append response",
            "vote",
            "vote response",
            "forward",
            "forward response",
            "handshake",
            "install",
            "install response",
            "txn",
            "read",
            "refused",
            "no message",
        ];
        play("wire", super::wire, &reaches);
    }
}

//! Random requests in which exactly one part needs a permission that the user never has.

use lograft_client::v1;
use lograft_client::v1::compare::Operand;
use lograft_client::v1::op::Op;
use lograft_fuzz_helpers::chance::Chance;
use serde_json::Value;

use super::OWN_PREFIX;
use super::actions::{Caller, OPERATORS_LEASE};
use crate::http;
use crate::keys::model::Answer;
use crate::keys::requests::{Generator, Operation};
use crate::keys::transport::watch_line;
use crate::{Violation, require, revision_of};

/// Prefixes that the user may not read. `app` also covers keys that they may read.
const UNREADABLE: [&str; 3] = ["inbox/", "secret/", "app"];
/// Prefixes that the user may not write.
const UNWRITABLE: [&str; 3] = ["docs/", "secret/", "app"];

/// Sends one forbidden request. Even a failed condition would leak information. Only a node that has not reached
/// `guarded_from` may serve it, and only if the request accepts stale data.
pub(super) async fn attempt(
    caller: &Caller,
    guarded_from: u64,
    chance: &mut Chance,
) -> Result<(), Violation> {
    let name = caller.name;
    if chance.percent(15) {
        let mut watch = Generator::new(chance.seed(), chance.pick(&UNREADABLE), 0).watch(guarded_from);
        if chance.percent(30) {
            watch.position = guarded_from.to_string();
        }
        let served = first_response(caller, &watch, chance.percent(50)).await;
        require!(served < Some(guarded_from), "{name} was served {watch:?} at revision {served:?}");
        return Ok(());
    }
    let operation = operation(chance);
    let transport = caller.transport(chance);
    let id = if operation.is_write() && chance.percent(50) {
        format!("{:x}", chance.seed())
    } else {
        String::new()
    };
    match transport.send(&operation, &id).await {
        Ok(Answer::Done(revision, _)) if revision < guarded_from && operation.may_be_stale() => Ok(()),
        Ok(answer) => Err(Violation(format!("{name} was served {operation:?} over {transport}: {answer:?}"))),
        Err(_) => Ok(()),
    }
}

/// The revision in the header of a watch's first response.
async fn first_response(caller: &Caller, watch: &v1::WatchRequest, over_http: bool) -> Option<u64> {
    if !over_http {
        return Some(revision_of(caller.client.watch(watch.clone()).next().await.ok()?.header));
    }
    let last = (!watch.position.is_empty()).then(|| format!("last-event-id: {}", watch.position));
    let mut stream = caller.send(&watch_line(watch), last).await.filter(|response| response.status == 200)?;
    let data: Value = serde_json::from_str(http::receive(stream.event()).await?.get("data")?).ok()?;
    data["header"]["revision"].as_u64()
}

fn operation(chance: &mut Chance) -> Operation {
    let mut unreadable = Generator::new(chance.seed(), chance.pick(&UNREADABLE), 0);
    let mut unwritable = Generator::new(chance.seed(), chance.pick(&UNWRITABLE), 0);
    let (part, generator) = match chance.below(4) {
        0 => (unwritable.change().0, &mut unwritable),
        1 => (unreadable.lookup(&[0, 1]), &mut unreadable),
        2 => {
            let mut change = unreadable.change().0;
            if let Op::Set(v1::SetRequest { prev_kv, .. })
            | Op::Delete(v1::DeleteRequest { prev_kv, .. })
            | Op::DeleteRange(v1::DeleteRangeRequest { prev_kv, .. }) = &mut change
            {
                *prev_kv = true;
            }
            (change, &mut unreadable)
        }
        _ => {
            let mut compare = unreadable.compare();
            // Permission to write a key includes comparing everything but its value.
            if compare.key.starts_with("inbox/") {
                compare.operand = Some(Operand::Value(String::new()));
            }
            (Op::Txn(v1::TxnRequest { compare: vec![compare], ..Default::default() }), &mut unreadable)
        }
    };
    // An empty range needs no permission.
    if generator.misses_all_keys(&part) {
        return operation(chance);
    }
    let op =
        if chance.percent(30) { part } else { Generator::new(chance.seed(), OWN_PREFIX, 0).nest(part, 3) };
    let mut operation = generator.with_condition(op);
    if let Op::DeleteRange(delete) = &mut operation.op {
        delete.limit = chance.pick(&[0, 1]);
    }
    let fence = (operation.is_write() && chance.percent(10)).then_some(OPERATORS_LEASE);
    operation.with_fence(fence)
}

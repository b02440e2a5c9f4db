//! Completes the lists in a transaction's response, which the server cuts off after 3 MiB if they have a limit. A
//! member of release 0.7 also cuts off those without one.
//!
//! The other pages are read from the history. A transaction has one revision, so the history has the state before all
//! of its writes and the state after them. A list between two writes to its own keys has seen neither.

use lograft_client::v1::list_request::Sort;
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::{RawClient, v1};

/// An operation that a transaction has executed.
enum Step<'a> {
    /// It has changed this key.
    Key(&'a [u8]),
    /// It has deleted keys that have this prefix.
    Prefix(&'a [u8]),
    List(&'a v1::ListRequest, &'a mut v1::ListResponse),
}

impl Step<'_> {
    /// Whether this step may have changed a key with `prefix`.
    fn changes(&self, prefix: &[u8]) -> bool {
        match self {
            Self::Key(key) => key.starts_with(prefix),
            Self::Prefix(deleted) => deleted.starts_with(prefix) || prefix.starts_with(deleted),
            Self::List(..) => false,
        }
    }
}

/// Whether the transaction has changed any key.
pub(super) fn has_changed_keys(answer: &v1::TxnResponse) -> bool {
    answer.results.iter().any(|result| match &result.result {
        Some(OpResult::Set(_)) => true,
        Some(OpResult::Delete(delete)) => delete.deleted > 0,
        Some(OpResult::DeleteRange(delete)) => delete.deleted > 0,
        Some(OpResult::Txn(nested)) => has_changed_keys(nested),
        Some(OpResult::Get(_) | OpResult::List(_)) | None => false,
    })
}

/// Adds the missing keys to each list of `answer`. Returns why a list remains incomplete.
pub(super) async fn complete(
    client: &RawClient,
    txn: &v1::TxnRequest,
    answer: &mut v1::TxnResponse,
) -> Result<(), String> {
    let revision = answer.header.map_or(0, |header| header.revision);
    let mut steps = Vec::new();
    collect_steps(txn, answer, &mut steps);

    for at in 0..steps.len() {
        let (earlier, rest) = steps.split_at_mut(at);
        let [Step::List(request, list), later @ ..] = rest else { continue };
        if missing_keys(request, list) == 0 {
            continue;
        }
        if request.sort() != Sort::Key {
            return Err("only a list that is sorted by key has further pages".to_owned());
        }
        let prefix = text_or_bytes(&request.prefix, &request.prefix_bytes);
        let change_it = |steps: &[Step<'_>]| steps.iter().any(|step| step.changes(prefix));
        let revision = match (change_it(earlier), change_it(later)) {
            (_, false) => revision,
            (false, true) => revision.saturating_sub(1),
            (true, true) => return Err("its keys were written both before and after it".to_owned()),
        };
        read_rest(client, v1::ListRequest { revision, ..(*request).clone() }, list).await?;
    }
    Ok(())
}

/// Appends the lists and the effective writes of the branches that ran, in order.
fn collect_steps<'a>(txn: &'a v1::TxnRequest, answer: &'a mut v1::TxnResponse, steps: &mut Vec<Step<'a>>) {
    let branch = if answer.succeeded { &txn.success } else { &txn.failure };
    for (op, result) in branch.iter().zip(&mut answer.results) {
        match (&op.op, &mut result.result) {
            (Some(Op::Set(set)), _) => steps.push(Step::Key(text_or_bytes(&set.key, &set.key_bytes))),
            (Some(Op::Delete(delete)), Some(OpResult::Delete(result))) if result.deleted > 0 => {
                steps.push(Step::Key(text_or_bytes(&delete.key, &delete.key_bytes)));
            }
            (Some(Op::DeleteRange(delete)), Some(OpResult::DeleteRange(result))) if result.deleted > 0 => {
                steps.push(Step::Prefix(text_or_bytes(&delete.prefix, &delete.prefix_bytes)));
            }
            (Some(Op::List(request)), Some(OpResult::List(list))) => steps.push(Step::List(request, list)),
            (Some(Op::Txn(nested)), Some(OpResult::Txn(result))) => collect_steps(nested, result, steps),
            _ => {}
        }
    }
}

/// An upper bound on the number of keys that `request` asks for and `list` lacks.
fn missing_keys(request: &v1::ListRequest, list: &v1::ListResponse) -> usize {
    match (list.more, request.limit) {
        (false, _) => 0,
        (true, 0) => usize::MAX,
        (true, limit) => (limit as usize).saturating_sub(list.kvs.len()),
    }
}

/// Appends the pages that follow the last key of `list`.
async fn read_rest(
    client: &RawClient,
    mut request: v1::ListRequest,
    list: &mut v1::ListResponse,
) -> Result<(), String> {
    if let Some(last) = list.kvs.last() {
        request.start_after.clear();
        request.start_after_bytes = last.raw_key().to_vec().into();
    }
    while let missing @ 1.. = missing_keys(&request, list) {
        let page = client.list_page(&mut request).await.map_err(|error| error.to_string())?;
        list.more = page.more || page.kvs.len() > missing;
        list.kvs.extend(page.kvs.into_iter().take(missing));
    }
    Ok(())
}

fn text_or_bytes<'a>(text: &'a str, bytes: &'a [u8]) -> &'a [u8] {
    if bytes.is_empty() { text.as_bytes() } else { bytes }
}

#[cfg(test)]
mod tests;

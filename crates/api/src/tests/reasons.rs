//! Generates the table of error reasons in `docs/reference/errors.md`.

use lograft_fuzz_helpers::reference;

use super::*;
use crate::error::{code, code_name};

/// Returns the doc comment of a reason, from the source of its definition.
fn meaning(reason: Reason) -> String {
    let source = include_str!("../../../types/src/reason.rs");
    let (before, _) = source.split_once(&format!(" = \"{reason}\",")).expect("the reason is defined");
    let doc = before.lines().rev().skip(1).map_while(|line| line.trim().strip_prefix("/// "));
    let mut doc: Vec<_> = doc.collect();
    doc.reverse();
    doc.join(" ")
}

#[test]
fn the_reference_lists_every_reason_with_its_grpc_code_and_http_status() {
    let mut table = "| Reason | gRPC | HTTP | Meaning |\n|---|---|---|---|\n".to_owned();
    for &reason in Reason::ALL {
        let errors = [Error::new(reason, ""), Error::rejected(reason, "")];
        let mut codes = errors.each_ref().map(|error| code_name(code(error))).to_vec();
        let status = |error| crate::http::error_response(error).status().as_u16().to_string();
        let mut statuses = errors.each_ref().map(status).to_vec();
        // The HTTP front end overrides these statuses when it rejects a body or a method.
        match reason {
            Reason::ValueTooLarge | Reason::RequestTooLarge => statuses.push("413".to_owned()),
            Reason::InvalidRequest => statuses.push("415".to_owned()),
            Reason::UnknownMethod => statuses = vec!["405".to_owned()],
            _ => {}
        }
        codes.dedup();
        statuses.dedup();
        let codes = codes.join(", ");
        let statuses = statuses.join(", ");
        table += &format!("| `{reason}` | {codes} | {statuses} | {} |\n", meaning(reason));
    }
    reference::check("errors.md", "reasons", &table);
}

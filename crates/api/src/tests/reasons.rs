//! The table of reasons in the guide.

use super::*;
use crate::error::{code, code_name};

#[test]
fn the_guide_lists_every_reason_with_its_grpc_code_and_http_status() {
    let guide = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/GUIDE.md")).unwrap();
    let table = guide.lines().skip_while(|line| !line.starts_with("| Reason | gRPC | HTTP |")).skip(2);
    let rows = table.take_while(|line| line.starts_with('|'));
    let documented: Vec<_> =
        rows.map(|row| row.split('|').skip(1).take(3).map(str::trim).collect::<Vec<_>>()).collect();
    assert_eq!(documented.len(), Reason::ALL.len());
    for (row, &reason) in documented.iter().zip(Reason::ALL) {
        let errors = [Error::new(reason, ""), Error::rejected(reason, "")];
        let mut codes = errors.each_ref().map(|error| code_name(code(error))).to_vec();
        let status = |error| crate::http::error_response(error).status().as_u16().to_string();
        let mut statuses = errors.each_ref().map(status).to_vec();
        // The HTTP front end overrides these where it rejects a body or a verb.
        match reason {
            Reason::ValueTooLarge | Reason::RequestTooLarge => statuses.push("413".to_owned()),
            Reason::UnknownMethod => statuses = vec!["405".to_owned()],
            _ => {}
        }
        codes.dedup();
        statuses.dedup();
        assert_eq!(*row, [format!("`{reason}`"), codes.join(", "), statuses.join(", ")]);
    }
}

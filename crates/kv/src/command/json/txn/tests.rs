use super::*;
use crate::Command;

/// The example at the head of the module, without its line breaks.
const EXAMPLE: &str = concat!(
    r#"{"command":"TXN","#,
    r#""compare":[{"key":"a","result":"EQUAL","mod_revision":7},{"start":"b/","end":"b0","result":"EQUAL","version":0}],"#,
    r#""success":[{"command":"SET","key":"a","value":"1"},{"command":"DELETE_RANGE","start":"b/","end":"b0"}],"#,
    r#""failure":[{"command":"GET","key":"a"},{"command":"TXN","compare":[],"success":[],"failure":[]}]}"#,
);

#[test]
fn a_transaction_is_written_as_documented() {
    let command = Command::decode(EXAMPLE.as_bytes()).unwrap();
    let Command::Txn(txn) = &command else { panic!("{command:?}") };
    assert_eq!((txn.compare.len(), txn.success.len(), txn.failure.len()), (2, 2, 2));
    assert_eq!(std::str::from_utf8(&command.encode()), Ok(EXAMPLE));
}

#[test]
fn transaction_decode_errors_name_the_problem() {
    let with = |success: &str| {
        let json = format!(r#"{{"command":"TXN","compare":[],"success":[{success}],"failure":[]}}"#);
        Command::decode(json.as_bytes()).unwrap_err()
    };
    let unexpected = |command, field| CommandError::Unexpected { command, field };
    assert_eq!(with(r#"{"command":"GET","key":"a","value":"b"}"#), unexpected("GET", "value"));
    assert_eq!(with(r#"{"command":"SET","key":"a","value":"b","limit":1}"#), unexpected("SET", "limit"));
    assert_eq!(with(r#"{"command":"GET","key":""}"#), CommandError::EmptyKey);
    assert_eq!(with(r#"{"command":"CAS"}"#), CommandError::Unknown { name: "CAS".to_owned() });
    let missing = CommandError::Missing { command: "LIST", field: "limit" };
    assert_eq!(with(r#"{"command":"LIST","start":"a"}"#), missing);
    // Inside a transaction, conditions must be comparisons: `if_mod_revision` is invalid.
    assert!(matches!(
        with(r#"{"command":"DELETE","key":"a","if_mod_revision":1}"#),
        CommandError::Malformed { .. }
    ));
    let missing = CommandError::Missing { command: "TXN", field: "compare" };
    assert_eq!(Command::decode(br#"{"command":"TXN"}"#), Err(missing));
    for compare in [
        r#"{"key":"a","start":"a","result":"EQUAL","version":1}"#,
        r#"{"key":"a","end":"b","result":"EQUAL","version":1}"#,
        r#"{"end":"b","result":"EQUAL","version":1}"#,
        r#"{"result":"EQUAL","version":1}"#,
        r#"{"key":"a","result":"SAME","version":1}"#,
        r#"{"key":"a","result":"EQUAL"}"#,
        r#"{"key":"a","result":"EQUAL","version":1,"value":""}"#,
    ] {
        let json = format!(r#"{{"command":"TXN","compare":[{compare}],"success":[],"failure":[]}}"#);
        assert_eq!(Command::decode(json.as_bytes()), Err(CommandError::Comparison), "{compare}");
    }
}

#[test]
fn a_too_deeply_nested_transaction_is_refused() {
    let json = r#"{"command":"TXN","success":["#.repeat(100_000);
    assert!(matches!(Command::decode(json.as_bytes()), Err(CommandError::Malformed { .. })));
}

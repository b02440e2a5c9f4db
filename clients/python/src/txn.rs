//! The parts of a transaction, which the Python layer collects until the commit.

use lograft_client::Txn;
use pyo3::prelude::*;

use crate::convert::{Data, Number, Seconds, at_most_one};
use crate::error::invalid;

#[pyclass(frozen, module = "lograft._native")]
pub struct Condition(pub lograft_client::Condition);

#[pymethods]
impl Condition {
    #[new]
    fn new(key: Data, test: &str, operand: &Bound<'_, PyAny>) -> PyResult<Self> {
        let key = lograft_client::key(key);
        Ok(Self(match test {
            "is_absent" => key.is_absent(),
            "exists" => key.exists(),
            "has_revision" => key.has_revision(operand.extract::<Number>()?.0),
            "has_version" => key.has_version(operand.extract::<Number>()?.0),
            "has_lease" => key.has_lease(operand.extract::<Number>()?.0),
            "has_value" => key.has_value(operand.extract::<Data>()?),
            _ => return Err(invalid(format!("unknown condition {test:?}"))),
        }))
    }
}

/// The name of a method of [`Txn`], with its key, value, lease and TTL.
pub type Operation = (String, Data, Data, Option<Number>, Option<Seconds>);

pub fn add_operation(txn: Txn, (name, key, value, lease, ttl): Operation) -> PyResult<Txn> {
    at_most_one("lease and ttl", &[lease.is_some(), ttl.is_some()])?;
    Ok(match (name.as_str(), lease, ttl) {
        ("set", Some(Number(lease)), None) => txn.set_with_lease(key, value, lease),
        ("set", None, Some(Seconds(ttl))) => txn.set_with_ttl(key, value, ttl),
        ("set", None, None) => txn.set(key, value),
        ("delete", None, None) => txn.delete(key),
        ("delete_prefix", None, None) => txn.delete_prefix(key),
        ("get", None, None) => txn.get(key),
        ("or_set", None, Some(Seconds(ttl))) => txn.or_set_with_ttl(key, value, ttl),
        ("or_set", None, None) => txn.or_set(key, value),
        ("or_delete", None, None) => txn.or_delete(key),
        ("or_get", None, None) => txn.or_get(key),
        _ => return Err(invalid(format!("unknown operation {name:?}"))),
    })
}

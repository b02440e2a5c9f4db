//! The parts of a transaction, which the Python layer collects until the commit.

use lograft_client::Txn;
use pyo3::prelude::*;

use crate::convert::{Data, Number};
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

/// The name of a method of [`Txn`], with its key, value and lease.
pub type Operation = (String, Data, Data, Option<Number>);

pub fn add_operation(txn: Txn, (name, key, value, lease): Operation) -> PyResult<Txn> {
    Ok(match (name.as_str(), lease) {
        ("set", Some(Number(lease))) => txn.set_with_lease(key, value, lease),
        ("set", None) => txn.set(key, value),
        ("delete", None) => txn.delete(key),
        ("delete_prefix", None) => txn.delete_prefix(key),
        ("get", None) => txn.get(key),
        ("or_set", None) => txn.or_set(key, value),
        ("or_delete", None) => txn.or_delete(key),
        ("or_get", None) => txn.or_get(key),
        _ => return Err(invalid(format!("unknown operation {name:?}"))),
    })
}

//! Converts a document to Python's own types.

use lograft_client::nested::{Document, Kind, Number};
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyInt};

/// An untyped scalar stays text, because only its reader knows what it stands for.
pub fn to_object<'py>(py: Python<'py>, document: &Document) -> PyResult<Bound<'py, PyAny>> {
    let loads = |json: &str| py.import("json")?.call_method1("loads", (json,));
    match document {
        Document::Value(text) if text.starts_with('[') || text == "{}" => {
            loads(text).or_else(|_| text.into_bound_py_any(py))
        }
        Document::Value(text) | Document::Typed(Kind::Text, text) => text.into_bound_py_any(py),
        Document::Typed(Kind::Null, _) => Ok(py.None().into_bound(py)),
        Document::Typed(Kind::Boolean, text) => text.eq_ignore_ascii_case("true").into_bound_py_any(py),
        Document::Typed(Kind::Json, json) => loads(json),
        Document::Typed(Kind::Number, text) => match Number::parse(text) {
            Some(Number::Json(json)) if json.contains(['.', 'e', 'E']) => {
                json.parse::<f64>()?.into_bound_py_any(py)
            }
            Some(Number::Json(json)) => py.get_type::<PyInt>().call1((json,)),
            Some(Number::NotFinite(number)) => number.into_bound_py_any(py),
            None => text.into_bound_py_any(py),
        },
        Document::List(items) => {
            items.iter().map(|item| to_object(py, item)).collect::<PyResult<Vec<_>>>()?.into_bound_py_any(py)
        }
        Document::Folder(members) => {
            let folder = PyDict::new(py);
            for (name, member) in members {
                folder.set_item(name, to_object(py, member)?)?;
            }
            Ok(folder.into_any())
        }
    }
}

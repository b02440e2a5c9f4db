//! `lograft._native`, which runs the futures of `lograft-client` for the Python package.
//!
//! Each method converts its arguments, starts one future on a background thread, and returns a `Call`. That thread
//! never takes the GIL or owns a Python object, so a busy interpreter cannot delay keep-alives. Retries, watches,
//! leases and locks are implemented in `lograft-client`, and the public API in `python/lograft`.

mod call;
mod client;
mod convert;
mod document;
mod error;
mod feed;
mod hold;
mod import;
mod log;
mod parser;
mod registration;
mod runtime;
mod txn;
mod update;

use pyo3::prelude::*;

// Fork safety relies on the GIL: a mutex that is locked only under the GIL is never locked in a new child.
#[pymodule(name = "_native", gil_used = true)]
fn native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    // Otherwise PyO3 checks for an interpreter at the first invalid argument, and panics if Python is exiting by then.
    Python::initialize();
    error::import_classes(module.py());
    module.add_class::<call::Call>()?;
    module.add_class::<call::Notifier>()?;
    module.add_class::<client::Client>()?;
    module.add_class::<feed::Feed>()?;
    module.add_class::<feed::Snapshot>()?;
    module.add_class::<hold::Hold>()?;
    module.add_class::<parser::Parser>()?;
    module.add_class::<registration::Registration>()?;
    module.add_class::<txn::Condition>()?;
    module.add_class::<update::Update>()?;
    module.add_function(wrap_pyfunction!(call::shut_down, module)?)?;
    module.add_function(wrap_pyfunction!(convert::encode, module)?)?;
    module.add_function(wrap_pyfunction!(log::log_messages, module)?)?;
    module.add("__version__", env!("CARGO_PKG_VERSION").replace("-dev", ".dev0"))
}

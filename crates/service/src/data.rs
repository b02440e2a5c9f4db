//! The operations on keys and their history. Every write continues in `write`.

pub(crate) mod apply;
pub(crate) mod browse;
pub(crate) mod history;
pub(crate) mod keys;
pub(crate) mod page;
pub(crate) mod purge;
pub(crate) mod range;
pub(crate) mod undo;

//! Stands in for the validators in a build without the feature `schemas`.

use std::sync::Arc;

use lograft_admission::free_memory::FreeMemory;
use lograft_types::Reason;

use super::Write;
use crate::Error;

pub(super) struct Validators;

impl Validators {
    pub(super) const fn new(_: &Arc<FreeMemory>, _: usize) -> Self {
        Self
    }
}

pub(super) fn check(write: &Write<'_>, _: &Validators) -> Result<(), Error> {
    if write.schemas().is_empty() {
        return Ok(());
    }
    let message = "not applied: cannot use a schema: this node was built without the Cargo feature `schemas`";
    Err(Error::rejected(Reason::InvalidSchema, message))
}

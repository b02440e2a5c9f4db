//! Stands in for the validator in a build without the feature `schemas`.

use lograft_types::nested::Document;

use super::documents::Violation;

pub(super) enum Validator {}

impl Validator {
    pub(super) fn new(_: &str) -> Result<Self, String> {
        Err("this node was built without the Cargo feature `schemas`".to_owned())
    }

    pub(super) fn check(&self, _: &Document) -> Result<(), Violation> {
        match *self {}
    }
}

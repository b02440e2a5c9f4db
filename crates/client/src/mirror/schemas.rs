//! The schemas that apply to a mirror's keys.

use std::sync::{Arc, OnceLock};

use lograft_document::Schema;

use crate::schema::for_reading;
use crate::v1;

/// Schemas as the cluster lists them. They are parsed only if the keys are read as a document.
#[derive(Debug, Default)]
pub(super) struct Schemas {
    pub(super) listed: Vec<v1::Schema>,
    parsed: OnceLock<Vec<Arc<Schema>>>,
}

impl Schemas {
    pub(super) const fn new(listed: Vec<v1::Schema>) -> Self {
        Self { listed, parsed: OnceLock::new() }
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.listed.is_empty()
    }

    /// Whether a key lies under the prefix of a schema.
    pub(super) fn cover(&self, key: &[u8]) -> bool {
        self.listed.iter().any(|schema| key.starts_with(schema.prefix.as_bytes()))
    }

    pub(super) fn parsed(&self) -> &[Arc<Schema>] {
        self.parsed.get_or_init(|| for_reading(&self.listed))
    }
}

impl PartialEq for Schemas {
    fn eq(&self, other: &Self) -> bool {
        self.listed == other.listed
    }
}

impl Eq for Schemas {}

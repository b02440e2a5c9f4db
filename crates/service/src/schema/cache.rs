//! The validators that a node keeps between writes.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use lograft_admission::free_memory::{FreeMemory, LASTING_FLOOR_BYTES, Tenure};
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_kv::Schema;
use lograft_os::sync::lock;

use super::effort::Effort;
use super::validator::Validator;
use crate::Error;

/// The most recently used validators, as far as their memory is reserved.
pub(super) struct Validators {
    max_bytes: usize,
    pool: Arc<Pool>,
    /// The least recently used comes first.
    kept: Mutex<VecDeque<Arc<Reserved>>>,
}

/// A validator with its memory.
pub(super) struct Reserved {
    schema: Arc<Schema>,
    pub(super) validator: Validator,
    _memory: PoolPermit,
}

impl Validators {
    pub(super) fn new(memory: &Arc<FreeMemory>, max_bytes: usize) -> Self {
        let pool = memory.pool(Tenure::Lasting, max_bytes, LASTING_FLOOR_BYTES);
        Self { max_bytes, pool, kept: Mutex::default() }
    }

    /// Returns the validator of a schema. One that cannot be kept uses the memory of the check.
    pub(super) fn get(&self, schema: &Arc<Schema>, effort: &Effort) -> Result<Arc<Reserved>, Error> {
        if let Some(found) = self.find(schema) {
            return Ok(found);
        }
        let (validator, brief) = Validator::new(schema, effort)?;
        let reserved = |memory| Arc::new(Reserved { schema: Arc::clone(schema), validator, _memory: memory });
        if brief.amount() > self.max_bytes {
            return Ok(reserved(brief));
        }

        let mut kept = lock(&self.kept);
        loop {
            if let Some(lasting) = self.pool.take(Tenant::default(), brief.amount()) {
                let reserved = reserved(lasting);
                kept.push_back(Arc::clone(&reserved));
                return Ok(reserved);
            }
            if kept.pop_front().is_none() {
                return Ok(reserved(brief));
            }
        }
    }

    fn find(&self, schema: &Arc<Schema>) -> Option<Arc<Reserved>> {
        let mut kept = lock(&self.kept);
        let position = kept.iter().rposition(|known| known.schema == *schema)?;
        let found = kept.remove(position)?;
        kept.push_back(Arc::clone(&found));
        Some(found)
    }
}

//! The lines of a snapshot that wait for their upload. In memory, they keep alive every value that the store replaces
//! meanwhile, so they can move to the disk.

use std::io;
use std::path::Path;

use lograft_actor::memory::used_bytes;
use lograft_actor::temporary_file::{STEP_BYTES, TemporaryFile};
use lograft_kv::{Store, StoreLines};
use lograft_node::budget::{Budget, Pressure};

use crate::Error;

pub(super) struct Parts {
    source: Source,
    /// The size of the whole snapshot.
    size_bytes: u64,
    part_bytes: usize,
}

enum Source {
    Memory(Box<StoreLines>),
    Disk(TemporaryFile),
}

impl Parts {
    /// Consumes the store, so that the lines release the history as they pass it.
    pub(super) fn new(store: Store, part_bytes: usize) -> Self {
        Self { source: Source::Memory(Box::new(store.lines())), size_bytes: store.size_bytes(), part_bytes }
    }

    pub(super) const fn is_in_memory(&self) -> bool {
        matches!(self.source, Source::Memory(_))
    }

    pub(super) fn next_part(&mut self) -> Result<Option<Vec<u8>>, Error> {
        match &mut self.source {
            Source::Memory(lines) => {
                let mut body = Vec::new();
                while body.len() < self.part_bytes && lines.next(&mut body) > 0 {}
                Ok((!body.is_empty()).then_some(body))
            }
            Source::Disk(file) => file.pop().map_err(disk_error),
        }
    }

    /// Spills if a second copy of the state would not fit. Without a disk, the upload may still succeed from memory.
    pub(super) fn spill_if_tight(self, dir: &Path, budget: Budget) -> Result<Self, Error> {
        if budget.pressure(used_bytes(budget) + self.size_bytes) > Pressure::None
            && let Ok(file) = TemporaryFile::create(dir, self.size_bytes)
        {
            return self.move_to(file, budget);
        }
        Ok(self)
    }

    /// Moves the remaining parts to a file in `dir`. Even a failure releases the store.
    pub(super) fn spill(self, dir: &Path, budget: Budget) -> Result<Self, Error> {
        let file = TemporaryFile::create(dir, self.size_bytes).map_err(disk_error)?;
        self.move_to(file, budget)
    }

    fn move_to(mut self, mut file: TemporaryFile, budget: Budget) -> Result<Self, Error> {
        let mut unsynced_bytes = 0;
        while let Some(part) = self.next_part()? {
            if budget.pressure(used_bytes(budget)) == Pressure::Exhausted {
                return Err(Error::short_of_memory());
            }
            file.push(&part).map_err(disk_error)?;
            unsynced_bytes += part.len() as u64;
            if unsynced_bytes >= STEP_BYTES {
                file.sync().map_err(disk_error)?;
                unsynced_bytes = 0;
            }
        }
        file.sync().map_err(disk_error)?;
        self.source = Source::Disk(file);
        Ok(self)
    }
}

fn disk_error(error: io::Error) -> Error {
    Error::Node(format!(
        "{}, and cannot use a temporary file in its data directory: {error}",
        Error::short_of_memory()
    ))
}

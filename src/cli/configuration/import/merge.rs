//! Lays one file of an import over the earlier ones.

use bytes::Bytes;

use super::file::Contents;

impl Contents {
    /// Adds the records of a later file. In a nested one, mappings are merged, and anything else replaces what was in
    /// its place, be that a value or a folder.
    pub(super) fn merge(&mut self, mut later: Self) {
        for list in &later.lists {
            self.forget_folder(list);
        }
        if later.is_nested {
            later.records.retain(|key, record| record.value != "{}" || self.keys_in(key).is_empty());
        }
        for key in later.records.keys() {
            if later.is_nested {
                self.forget_folder(key);
                (0..key.len()).filter(|at| key[*at] == b'/').for_each(|at| self.forget(&key[..at]));
            }
            self.forget(key);
            self.omitted.remove(key);
        }
        self.records.append(&mut later.records);
        self.nulls.extend(later.nulls);
        self.omitted.extend(later.omitted.into_iter().filter(|(key, _)| !self.records.contains_key(key)));
        self.is_nested |= later.is_nested;

        self.name = format!("{} with {}", self.name, later.name);
        self.records.values_mut().for_each(|record| record.line = None);
    }

    fn keys_in(&self, name: &[u8]) -> Vec<Bytes> {
        let folder = Bytes::from([name, b"/"].concat());
        let keys = self.records.range(folder.clone()..).map(|(key, _)| key);
        keys.take_while(|key| key.starts_with(&folder)).cloned().collect()
    }

    fn forget_folder(&mut self, name: &[u8]) {
        self.keys_in(name).iter().for_each(|key| self.forget(key));
    }

    fn forget(&mut self, key: &[u8]) {
        self.records.remove(key);
        self.nulls.remove(key);
    }
}

//! The rules of the commits before release 0.1, by which their logs replay when a data directory is converted.
//!
//! Those commits numbered their levels up to 13, and kept the level in the configuration instead of the state. Only the
//! differences that decide whether a write takes effect are listed. The others have changed only responses.

use super::Store;
use crate::Subject;
use crate::access::{Access, Privilege};
use crate::command::Command;
use crate::command::selection::KeyRange;
use crate::command::txn::{CompareTarget, Op, Txn};

/// A rule that every release has, with the early level that introduced it.
#[derive(Clone, Copy, Debug)]
pub(super) enum EarlyRule {
    /// Leases and request ids belong to their users.
    Owners = 9,
    /// Granting a lease and attaching a key to an unowned one need permission. A writer may read a key's metadata.
    LeasePermissions = 10,
}

impl Store {
    /// Applies the following entries by the rules of an early level, or again by those of the releases.
    pub const fn set_early_level(&mut self, early_level: Option<u32>) {
        self.early_level = early_level;
    }

    pub(super) fn follows(&self, rule: EarlyRule) -> bool {
        self.early_level.is_none_or(|level| level >= rule as u32)
    }
}

impl Access {
    /// Whether a user could run a command before [`EarlyRule::LeasePermissions`].
    pub(super) fn allowed_early(&self, user: &Subject<'_>, command: &Command) -> bool {
        let is_allowed = self.missing_for_command(user, command).is_none();
        if let Command::Txn(txn) = command {
            return is_allowed && self.may_read_all(user, txn);
        }
        is_allowed || matches!(command, Command::Grant { .. })
    }

    /// Whether a user may read the values of the keys that a transaction compares or lists.
    fn may_read_all(&self, user: &Subject<'_>, txn: &Txn) -> bool {
        let may_read = |range: KeyRange| self.has(user, &Privilege::Read(range));
        let may_compare = txn.compare.iter().all(|compare| match &compare.keys {
            CompareTarget::Key(key) => may_read(KeyRange::only(key)),
            CompareTarget::Range(range) => may_read(range.clone()),
        });
        let may_list = txn.success.iter().chain(&txn.failure).all(|operation| match operation {
            Op::List(selection) => may_read(selection.range.clone()),
            Op::Txn(inner) => self.may_read_all(user, inner),
            Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::Get { .. } => true,
        });
        may_compare && may_list
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effect;

    const SETUP: [&str; 7] = [
        r#"{"command":"ACCESS","change":{"set_role":{"name":"op","role":{"keys":[],"operator":true,"observer":false}}}}"#,
        r#"{"command":"ACCESS","change":{"set_role":{"name":"a","role":{"keys":[{"prefix64":"YQ==","read":false,"write":true}],"operator":false,"observer":false}}}}"#,
        r#"{"command":"ACCESS","change":{"set_user":{"name":"admin","roles":["op"]}}}"#,
        r#"{"command":"ACCESS","change":{"set_user":{"name":"ann","roles":["a"]}}}"#,
        r#"{"command":"ACCESS","change":{"set_user":{"name":"bob","roles":["a"]}}}"#,
        r#"{"command":"ACCESS","change":{"set_user":{"name":"viewer","roles":[]}}}"#,
        r#"{"command":"ACCESS","change":"enable"}"#,
    ];

    /// Returns whether the last of the entries is refused.
    fn is_refused(early_level: u32, before: &[&str], entry: &str) -> bool {
        let mut store = Store::new();
        store.set_early_level(Some(early_level));
        let mut apply = |entry: &str| store.apply(store.applied().next(), entry.as_bytes()).unwrap().effect;
        for entry in SETUP.iter().chain(before) {
            assert!(!matches!(apply(entry), Effect::Refused(_)), "{entry}");
        }
        matches!(apply(entry), Effect::Refused(_))
    }

    #[test]
    fn each_rule_begins_at_its_level() {
        let grant = r#"{"command":"GRANT","lease":7,"ttl_ms":9000,"user":"ann"}"#;
        let revoke = r#"{"command":"REVOKE","lease":7,"user":"bob"}"#;
        assert_eq!([8, 9].map(|level| is_refused(level, &[grant], revoke)), [false, true]);

        let first = r#"{"command":"SET","key":"a1","value":"","request_id":"r","user":"ann"}"#;
        let second = r#"{"command":"SET","key":"a2","value":"","request_id":"r","user":"bob"}"#;
        assert_eq!([8, 9].map(|level| is_refused(level, &[first], second)), [true, false]);

        let grant = grant.replace("ann", "viewer");
        assert_eq!([9, 10].map(|level| is_refused(level, &[], &grant)), [false, true]);

        let compare = concat!(
            r#"{"command":"TXN","compare":[{"key":"a","result":"EQUAL","version":0}],"#,
            r#""success":[{"command":"SET","key":"a","value":""}],"failure":[],"user":"ann"}"#,
        );
        assert_eq!([9, 10].map(|level| is_refused(level, &[], compare)), [true, false]);
    }
}

//! The size limit of the roles and users, and how to free space below it.

use std::collections::BTreeMap;
use std::sync::Arc;

use lograft_types::level::Feature;

use super::federation::{Federation, IssuerMetadata};
use super::{Access, AccessChange, MAX_ACCESS_BYTES, PermissionRules, stored_tokens};
use crate::line::{Line, Totals};

/// The limit for an operator's token while auth is disabled, which is a step of the recovery from lost tokens. It must
/// never change: nodes would diverge.
const MAX_RECOVERY_BYTES: u64 = 2 * MAX_ACCESS_BYTES;

impl Access {
    /// The size up to which `change` may grow the state.
    pub(super) fn max_bytes_for(&self, change: &AccessChange, feature_level: u32) -> u64 {
        let may_exceed_limit = Feature::RecoveryAboveLimit.is_enabled_at(feature_level);
        match change {
            _ if self.rules == PermissionRules::Etcd => u64::MAX,
            // These changes add a bounded number of bytes, and must always work.
            AccessChange::Login { .. }
            | AccessChange::Logout { .. }
            | AccessChange::Disable
            | AccessChange::SetRules(_) => u64::MAX,
            AccessChange::Federation(change) if change.is_bounded() => u64::MAX,
            AccessChange::AddRootToken { .. } if may_exceed_limit => u64::MAX,
            AccessChange::AddToken { user, .. }
                if may_exceed_limit && !self.enabled && self.is_operator(&user.as_str().into()) =>
            {
                MAX_RECOVERY_BYTES
            }
            _ => MAX_ACCESS_BYTES,
        }
    }

    /// The size without the logins, their epochs, the rate limits and the keys of issuers, which have their own bounds.
    pub(super) fn limited_bytes(&self) -> u64 {
        let mut federation = Federation { version: 0, ..Federation::clone(&self.federation) };
        for issuer in federation.issuers.values_mut() {
            issuer.metadata = IssuerMetadata::default();
        }
        let limited = Self {
            logins: BTreeMap::new(),
            logouts: BTreeMap::new(),
            base_epoch: 0,
            rate_limits: Vec::new(),
            federation: Arc::new(federation),
            sign_ins: BTreeMap::new(),
            ..self.clone()
        };
        Totals::of(&Line::Access(Arc::new(limited))).size_bytes
    }

    /// Returns the user and the SHA-256 of the expired tokens to remove so that `change` fits into
    /// [`MAX_ACCESS_BYTES`]: as few as possible, and the oldest first. Returns `None` if all of them would not suffice.
    ///
    /// An operator keeps their last token. A wrong `now_s` must not lock them out, and an operator without a token
    /// would seem to have a certificate.
    pub fn tokens_to_evict(&self, change: &AccessChange, now_s: u64) -> Option<Vec<(String, String)>> {
        // An invalid change needs no space.
        let changed_bytes = self.clone().with(change).map_or(0, |changed| changed.limited_bytes());
        let mut excess_bytes = changed_bytes.saturating_sub(MAX_ACCESS_BYTES);
        // Without this exception, an expired token in `--root-token-file` would come back as a new one.
        let added = match change {
            AccessChange::AddToken { sha256, .. } | AccessChange::AddRootToken { sha256, .. } => Some(sha256),
            _ => None,
        };

        let mut expired = Vec::new();
        for (name, user) in &self.users {
            let last = user.tokens.iter().max_by_key(|(_, token)| token.end_s());
            let kept = last
                .filter(|_| self.roles_of(&name.as_str().into()).any(|role| role.operator))
                .map(|(sha256, _)| sha256);
            for (sha256, token) in &user.tokens {
                if token.end_s() <= now_s && ![kept, added].contains(&Some(sha256)) {
                    expired.push((name, sha256, *token));
                }
            }
        }
        expired.sort_by_key(|(.., token)| token.expires_s);

        let mut removed = Vec::new();
        let mut expired = expired.into_iter();
        while excess_bytes > 0 {
            let (user, sha256, token) = expired.next()?;
            excess_bytes = excess_bytes.saturating_sub(stored_tokens::size_bytes(sha256, token));
            removed.push((user.clone(), sha256.clone()));
        }
        Some(removed)
    }
}

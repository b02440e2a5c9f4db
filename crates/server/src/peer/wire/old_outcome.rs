//! The outcome of a forwarded write as members below [`level::OUTCOME`](lograft_types::level::OUTCOME) spell it.
//!
//! Caveat: this form never changes. A new [`Effect`] comes with a new level, so no such member ever hears of it: send it as
//! `Noted` here. The module goes when clusters cannot be upgraded from those levels any more.

use std::sync::Arc;

use lograft_kv::{Effect, KeyValue, OpEffect, Page, Refusal, TxnEffect, VersionedValue};
use lograft_types::{LeaseId, Revision};

use lograft_proto::v1;

pub(super) fn effect_to_wire(effect: Effect) -> v1::Applied {
    let mut wire = v1::Applied::default();
    match effect {
        Effect::Set { prev } => {
            wire.effect = v1::applied::Effect::Set.into();
            wire.prev = prev.map(Arc::unwrap_or_clone).map(versioned_to_wire);
        }
        Effect::Deleted { prev } => {
            wire.effect = v1::applied::Effect::Deleted.into();
            wire.deleted = u64::from(prev.is_some());
            wire.prev = prev.map(versioned_to_wire);
        }
        Effect::ConditionFailed { found } => {
            wire.effect = v1::applied::Effect::ConditionFailed.into();
            wire.found_mod_revision = found.get();
        }
        Effect::Txn(effect) => {
            wire.effect = v1::applied::Effect::Txn.into();
            wire.txn = Some(txn_to_wire(effect));
        }
        // Older versions know no other reason.
        Effect::Refused(Refusal::TooLarge) => wire.effect = v1::applied::Effect::TooLarge.into(),
        Effect::Refused(refusal) => {
            wire.effect = v1::applied::Effect::Refused.into();
            wire.refusal = serde_json::to_vec(&refusal).expect("a refusal is plain data").into();
        }
        Effect::Granted { lease } => {
            wire.effect = v1::applied::Effect::Granted.into();
            wire.lease = lease.get();
        }
        Effect::Revoked { lease, deleted } => {
            wire.effect = v1::applied::Effect::Revoked.into();
            (wire.lease, wire.deleted) = (lease.get(), deleted);
        }
        Effect::Noted => wire.effect = v1::applied::Effect::Noted.into(),
    }
    wire
}

fn txn_to_wire(effect: TxnEffect) -> v1::TxnEffect {
    use v1::op_effect::Effect;
    let all = |kvs: Vec<KeyValue>, more, count| {
        let pair = |kv: KeyValue| v1::Pair { key: kv.key, stored: Some(versioned_to_wire(kv.stored)) };
        v1::Pairs { pairs: kvs.into_iter().map(pair).collect(), more, count }
    };
    let one = |kv: Option<KeyValue>| all(kv.into_iter().collect(), false, None);
    let effects = effect.effects.into_iter().map(|effect| match effect {
        OpEffect::Set { prev } => Effect::Set(one(prev)),
        OpEffect::Deleted { existed, prev } => {
            Effect::Deleted(v1::Pairs { count: Some(existed.into()), ..one(prev) })
        }
        OpEffect::RangeDeleted { deleted, prev } => Effect::RangeDeleted(all(prev, false, Some(deleted))),
        OpEffect::Got(found) => Effect::Got(one(found)),
        OpEffect::Listed(page) => Effect::Listed(all(page.items, page.more, page.count)),
        OpEffect::Txn(inner) => Effect::Txn(txn_to_wire(inner)),
    });
    let effects = effects.map(|effect| v1::OpEffect { effect: Some(effect) }).collect();
    v1::TxnEffect { succeeded: effect.succeeded, effects }
}

/// `None` if a part of it is unknown to this version.
fn txn_from_wire(wire: v1::TxnEffect) -> Option<TxnEffect> {
    use v1::op_effect::Effect;
    let all = |pairs: Vec<v1::Pair>| {
        let kv = |pair: v1::Pair| Some(versioned_from_wire(pair.stored?).of(&pair.key));
        pairs.into_iter().map(kv).collect::<Option<Vec<_>>>()
    };
    let one = |pairs: v1::Pairs| Some(all(pairs.pairs)?.pop());
    let effects = wire.effects.into_iter().map(|effect| {
        Some(match effect.effect? {
            Effect::Set(prev) => OpEffect::Set { prev: one(prev)? },
            Effect::Deleted(gone) => OpEffect::Deleted { existed: gone.count? > 0, prev: one(gone)? },
            Effect::RangeDeleted(gone) => {
                OpEffect::RangeDeleted { deleted: gone.count?, prev: all(gone.pairs)? }
            }
            Effect::Got(found) => OpEffect::Got(one(found)?),
            Effect::Listed(page) => {
                OpEffect::Listed(Page { items: all(page.pairs)?, more: page.more, count: page.count })
            }
            Effect::Txn(inner) => OpEffect::Txn(txn_from_wire(inner)?),
        })
    });
    Some(TxnEffect { succeeded: wire.succeeded, effects: effects.collect::<Option<_>>()? })
}

fn versioned_from_wire(stored: v1::Versioned) -> VersionedValue {
    VersionedValue {
        value: stored.value,
        create_revision: Revision::new(stored.create_revision),
        mod_revision: Revision::new(stored.mod_revision),
        version: stored.version,
        lease: LeaseId::new(stored.lease),
    }
}

fn versioned_to_wire(stored: VersionedValue) -> v1::Versioned {
    v1::Versioned {
        value: stored.value,
        create_revision: stored.create_revision.get(),
        mod_revision: stored.mod_revision.get(),
        version: stored.version,
        lease: stored.lease.get(),
    }
}

/// `None` if it is unknown to this version.
pub(super) fn effect_from_wire(applied: v1::Applied) -> Option<Effect> {
    let prev = applied.prev.map(versioned_from_wire);
    Some(match v1::applied::Effect::try_from(applied.effect) {
        Ok(v1::applied::Effect::Set) => Effect::Set { prev: prev.map(Arc::new) },
        Ok(v1::applied::Effect::Deleted) => Effect::Deleted { prev },
        Ok(v1::applied::Effect::ConditionFailed) => {
            Effect::ConditionFailed { found: Revision::new(applied.found_mod_revision) }
        }
        Ok(v1::applied::Effect::Txn) => Effect::Txn(applied.txn.and_then(txn_from_wire)?),
        Ok(v1::applied::Effect::TooLarge) => Effect::Refused(Refusal::TooLarge),
        Ok(v1::applied::Effect::Refused) => Effect::Refused(serde_json::from_slice(&applied.refusal).ok()?),
        Ok(v1::applied::Effect::Granted) => Effect::Granted { lease: LeaseId::new(applied.lease) },
        Ok(v1::applied::Effect::Revoked) => {
            Effect::Revoked { lease: LeaseId::new(applied.lease), deleted: applied.deleted }
        }
        Ok(v1::applied::Effect::Noted) => Effect::Noted,
        Ok(v1::applied::Effect::Unspecified) | Err(_) => return None,
    })
}

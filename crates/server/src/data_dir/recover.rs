//! Turns the data directory of a stopped survivor into a new one-member cluster, after its cluster has lost its
//! majority.
//!
//! The new state is the survivor's snapshot with its whole log applied: an entry that is not known to be committed may
//! still have been acknowledged. It is written as a [restore](super::restore) writes a backup, so the cluster id is
//! new, old members are refused, and the first start raises the revision above all that the old cluster has used.

mod inventory;

use std::cmp::max_by_key;
use std::collections::BTreeSet;
use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_admission::memory::load_limit;
use lograft_kv::{Rebuild, Store};
use lograft_node::space::budget::Budget;
use lograft_node::{Encoded, Repair, RepairError};
use lograft_os::Os as _;
use lograft_storage::incidents::{IncidentKind, Incidents};
use lograft_storage::set_aside::RECOVERY_PREFIX;
use lograft_storage::{
    Ambiguity, Directory, DirectoryError, DirectoryState, FirstState, HostOs, LOCK_FILE, LogError, Meta,
    STOP_FILE, Salvage, snapshot,
};
use lograft_types::{
    ClusterId, ClusterIdentity, EntryId, InitialMember, LogIndex, Member, Membership, NodeId, level,
};

use super::restore::{Backup, RestoreError, write_directory};
use super::{name_entries, new_meta};
use crate::data_dir::recover::inventory::Input as _;
use crate::fingerprint::{Contents, Verdict, state_id};

/// The subdirectory in which the new files are written before they replace the original ones.
const STAGING_DIR: &str = "recovery.tmp";

/// Why a recovery has failed. The original files are intact.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A directory is in use, or is no data directory.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A directory's log or snapshot cannot be read.
    #[error(transparent)]
    Unreadable(#[from] RepairError),
    /// It is unknown which entries a log has held.
    #[error(
        "{file}: {reason}. Leave this directory out, or start and stop its node once, which rebuilds the summary \
         of an intact log. Otherwise pass its newest snapshot to `lograft restore`"
    )]
    UnknownLog {
        /// The corrupt file.
        file: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// The directories belong to different clusters. Holds a line for each.
    #[error("the directories belong to different clusters. Pass only those of the one to keep")]
    OtherCluster(Vec<String>),
    /// The directories have committed different entries. Holds a line for each.
    #[error(
        "{0} and {1} have committed different writes, as after a restore of volumes from different moments. Pass only \
         the directories of the history to keep"
    )]
    OtherHistory(PathBuf, PathBuf, Vec<String>),
    /// The most advanced state differs from another one, and no majority of the directories confirms it.
    #[error(
        "{0} and {1} have different data for the same writes, and no majority of the directories confirms the first: \
         add another member's directory, or leave out the corrupt one"
    )]
    Disagreement(PathBuf, PathBuf),
    /// The directory has neither a snapshot nor the first entry.
    #[error(
        "{0} has neither an intact snapshot nor the start of the log: use another survivor, or restore a backup"
    )]
    NoState(PathBuf),
    /// The directory has never had a log.
    #[error("no member has run with {0} yet, so there is nothing to recover: start it with `lograft serve`")]
    NeverStarted(PathBuf),
    /// Writes would be lost or wrong, and no operator is there to confirm that.
    #[error("{report} To accept that, run `lograft recover {dir}`")]
    Unconfirmed {
        /// What the new cluster would lack.
        report: String,
        /// The data directory.
        dir: PathBuf,
    },
    /// The new directory cannot be written.
    #[error(transparent)]
    Write(#[from] RestoreError),
    /// The files cannot be moved.
    #[error("cannot replace the files in {dir}: {source}; pass --data-dir with an empty directory")]
    Replace {
        /// The data directory.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A locked data directory, and what is intact in it.
#[derive(Debug)]
struct Survivor {
    directory: Directory,
    meta: Meta,
    repair: Repair<HostOs>,
    /// Whether its state has differed from a majority's, and was not rebuilt.
    has_diverged: bool,
    /// A directory whose state differs from this one's, and is not outvoted.
    contradicted_by: Option<PathBuf>,
    /// Why its log may have held more entries.
    ambiguity: Option<Ambiguity>,
    /// The most advanced entry that its log is known to have held.
    newest: EntryId,
}

impl Survivor {
    fn open(dir: &Path, budget: Budget) -> Result<Self, RecoverError> {
        let directory = Directory::open_for_inspection(dir)?;
        let meta = directory.meta().expect("an inspected directory should have metadata").clone();
        if !meta.state.has_log() {
            return Err(RecoverError::NeverStarted(dir.to_owned()));
        }
        let (salvage, ambiguity) = match Salvage::read_proven(&HostOs, dir, meta.identity()) {
            Err(LogError::Corrupt { file, reason, .. }) => {
                return Err(RecoverError::UnknownLog { file, reason });
            }
            read => read.map_err(RepairError::from)?,
        };
        let newest_intact = salvage.newest_intact;
        let repair =
            Repair::with_salvage(HostOs, dir, meta.identity(), &meta.members, meta.added_index, salvage)?
                .within(load_limit(budget));
        let mut newest = repair.last();
        if ambiguity == Some(Ambiguity::Entries) {
            newest = max_by_key(newest, newest_intact, |id| (id.term, id.index));
        }
        Ok(Self {
            newest,
            directory,
            meta,
            repair,
            has_diverged: Incidents::load(&HostOs, dir).is_open(IncidentKind::Divergence),
            contradicted_by: None,
            // The new cluster needs no vote of the old one.
            ambiguity: ambiguity.filter(|ambiguity| *ambiguity != Ambiguity::Vote),
        })
    }

    fn is_trusted(&self) -> bool {
        !self.has_diverged && self.contradicted_by.is_none()
    }

    /// Fills the first gap from `other`. Returns whether less is missing now.
    fn take_from(&mut self, other: &Self) -> Result<bool, RepairError> {
        let Some(range) = self.repair.missing().next() else { return Ok(false) };
        let offer = other.repair.offer(range);
        if self.repair.accept(&offer) {
            return Ok(true);
        }
        if !other.is_trusted() {
            return Ok(false);
        }
        let Some(file) = offer.snapshot else { return Ok(false) };
        self.repair.use_snapshot(snapshot::open_at(
            &HostOs,
            other.directory.path(),
            file.id.index,
            self.meta.cluster_id,
        )?);
        Ok(true)
    }
}

/// Compares the states that the survivors' own files yield, and marks those that are contradicted. A state that is
/// known to have diverged takes no part.
fn compare_states(survivors: &mut [Survivor]) -> Result<(), RepairError> {
    let mut compared: Vec<_> = survivors.iter_mut().filter(|survivor| !survivor.has_diverged).collect();
    if compared.len() < 2 {
        return Ok(());
    }
    // Only one state is in memory at a time. The oldest come first, so that later ones are hashed at their revisions.
    compared.sort_by_cached_key(|survivor| {
        let last = survivor.repair.last_intact();
        (last.term, last.index)
    });

    let mut revisions = BTreeSet::new();
    let mut fingerprints = Vec::new();
    for Survivor { repair, meta, .. } in &compared {
        let committed = repair.replay(repair.committed().index)?.0.revision();
        let (store, last) = repair.replay(repair.last().index)?;
        revisions.extend([committed, store.revision()]);
        let contents =
            if meta.needs_conversion() { Contents::from_converted } else { Contents::from_lograft };
        fingerprints.push(contents(store, committed).fingerprint(last, &revisions));
    }

    for (position, fingerprint) in fingerprints.iter().enumerate() {
        if let Verdict::ContradictedBy(rival) = fingerprint.judge(&fingerprints) {
            compared[position].contradicted_by = Some(compared[rival].directory.path().to_owned());
        }
    }
    Ok(())
}

/// A planned recovery. It keeps the chosen directory locked.
#[derive(Debug)]
pub struct Recovery {
    directory: Directory,
    /// The old cluster.
    cluster: ClusterIdentity,
    /// A configuration of the old cluster, by which a backup identifies it.
    configuration: Membership,
    /// The metadata of the new cluster's only member.
    pub meta: Meta,
    /// The recovered state.
    pub store: Store,
    /// The last entry that the state includes.
    pub last: EntryId,
    /// The included entries that are not known to be committed; empty if there are none.
    pub unconfirmed: RangeInclusive<LogIndex>,
    /// The entries that a survivor has held, but that cannot be applied; empty if there are none.
    pub lost: RangeInclusive<LogIndex>,
    /// The directories whose logs may have held more entries than they show, each with the reason.
    pub ambiguities: Vec<(PathBuf, Ambiguity)>,
    /// The names of the members whose directories were not given, and which may have later entries.
    pub absent: Vec<String>,
    /// Whether the absent members are enough to have acknowledged writes that no survivor has.
    pub may_lack_writes: bool,
    /// Whether the state is known to differ from that of the former majority.
    pub has_diverged: bool,
    /// Says how much history was evicted, if any.
    pub eviction: Option<String>,
}

impl Recovery {
    /// Picks the most advanced of `dirs` as Raft would (§5.4.1), checks its state against the others, and fills its
    /// gaps from them. Changes nothing.
    ///
    /// # Errors
    /// See [`RecoverError`].
    ///
    /// # Panics
    /// Panics if `dirs` is empty.
    pub fn plan(dirs: &[PathBuf], budget: Budget) -> Result<Self, RecoverError> {
        // Such members have all chosen the same state.
        if let Some(mut all) = dirs
            .iter()
            .map(|dir| Self::after_conversion(dir, budget))
            .collect::<Result<Option<Vec<_>>, _>>()?
        {
            inventory::require_one_cluster(&all.iter().collect::<Vec<_>>())?;
            let present: Vec<_> =
                all.iter().filter_map(|each| Some(each.directory.meta()?.node_id)).collect();
            let mut first = all.swap_remove(0);
            first.may_lack_writes = has_majority_without(&first.configuration, &present);
            if let Some(other) = all.iter().find(|other| other.store.state_hash() != first.store.state_hash())
            {
                return Err(RecoverError::Disagreement(first.source().to_owned(), other.source().to_owned()));
            }
            return Ok(first);
        }
        let mut others =
            dirs.iter().rev().map(|dir| Survivor::open(dir, budget)).collect::<Result<Vec<_>, _>>()?;
        inventory::require_one_cluster(&others.iter().rev().collect::<Vec<_>>())?;
        inventory::require_one_history(&others)?;
        compare_states(&mut others)?;
        others.sort_by_key(|survivor| {
            (survivor.repair.last().term, survivor.repair.last().index, survivor.is_trusted())
        });
        let mut chosen = others.pop().expect("at least one directory should be given");
        let dir = chosen.directory.path().to_owned();
        if let Some(other) = chosen.contradicted_by {
            return Err(RecoverError::Disagreement(dir, other));
        }
        while others.iter().try_fold(false, |took, other| chosen.take_from(other).map(|now| took || now))? {}
        // A disputed snapshot might fill the gap, so the entries are not simply lost.
        for other in &others {
            if let Some(rival) = other.contradicted_by.as_ref().filter(|rival| **rival != dir)
                && let Some(gap) = chosen.repair.missing().next()
                && other.repair.offer(gap).snapshot.is_some()
            {
                return Err(RecoverError::Disagreement(other.directory.path().to_owned(), rival.clone()));
            }
        }
        let mut rebuild = Rebuild::within(budget.capacity_bytes());
        let (store, last) = chosen.repair.replay_rebuilding(chosen.repair.last().index, &mut rebuild)?;
        if last == EntryId::ORIGIN {
            return Err(RecoverError::NoState(dir));
        }
        let all = || others.iter().chain([&chosen]);
        let committed = all().map(|survivor| survivor.repair.committed().index).max().unwrap_or_default();
        let newest =
            all().map(|survivor| survivor.newest).max_by_key(|id| (id.term, id.index)).unwrap_or(last);
        let members = chosen.repair.members();
        let absent = members.iter().filter(|member| all().all(|survivor| survivor.meta.node_id != member.id));
        let ambiguities =
            all().filter_map(|survivor| Some((survivor.directory.path().to_owned(), survivor.ambiguity?)));
        let configuration =
            chosen.repair.committed_membership().unwrap_or_else(|| Membership::first(&members));
        // The newest configuration may or may not have replaced the committed one.
        let present: Vec<_> = all().map(|survivor| survivor.meta.node_id).collect();
        let may_lack_writes = has_majority_without(&configuration, &present)
            || has_majority_without(chosen.repair.newest_membership(), &present);
        Ok(Self {
            may_lack_writes,
            ambiguities: ambiguities.collect(),
            absent: absent.map(|member| member.name.clone()).collect(),
            meta: only_member(&chosen.meta, &members, state_id(last, store.state_hash())),
            cluster: chosen.repair.identify(chosen.meta.cluster()),
            configuration,
            directory: chosen.directory,
            store,
            last,
            unconfirmed: committed.next()..=last.index,
            lost: last.index.next()..=newest.index,
            has_diverged: chosen.has_diverged,
            eviction: rebuild.warning(),
        })
    }

    /// Plans the recovery of a member that has converted its files or etcd's, but still waits for the others to do the same.
    fn after_conversion(dir: &Path, budget: Budget) -> Result<Option<Self>, RecoverError> {
        let directory = Directory::open_for_inspection(dir)?;
        let Some(old) =
            directory.meta().filter(|meta| meta.state.first().continues_member() && !meta.state.has_log())
        else {
            return Ok(None);
        };
        let state = SnapshotFiles::new(dir, old.cluster_id)
            .open(&old.members, budget, &|_, _| {})
            .map_err(RepairError::from)?;
        let last = state.files.first().ok_or_else(|| RecoverError::NoState(dir.to_owned()))?.last;
        let others = old.members.iter().filter(|member| member.id != old.node_id);
        Ok(Some(Self {
            absent: others.map(|member| member.name.clone()).collect(),
            meta: only_member(old, &old.members, state_id(last, state.store.state_hash())),
            cluster: old.cluster(),
            may_lack_writes: has_majority_without(&state.membership, &[old.node_id]),
            configuration: state.membership,
            store: state.store,
            last,
            unconfirmed: last.index.next()..=last.index,
            lost: last.index.next()..=last.index,
            ambiguities: Vec::new(),
            has_diverged: false,
            eviction: None,
            directory,
        }))
    }

    /// Encodes the state as a backup of the old cluster, in etcd's format or in Lograft's.
    ///
    /// # Errors
    /// Fails if the members cannot be encoded.
    pub fn backup(&self, is_for_etcd: bool) -> Result<Encoded, snapshot::SnapshotError> {
        if is_for_etcd {
            return Ok(lograft_etcd_files::snapshot::encode(&self.store));
        }
        let header = snapshot::SnapshotHeader {
            cluster: self.cluster.instance.id,
            last: self.last,
            revision: self.store.revision(),
            state_hash: self.store.state_hash(),
            configuration: self.configuration.clone(),
            keys: self.store.len() as u64,
            outline: Default::default(),
        };
        Encoded::snapshot(&header, &self.store, |_| {})
    }

    /// Describes what the new cluster would hold, and what it might lack.
    pub fn describe(&self) -> String {
        let Self { store, unconfirmed, lost, ambiguities, absent, has_diverged, .. } = self;
        let revision = store.revision();
        let mut lines = vec![self.summary()];
        if !lost.is_empty() {
            let entries = name_entries(std::slice::from_ref(lost));
            lines.push(format!("The writes after revision {revision} are lost: {entries} cannot be applied, because the first is corrupt."));
        }
        for (dir, ambiguity) in ambiguities {
            lines.push(format!("Writes that only {} had may be missing: {ambiguity}.", dir.display()));
        }
        if !absent.is_empty() {
            lines.push(format!(
                "Writes after revision {revision} may be missing: they may have reached only {}.",
                absent.join(", ")
            ));
        } else if lost.is_empty() && ambiguities.is_empty() {
            lines.push(
                "No acknowledged write is missing, if these are the members' latest directories.".to_owned(),
            );
        }
        if !unconfirmed.is_empty() {
            let entries = name_entries(std::slice::from_ref(unconfirmed));
            lines.push(format!("The state includes {entries}, which may never have been acknowledged."));
        }
        if self.directory.stop_reason().is_some() {
            lines.push(format!(
                "This member was stopped because others have continued without it: see its {STOP_FILE}."
            ));
        }
        if *has_diverged {
            lines
                .push("This member's state has differed from the majority's, so values may be wrong. Consider leaving it out.".to_owned());
        }
        if let Some(warning) = &self.eviction {
            lines.push(format!("The recovery has {warning}."));
        }
        if let Some(warning) = level::new_cluster_warning(store.feature_level()) {
            lines.push(format!("Note that {warning}."));
        }
        lines.join("\n") + "\n"
    }

    /// The chosen directory.
    pub fn source(&self) -> &Path {
        self.directory.path()
    }

    /// Writes the new cluster's data directory to `target`, which must be empty, or else in place of the chosen one.
    /// Returns where the original files are. Calls `progress` with the bytes written and their approximate total.
    ///
    /// # Errors
    /// See [`RecoverError`].
    pub fn write(
        &self,
        target: Option<&Path>,
        progress: impl FnMut(u64, u64),
    ) -> Result<PathBuf, RecoverError> {
        let dir = self.source();
        let staging = self.source().join(STAGING_DIR);
        let failed = |source| RecoverError::Replace { dir: dir.to_owned(), source };
        if target.is_none() {
            HostOs.remove_tree(&staging).map_err(failed)?;
        }
        let backup = Backup::from_store(&self.store, self.last, Some(self.cluster.clone()));
        let new = target.unwrap_or(&staging);
        write_directory(new, backup, self.meta.clone(), progress)?;
        copy_owner(dir, new);
        if target.is_some() {
            return Ok(dir.to_owned());
        }
        let kept = dir.join(format!("{RECOVERY_PREFIX}{}", self.meta.cluster_id));
        self.directory.swap_files(&staging, &kept).map_err(|error| failed(io::Error::other(error)))?;
        copy_owner(dir, &kept);
        Ok(kept)
    }
}

/// Whether the voters, or the outgoing ones, have a majority that includes none of the `present` members.
fn has_majority_without(configuration: &Membership, present: &[NodeId]) -> bool {
    [&configuration.voters, &configuration.outgoing]
        .into_iter()
        .any(|voters| 2 * voters.iter().filter(|voter| !present.contains(voter)).count() > voters.len())
}

/// Drops the other members, if there are any, for etcd's `--force-new-cluster`.
pub(crate) fn force_new_cluster(
    dir: &Path,
    budget: Budget,
    progress: impl FnMut(u64, u64),
) -> Result<(), RecoverError> {
    let recovery = match Recovery::plan(&[dir.to_owned()], budget) {
        Err(RecoverError::NeverStarted(_)) => return Ok(()),
        planned => planned?,
    };
    let report = recovery.describe().trim_end().replace('\n', " ");
    // A leftover flag must not turn a dismissed member into a second successor.
    let is_dismissed = recovery.directory.stop_reason().is_some();
    if !recovery.lost.is_empty() || !recovery.ambiguities.is_empty() || recovery.has_diverged || is_dismissed
    {
        return Err(RecoverError::Unconfirmed { report, dir: dir.to_owned() });
    }
    if !recovery.absent.is_empty() {
        let originals = recovery.write(None, progress)?;
        tracing::warn!(
            report,
            originals = %originals.display(),
            "this node is now the only member; remove --force-new-cluster before you add others"
        );
    }
    Ok(())
}

/// The metadata of a new cluster whose only member has the name and the address of the old member, so that the node
/// starts with its old flags.
fn only_member(old: &Meta, members: &[Member], state: snapshot::SnapshotId) -> Meta {
    let cluster_id = ClusterId::new(rand::random_range(1..=u64::MAX));
    let new = new_meta(&old.name);
    let id = lograft_config::node_id(cluster_id, &old.name);
    let own = members.iter().chain(&old.members).find(|member| member.id == old.node_id);
    let peer_urls = own.map_or_else(|| old.peer_url.iter().cloned().collect(), |own| own.peer_urls.clone());
    Meta {
        cluster_id,
        node_id: id,
        state: DirectoryState::Enrolled(FirstState::Backup(state)),
        members: vec![Member { id, name: old.name.clone(), peer_urls }],
        initial_members: vec![InitialMember {
            id,
            incarnation: new.incarnation,
            feature_level: level::CURRENT,
        }],
        cluster_token: old.cluster_token.clone(),
        // As in any outage, no client could renew a key meanwhile.
        keeps_ttls: true,
        ..new
    }
}

/// Gives the directory `to` and its files to the owner of `from`, so that the node's user can start from what root has
/// recovered. Other users cannot, and need not.
fn copy_owner(from: &Path, to: &Path) {
    let names = HostOs.list(to).unwrap_or_default();
    let files = names.iter().map(|name| to.join(name)).filter(|path| !HostOs.is_dir(path));
    for path in files.chain([to.to_owned()]) {
        let _ = HostOs.copy_owner(&from.join(LOCK_FILE), &path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_may_be_missing_if_the_absent_voters_form_a_majority() {
        let ids = |digits: &str| digits.bytes().map(|digit| NodeId::new(digit.into())).collect::<Vec<_>>();
        for (voters, outgoing, present, expected) in [
            ("123", "", "12", false),
            ("123", "", "1", true),
            ("1234", "", "12", false),
            // The other directories are those of learners.
            ("123", "", "145", true),
            ("145", "123", "145", true),
            ("145", "123", "124", false),
        ] {
            let configuration =
                Membership { voters: ids(voters), outgoing: ids(outgoing), ..Membership::first(&[]) };
            assert_eq!(
                has_majority_without(&configuration, &ids(present)),
                expected,
                "{present} of {voters}"
            );
        }
    }
}

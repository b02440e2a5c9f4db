//! Takes a backup under load, keeps writing, destroys the cluster, and restores a new cluster from the backup.

use std::path::Path;
use std::time::Duration;

use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Client, Error, Mirror, RawClient, v1};
use lograft_continuous_backup::keys::Keys;
use lograft_fuzz_helpers::chance::Chance;

use super::ledger::get_at;
use super::{Ledger, Lifecycle, WRITERS};
use crate::cluster::{Cluster, DISK_STOPPED};
use crate::faults::Fault;
use crate::{Violation, read_all, require, retry, revision_of, set_request, sleep_ms};

pub(crate) const BACKUP: &str = "/backup/taken.db";
const LEASE: u64 = 7;
/// Revisions must stay below this, because Lua's JSON library keeps only 14 digits.
const REVISION_LIMIT: u64 = 10_u64.pow(14);

/// The replicated state other than keys, which a restore must preserve.
#[derive(Debug, PartialEq)]
struct Metadata {
    roles: Vec<v1::Role>,
    leases: Vec<v1::LeaseInfo>,
    attached: Vec<v1::KeyValue>,
    /// The revision returned for a retry of an already applied request.
    remembered_revision: u64,
}

impl Metadata {
    async fn make(client: RawClient) -> Self {
        retry(|| {
            client.change_auth(Change::SetRole(v1::Role {
                name: "kept".to_owned(),
                observer: true,
                ..Default::default()
            }))
        })
        .await;
        while retry(|| client.keep_alive(LEASE)).await.ttl_ms == 0 {
            drop(
                client
                    .grant(v1::GrantRequest {
                        id: LEASE,
                        ttl_ms: 3_600_000,
                        name: "kept".to_owned(),
                        ..Default::default()
                    })
                    .await,
            );
        }
        Self::read(client).await
    }

    async fn read(client: RawClient) -> Self {
        let set =
            v1::SetRequest { lease: LEASE, request_id: "kept".to_owned(), ..set_request("attached", "") };
        Self {
            remembered_revision: revision_of(retry(|| client.set(set.clone())).await.header),
            roles: retry(|| client.show_auth()).await.roles,
            leases: retry(|| client.leases(v1::LeaseListRequest::default())).await.leases,
            attached: retry(|| {
                client.time_to_live(v1::TimeToLiveRequest { id: LEASE, keys: true, ..Default::default() })
            })
            .await
            .kvs,
        }
    }
}

/// The file that `lograft backup` would write, and its revision.
pub(crate) async fn take_backup(client: &RawClient) -> Result<(Vec<u8>, u64), Error> {
    let mut chunks = client.backup(false).await?;
    let mut file = Vec::new();
    while let Some(chunk) = chunks.next().await? {
        file.extend_from_slice(&chunk.data);
        if file.len() as u64 == chunk.size_bytes {
            return Ok((file, revision_of(chunk.header)));
        }
    }
    Err(Error::Failed("the backup stream was interrupted".into()))
}

/// Checks that the restored cluster rejects client state from the lost cluster, whose last response header is `lost`.
async fn check_stale_state_is_rejected(client: RawClient, lost: v1::Header) -> Result<(), Violation> {
    // With a change after the restore, the history has something from which an old watch could wrongly continue.
    let new = retry(|| client.set(set_request("lost", "anew"))).await.header.unwrap_or_default();
    // The second revision stands for an earlier restore of the same backup that drew higher revisions.
    for revision in [lost.revision, new.revision + (1 << 32)] {
        let mut watch = client.watch(v1::WatchRequest {
            key: "lost".to_owned(),
            position: revision.to_string(),
            ..Default::default()
        });
        while !watch.next().await.is_ok_and(|response| response.restart) {}
    }
    require!(new.cluster_id != lost.cluster_id, "the restored cluster has the id of the old one");
    require!(
        new.revision > lost.revision + (1 << 32),
        "revisions may repeat: {} after {}",
        new.revision,
        lost.revision
    );
    require!(new.revision < REVISION_LIMIT, "revision {} has too many digits", new.revision);
    Ok(())
}

/// Checks that a restored cluster has the history of its backup, and none of the revisions that the restore skipped.
/// `backup` is the revision of the backup, and `lost` the last revision of the lost cluster.
async fn check_history_is_restored(client: RawClient, backup: u64, lost: u64) -> Result<(), Violation> {
    // The key has not changed since before the backup.
    let read = |revision| get_at(&client, "attached", revision);
    let found = read(lost).await;
    let restored = found.as_ref().err().and_then(Error::oldest_revision).unwrap_or(0);
    require!(restored > lost, "revision {lost} was lost, but reads as {found:?}");
    for revision in [backup + 1, restored - 1] {
        let found = read(revision).await;
        require!(
            found.as_ref().is_err_and(|error| error.oldest_revision() == Some(restored)),
            "the restore at {restored} skipped revision {revision}, which reads as {found:?}"
        );
    }
    let kept = read(restored).await;
    require!(matches!(kept, Ok(Some(_))), "the first revision after the restore reads as {kept:?}");
    let kept = kept.ok().flatten().unwrap_or_default();
    for (revision, expected) in
        [(backup, Some(&kept)), (kept.mod_revision, Some(&kept)), (kept.create_revision - 1, None)]
    {
        let found = read(revision).await;
        require!(
            found.as_ref().is_ok_and(|found| found.as_ref() == expected),
            "revision {revision} is in the backup of revision {backup}, but reads as {found:?}"
        );
    }
    Ok(())
}

/// Checks that a mirror of the lost cluster, whose last revision is `lost`, becomes a copy of the restored cluster.
async fn check_mirror_follows(client: Client, mirror: Mirror, lost: u64) -> Result<(), Violation> {
    while mirror.snapshot().revision() < lost + (1 << 31) {
        sleep_ms(100).await;
    }
    let copy = mirror.snapshot();
    let listed = retry(|| client.list("log/").at_revision(copy.revision()).into_future()).await;
    require!(copy.iter().eq(&listed), "a mirror differs from the keys at its revision {}", copy.revision());
    Ok(())
}

impl Lifecycle<'_> {
    pub(super) fn restore(&mut self) -> Result<(), Violation> {
        let nodes = self.all();
        let client = self.cluster.client(&nodes);
        let belongings =
            self.cluster.wait("the cluster gets a role and a lease", Metadata::make(client.clone()))?;
        let follower = Client::from(self.cluster.client(&nodes));
        let mirror = self.cluster.wait("a mirror is loaded", async move {
            retry(|| follower.mirror("log/").into_future()).await
        })?;
        // The backup's source node may lag.
        let from = self.chance.pick(&nodes);
        if self.chance.percent(50)
            && self.cluster.faults.strikes(Fault::Partition, &self.cluster.nodes[from].name)
        {
            self.cluster.cut_off(from);
        }
        self.cluster.disturb(Duration::from_secs(2), self.chance)?;
        self.cluster.recover();
        let acknowledged = self.ledger.acknowledged();
        let source = self.cluster.client(&[from]);
        let (backup, revision) =
            self.cluster.wait("a backup is taken", async move { retry(|| take_backup(&source)).await })?;
        self.cluster.simulation.disk(Path::new(BACKUP)).put(Path::new(BACKUP), backup);
        let before = self.ledger.settle(self.cluster)?;
        let writer = client.clone();
        let lost = self.cluster.wait("the old cluster accepts more writes", async move {
            retry(|| writer.set(set_request("lost", ""))).await
        })?;

        let mut disks: Vec<_> = nodes.iter().map(|node| self.cluster.lose_disk(*node)).collect();
        self.cluster.list_members(&nodes);
        // One node may run on its old disk for a while. It must neither lead nor follow the restored nodes.
        let keeps_old_directory =
            self.chance.percent(30) && self.cluster.faults.strikes(Fault::OldDirectory, "n1");
        if keeps_old_directory {
            self.cluster.simulation.replace_disk(&self.cluster.data_dir(0), disks.swap_remove(0));
            self.cluster.allow_dismissal(&[0]);
            self.cluster.start(0);
        }
        nodes[1..].iter().try_for_each(|node| restore_on(self.cluster, *node, self.chance))?;
        if keeps_old_directory {
            self.cluster.run_for(Duration::from_secs(3))?;
            drop(self.cluster.lose_disk(0));
            self.cluster.allow_dismissal(&[]);
        }
        restore_on(self.cluster, 0, self.chance)?;
        self.cluster.disturb(Duration::from_secs(2), self.chance)?;
        self.cluster.recover();

        self.cluster.wait(
            "an old watch starts over",
            check_stale_state_is_rejected(client.clone(), lost.header.unwrap_or_default()),
        )??;
        let source = self.cluster.client(&[self.chance.pick(&nodes)]);
        let history = check_history_is_restored(source, revision, revision_of(lost.header));
        self.cluster.wait("the history is restored", history)??;
        let follows = check_mirror_follows(client.clone().into(), mirror, revision_of(lost.header));
        self.cluster.wait("a mirror follows the restore", follows)??;
        let found = self.cluster.wait("the restored cluster serves", read_all(client.clone(), "log/"))?;
        let missing = acknowledged.iter().find(|key| !found.contains_key(*key));
        require!(missing.is_none(), "{missing:?} was acknowledged before the backup, and is not in it");
        // A write that was retried until the restored cluster was up has a revision of the restored cluster.
        let changed =
            found.values().find(|kv| kv.mod_revision <= revision && before.get(&kv.key) != Some(kv));
        require!(changed.is_none(), "a restored key differs from the original: {changed:?}");
        let gone = before.values().find(|kv| kv.mod_revision <= revision && !found.contains_key(&kv.key));
        require!(gone.is_none(), "the backup is of revision {revision}, and lacks {gone:?}");
        let restored = self.cluster.wait("the role and the lease are restored", Metadata::read(client))?;
        require!(restored == belongings, "{belongings:?} was restored as {restored:?}");
        self.ledger = Ledger::with(found.into_keys().collect());
        self.ledger.start_writers(self.cluster, WRITERS, self.chance);
        Ok(())
    }
}

/// Restores the backup onto an empty disk and schedules the node's start. Sometimes cuts the power at a random
/// point.
pub(crate) fn restore_on(cluster: &mut Cluster, node: usize, chance: &mut Chance) -> Result<(), Violation> {
    let config = cluster.config(node);
    loop {
        let changes = chance.below(30);
        let is_cut = chance.percent(40) && cluster.faults.strikes(Fault::PowerCut, &config.name);
        if is_cut {
            cluster.simulation.disk(&config.data_dir).stop_after(changes);
        }
        let restored = lograft_server::data_dir::restore::restore(
            Path::new(BACKUP),
            &config,
            &Keys::default(),
            |_, _| (),
        );
        cluster.kill(node, !is_cut && chance.percent(50));
        match restored {
            Ok(restored) => {
                break cluster.expect_state(
                    restored.header.cluster,
                    restored.header.last.index,
                    restored.header.state_hash,
                );
            }
            Err(error) => {
                require!(is_cut && error.to_string().contains(DISK_STOPPED), "restore failed: {error}")
            }
        }
    }
    cluster.nodes[node].last_end = None;
    cluster.start_after(node, Duration::from_millis(chance.below(2_000)));
    Ok(())
}

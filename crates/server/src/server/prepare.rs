//! The phases of a start that end with the locked data directory of a member.

use lograft_config::ServerConfig;
use lograft_runtime::tasks::blocking;
use lograft_storage::Directory;

use super::joining::{become_member, is_awaited_again};
use super::lifecycle::{Lifecycle, Phase};
use super::{KeptLock, StartError, convert, first_state, takeover};
use crate::data_dir::enrollment::{abandon, update_stored_member_id};
use crate::data_dir::open::{check_backup, in_background};
use crate::data_dir::recover::force_new_cluster;
use crate::data_dir::takeover::block_etcd;
use crate::data_dir::{DataDirError, new_incarnation, open_directory};
use crate::port::Audience;

/// Locks the data directory. If it is new or restored, bootstraps or joins the cluster.
pub(super) async fn members_directory(
    config: &mut ServerConfig,
    lifecycle: &mut Lifecycle,
    lock: &KeptLock,
) -> Result<Directory, StartError> {
    // A restart after corruption locks the directory anew.
    lock.set(None);
    if config.force_new_cluster && Directory::is_initialized(&config.data_dir) {
        drop_other_members(config, lifecycle).await?;
    }
    if config.policies.replaces_etcd_files {
        takeover::take_over(config, lifecycle).await?;
    }
    let directory = match open_directory(config) {
        Err(removed @ DataDirError::Removed { .. }) => {
            let mut directory = Directory::open(&config.data_dir)?;
            if !is_awaited_again(config, lifecycle, &directory).await {
                return Err(removed.into());
            }
            directory.set_aside(new_incarnation())?;
            directory
        }
        opened => opened?,
    };
    let directory = convert::converted(config, lifecycle, directory).await?;
    lock.set(Some(directory.share_lock()));
    // Probes need the files while the node waits for other members. Until a takeover has ended, the files are etcd's.
    lifecycle.tls.save_generated();
    lifecycle.bind(config).await?;
    let ports = lifecycle.ports();
    config.advertise_bound_ports(&ports.addresses(Audience::Clients), &ports.addresses(Audience::Peers));
    lifecycle.enter(Phase::Opening, "checking the data directory");
    let (mut directory, checked) = in_background(directory, |directory| check_backup(directory)).await;
    checked?;

    if directory.meta().map(Phase::next_for) == Some(Phase::Agreeing) {
        first_state::settle(config, lifecycle, &mut directory).await?;
    }
    // A late member asks twice: with its restored state, and without.
    while directory.meta().map(Phase::next_for) == Some(Phase::Joining) {
        if let Err(error) = become_member(config, &mut directory, lifecycle).await {
            if matches!(&error, StartError::NotAwaited(refused) if !refused.may_be_known) {
                abandon(config, directory);
            }
            return Err(error);
        }
    }
    if config.policies.replaces_etcd_files {
        block_etcd(&directory);
        update_stored_member_id(&directory);
    }
    Ok(directory)
}

async fn drop_other_members(config: &ServerConfig, lifecycle: &mut Lifecycle) -> Result<(), StartError> {
    let directory = Directory::open_for_inspection(&config.data_dir)?;
    lifecycle.bind(config).await?;
    lifecycle.enter(Phase::Opening, "replaying the log for --force-new-cluster");
    drop(directory);

    let dir = config.data_dir.clone();
    let progress = lifecycle.progress("writing the new cluster's snapshot");
    let budget = config.budget;
    let recovered = blocking(move || force_new_cluster(&dir, budget, progress)).await;
    recovered.map_err(|error| StartError::Recovery(Box::new(error)))
}

//! The stage of a start in which the members [agree](crate::peer::repair::agreement) on their cluster's first state.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lograft_config::ServerConfig;
use lograft_service::{Error, Reason};
use lograft_storage::{Directory, HostOs, Meta, snapshot};
use lograft_types::Member;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::directory::restored_with;
use super::ports::{Listeners, Ports, PortsTls};
use super::routes::{agreement_peer_router, unavailable_client_router};
use super::{StartError, systemd};
use crate::peer::Dialer;
use crate::peer::repair::agreement::{Agreement, Round};

const PAUSE: Duration = Duration::from_millis(100);
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces a [provisional](Meta::is_provisional) state by the newest one that any member has restored.
pub(super) async fn settle(
    config: &ServerConfig,
    tls: &PortsTls,
    directory: &mut Directory,
) -> Result<(), StartError> {
    let Some(own) = directory.meta().filter(|meta| meta.is_provisional).cloned() else { return Ok(()) };
    let (dir, advice) =
        (directory.path(), "Restore the same URL with the same flags for every member, and start them");
    let meta = Stage::open(config, tls, "bootstrapping")
        .await?
        .agree(dir, own.clone(), dir, advice)
        .await?
        .unwrap_or(own);
    Ok(directory.update(Meta { is_provisional: false, ..meta })?)
}

/// The open ports of a node that has no state to serve yet.
pub(super) struct Stage<'a> {
    config: &'a ServerConfig,
    tls: &'a PortsTls,
    activity: &'static str,
    /// The error that clients get.
    state: watch::Sender<String>,
    stop: watch::Sender<bool>,
    ports: JoinSet<()>,
}

impl<'a> Stage<'a> {
    pub(super) async fn open(
        config: &'a ServerConfig,
        tls: &'a PortsTls,
        activity: &'static str,
    ) -> Result<Self, StartError> {
        let mut stage = Self {
            config,
            tls,
            activity,
            state: watch::Sender::new(activity.to_owned()),
            stop: watch::Sender::default(),
            ports: JoinSet::new(),
        };
        stage.serve(None).await.map(|()| stage)
    }

    async fn serve(&mut self, offer: Option<&Arc<Agreement>>) -> Result<(), StartError> {
        self.ports.shutdown().await;
        let state = self.state.subscribe();
        let clients = unavailable_client_router(self.config.is_etcd, move || {
            Error::rejected(Reason::Bootstrapping, state.borrow().clone())
        });
        let (listeners, peers) =
            (Listeners::bind(self.config, None).await?, agreement_peer_router(offer.map(Agreement::server)));
        self.ports = Ports::new(self.config, clients.clone(), clients, peers).serve(
            listeners,
            self.tls,
            &self.stop.subscribe(),
        );
        Ok(())
    }

    /// Offers the snapshot in `dir` until all members have answered, and closes the ports. If another member's snapshot is
    /// chosen, copies it to `copy_dir`, and returns the metadata for it.
    pub(super) async fn agree(
        &mut self,
        dir: &Path,
        meta: Meta,
        copy_dir: &Path,
        advice: &str,
    ) -> Result<Option<Meta>, StartError> {
        let moved = if meta.continues_etcd { Vec::new() } else { restored_with(self.config, &meta)? };
        let own = Agreement::open(dir, &meta, false, moved)?;
        self.serve(Some(&own)).await?;
        let (dialer, mut asked) =
            (Dialer::new(self.tls.peers.clone(), Some(meta.cluster_id)), own.candidate.membership.clone());
        let mut reminder = Instant::now() + 10 * PAUSE;
        let copied = loop {
            let (text, reasons) = match own.round(&dialer, &mut asked).await {
                Round::Conflict(why) => return Err(StartError::Disagreement(why)),
                Round::Chosen(chosen) if chosen.equals(&own.candidate) => break None,
                Round::Chosen(chosen) => {
                    snapshot::remove_leftovers(&HostOs, copy_dir)?;
                    let Err(status) = own.download(&dialer, &chosen, copy_dir).await else {
                        break Some(chosen);
                    };
                    ("fetching the latest state from another member".to_owned(), status.message().to_owned())
                }
                Round::Waiting(missing) if missing.is_empty() => {
                    ("the members have changed".to_owned(), String::new())
                }
                Round::Waiting(missing) => {
                    let names: Vec<_> = missing.keys().map(String::as_str).collect();
                    (format!("waiting for {}. {advice}", names.join(" and ")), format!("{missing:?}"))
                }
            };
            let text = format!("{}: {text}", self.activity);
            self.state.send_replace(text.clone());
            if Instant::now() >= reminder {
                reminder = Instant::now() + REMINDER_INTERVAL;
                warn!(reasons, "{text}");
                systemd::ready(&text);
            }
            sleep(PAUSE).await;
        };
        self.ports.shutdown().await;
        Ok(copied.map(|chosen| {
            let members = chosen.membership.members.into_iter().map(|member| Member {
                id: member.id,
                name: member.name,
                peer_urls: member.peer_urls,
            });
            Meta { members: members.collect(), restored_from: Some(chosen.snapshot.id), ..meta }
        }))
    }
}

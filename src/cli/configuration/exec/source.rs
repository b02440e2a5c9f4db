//! Follows the settings of one instance, and keeps the good ones in the mirror's file.

use lograft_client::{Approval, Client, Error, Mirror, MirrorRequest, Snapshot};
use lograft_import::quote_key;
use lograft_rollout::board::{Layers, Origin, Problem};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::ExecArgs;
pub(crate) use super::delivery::{Delivery, Target};
use crate::cli::configuration::rollout::instance;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::read_write::watch::mirror::{QUIET_PERIOD, wait_out_burst};

pub(crate) type Settings = instance::Settings<Delivery>;

/// The newest state of the keys.
struct Latest {
    settings: Result<Settings, Problem>,
    arrived_at: Instant,
}

/// Turns snapshots into settings.
#[derive(Clone)]
struct Reader {
    prefix: String,
    overrides: Vec<String>,
    target: Target,
}

impl Reader {
    fn request(&self, client: &Client) -> MirrorRequest {
        client.mirror(&self.prefix).overrides(&self.overrides).keep_stored()
    }

    fn read(&self, snapshot: Snapshot) -> Result<Settings, Problem> {
        let stored = snapshot.stored().map(|stored| stored.map(|entry| (entry.key(), entry.revision())));
        let stored = stored.map(|stored| Layers::new(&self.prefix, &self.overrides, stored));
        // Overrides alone are not the settings. A state from the file had keys of its own when it was approved.
        let is_empty = stored.as_ref().map_or(snapshot.is_empty(), |layers| layers.base.is_empty());
        let layers = stored.unwrap_or_default();
        let revision = snapshot.revision();
        let content = if is_empty {
            Err(format!("there are no settings under {}", quote_key(self.prefix.as_bytes())))
        } else {
            self.target.prepare(snapshot)
        };
        match content {
            Ok(content) => Ok(Settings { revision, overrides_revision: revision, layers, content }),
            Err(why) => Err(Problem { layers, why }),
        }
    }

    async fn follow(self, mut mirror: Mirror, latest: watch::Sender<Latest>) -> Result<(), Error> {
        loop {
            let first = mirror.changed().await?;
            let arrived_at = Instant::now();
            let last = wait_out_burst(&mut mirror, QUIET_PERIOD).await?;
            let settings = self.read(last.unwrap_or(first));

            if let Err(problem) = &settings {
                print_stderr(&format!("the program keeps its settings: {}", problem.why));
            }
            latest.send_replace(Latest { settings, arrived_at });
        }
    }
}

pub(crate) struct Source {
    client: Client,
    reader: Reader,
    mirror: Mirror,
    latest: watch::Receiver<Latest>,
    approval: Approval,
    approved: Option<(u64, Layers)>,
    _following: JoinSet<Result<(), Error>>,
}

impl Source {
    /// Loads the keys, or during an outage the mirror's file.
    pub(crate) async fn open(client: &Client, args: &ExecArgs, target: &Target) -> Result<Self, Failure> {
        let reader =
            Reader { prefix: args.prefix.clone(), overrides: args.overrides.clone(), target: target.clone() };
        let mut request = reader.request(client);
        if let Some(path) = &args.mirror_file {
            request = request.file(path);
        }
        let (mirror, approval) = request.with_approval().await?;

        let (sender, latest) =
            watch::channel(Latest { settings: reader.read(mirror.snapshot()), arrived_at: Instant::now() });
        let mut following = JoinSet::new();
        following.spawn(reader.clone().follow(mirror.clone(), sender));
        Ok(Self {
            client: client.clone(),
            reader,
            mirror,
            latest,
            approval,
            approved: None,
            _following: following,
        })
    }

    /// Waits for the end of a burst of changes. Cancel safe.
    pub(crate) async fn changed(&mut self) {
        if self.latest.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// The newest settings; `None` if they are invalid, or may be outdated.
    pub(crate) fn target(&self) -> Option<Settings> {
        let settings = self.latest.borrow().settings.clone().ok()?;
        (self.mirror.stale().is_none() && !settings.layers.base.is_empty()).then_some(settings)
    }

    /// When the newest settings arrived.
    pub(crate) fn changed_at(&self) -> Instant {
        self.latest.borrow().arrived_at
    }

    /// The versions of the newest keys, even if they are invalid.
    pub(crate) fn layers(&self) -> Layers {
        match &self.latest.borrow().settings {
            Ok(Settings { layers, .. }) | Err(Problem { layers, .. }) => layers.clone(),
        }
    }

    /// Why there is no [target](Self::target).
    pub(crate) fn problem(&self) -> Option<Problem> {
        match self.mirror.stale() {
            Some(stale) => Some(Problem { layers: Layers::default(), why: stale.error.to_string() }),
            None => self.latest.borrow().settings.as_ref().err().cloned(),
        }
    }

    /// The settings in the mirror's file.
    pub(crate) async fn saved(&self) -> Option<Settings> {
        self.reader.read(self.approval.saved().await?).ok()
    }

    /// The newest settings or, if they are invalid, those in the mirror's file.
    pub(crate) async fn latest_or_saved(&self) -> Result<Settings, Failure> {
        let latest = self.latest.borrow().settings.clone();
        let why = match latest {
            Ok(settings) => return Ok(settings),
            Err(problem) => problem.why,
        };
        let Some(saved) = self.saved().await else { return Err(Failure::invalid(why)) };
        print_stderr(&format!("starting on revision {} from the mirror file: {why}", saved.revision));
        Ok(saved)
    }

    /// Reads earlier settings; `None` if the history has lost them, or they are invalid.
    pub(crate) async fn read_past(&self, origin: Origin) -> Result<Option<Settings>, Error> {
        let read = |oldest: u64| {
            let at = |revision: Option<u64>| revision.map_or(0, |revision| revision.max(oldest));
            self.reader.request(&self.client).read_at(at(origin.revision), at(origin.overrides_revision))
        };
        let snapshot = match read(0).await {
            // Settings that have not changed for long are still the same at the start of the history.
            Err(lost) if let Some(oldest) = lost.oldest_revision() => read(oldest).await,
            result => result,
        };
        match snapshot {
            Ok(snapshot) => {
                let past = self.reader.read(snapshot).ok().filter(|past| past.layers.base == origin.version);
                Ok(past.map(|past| Settings {
                    revision: origin.revision.unwrap_or(past.revision),
                    overrides_revision: origin.overrides_revision.unwrap_or(past.revision),
                    ..past
                }))
            }
            Err(Error::Compacted(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Keeps these settings in the mirror's file.
    pub(crate) async fn approve(&mut self, settings: &Settings) {
        let identity = Some((settings.revision, settings.layers.clone()));
        if self.approved != identity {
            self.approved = identity;
            self.approval.approve(settings.content.snapshot.clone()).await;
        }
    }
}

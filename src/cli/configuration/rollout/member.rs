//! Runs a program as an instance of a rollout: gathers the [`Facts`], and carries out each [`Decision`].

use std::future::pending;
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_client::{Client, Error, Lock, Mirror, Registration, key};
use lograft_rollout::board::{Board, Keys, Layers, Phase, Presence, Record, Version};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use super::instance::{Action, Decision, Facts, Instance};
use crate::cli::configuration::exec::health::Condition;
use crate::cli::configuration::exec::program::{Event, Program, RETRY_PAUSE, Switch, persist};
use crate::cli::configuration::exec::source::{Settings, Source, Target};
use crate::cli::configuration::exec::{ExecArgs, unless_stopped};
use crate::cli::coordinate::supervised::LAST_REQUEST;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::run::signals::Signals;

/// How long the first start waits for the record of an attempt, before it takes the last good settings instead.
const START_PATIENCE: Duration = Duration::from_secs(3);

/// Runs the program until it exits outside an attempt, or a signal asks to stop.
pub(crate) async fn run(
    client: &Client,
    args: &ExecArgs,
    name: &str,
    target: &Target,
    stop: &mut Signals,
) -> Result<ExitStatus, Failure> {
    let opening = async {
        let (source, program, link) = tokio::try_join!(
            Source::open(client, args, target),
            Program::prepare(client, args, target),
            Link::open(client, args, name)
        )?;
        let first = first_settings(&source, &link).await?;
        Ok((source, program, link, first))
    };
    let (mut source, mut program, mut link, first) = unless_stopped(stop, opening).await?;
    let mut instance =
        Instance::new(link.id.clone(), link.presence.borrow().name.clone(), args.prefix.clone(), first);
    let start_by = Instant::now() + START_PATIENCE;
    let mut is_started = false;

    loop {
        link.refresh();
        let target = source.target();
        let condition = is_started.then(|| program.condition());
        let Decision { action, wants_turn, record, is_proven, phase } = instance.step(&Facts {
            target: target.as_ref(),
            changed_at: program.time_of(source.changed_at()),
            board: link.board.as_ref().ok().filter(|_| is_started || Instant::now() < start_by),
            program: condition.as_ref(),
            is_reloading: program.is_reloading(),
            has_turn: link.has_turn(),
        });
        if let Phase::Unhealthy(why) = &phase
            && link.presence.borrow().phase != phase
        {
            print_stderr(&format!("the program is unhealthy: {why}"));
        }
        link.announce(Presence { problem: source.problem(), ..instance.presence(phase) });
        link.want_turn(wants_turn);
        if let Some(record) = record {
            link.write(&record);
        }
        let running = instance.running();
        if is_proven {
            source.approve(running).await;
        }

        report(&action, link.revision_of(running));
        let how = match action {
            Action::Exit => break,
            Action::Keep if is_started => {
                tokio::select! {
                    biased;
                    event = program.event(stop) => if matches!(event, Event::Stop) { break },
                    () = source.changed() => {}
                    () = link.changed() => {}
                }
                continue;
            }
            Action::Keep => {
                tokio::select! {
                    _ = stop.any() => break,
                    () = sleep_until(start_by) => {}
                    () = link.changed() => {}
                }
                continue;
            }
            Action::Try { .. } if matches!(condition, Some(Condition::Unhealthy { .. })) => Switch::Restart,
            Action::Try { is_first } => Switch::InTurn { is_cautious: is_first },
            Action::GoBack(_) => Switch::Back,
            Action::Start | Action::Force | Action::Restart => Switch::Restart,
        };
        if !is_started {
            if let Err(failure) = program.start_first(&running.content, stop) {
                program.abandon(failure);
                break;
            }
            is_started = true;
        } else if !program.switch(&running.content, how, stop).await {
            break;
        }
    }

    link.refresh();
    let target = source.target();
    let board = link.board.as_ref().ok();
    let facts = Facts {
        target: target.as_ref(),
        changed_at: Duration::ZERO,
        board,
        program: None,
        is_reloading: false,
        has_turn: false,
    };
    let record = instance.leave(&facts, !is_started || program.is_passing());
    tokio::join!(program.shut_down(stop), link.leave(record)).0
}

fn report(action: &Action, revision: u64) {
    match action {
        Action::Keep | Action::Start | Action::Exit => {}
        Action::Try { .. } => print_stderr(&format!("trying the settings of revision {revision}")),
        Action::Force => {
            print_stderr(&format!(
                "taking the settings of revision {revision} at once, because the program is not healthy"
            ));
        }
        Action::Restart => {
            print_stderr("restarting the program, because it has stayed unhealthy after its signal")
        }
        Action::GoBack(why) => {
            print_stderr(&format!("the change has failed: {why}; going back to revision {revision}"))
        }
    }
}

/// Returns the last good settings, or else the newest.
async fn first_settings(source: &Source, link: &Link<'_>) -> Result<Settings, Failure> {
    let past = match &link.board {
        Ok(board) => match board.origin(&source.layers()) {
            None => return source.latest_or_saved().await,
            Some(origin) => source.read_past(origin).await.map_err(Failure::from),
        },
        Err(failure) => Err(failure.clone()),
    };
    match past {
        Ok(Some(good)) => {
            print_stderr(&format!(
                "the rollout is unfinished or has stopped: the last good revision is {}",
                link.revision_of(&good)
            ));
            Ok(good)
        }
        Ok(None) if let Some(saved) = source.saved().await => {
            print_stderr("the history no longer has the last good settings: starting from the mirror file");
            Ok(saved)
        }
        Ok(None) => {
            print_stderr("the history no longer has the last good settings: starting on the newest");
            source.latest_or_saved().await
        }
        // Without the board, only the file is known to have good settings.
        Err(failure) => source.saved().await.ok_or(failure),
    }
}

/// Something that takes requests to get.
enum Slot<T> {
    Empty,
    Coming(BoxFuture<'static, T>),
    Ready(T),
}

impl<T> Slot<T> {
    /// Waits until it has come. It never returns if it is not coming. Cancel safe.
    async fn arrive(&mut self) {
        let Self::Coming(coming) = self else { return pending().await };
        *self = Self::Ready(coming.await);
    }
}

/// The instance's connection to its rollout. Nothing here makes the program wait for the cluster.
struct Link<'a> {
    client: &'a Client,
    args: &'a ExecArgs,
    keys: Keys,
    id: String,
    mirror: Slot<Mirror>,
    /// The board as of the last refresh, or why it is unknown.
    board: Result<Board, Failure>,
    /// The revision from which `board` was parsed.
    parsed: Option<u64>,
    turn: Slot<Lock>,
    presence: watch::Sender<Presence>,
    /// The revision of the record that the last write has tried to replace, and when.
    last_write: Option<(u64, Instant)>,
    tasks: JoinSet<()>,
}

impl<'a> Link<'a> {
    /// Fails if the cluster refuses the instance, but not if it is unreachable.
    async fn open(client: &'a Client, args: &'a ExecArgs, name: &str) -> Result<Self, Failure> {
        let keys = Keys::new(name);
        if args.layers().any(|prefix| keys.folder.starts_with(prefix) || prefix.starts_with(&keys.folder)) {
            return Err(Failure::new(
                Code::BadArguments,
                format!("the settings overlap the rollout's keys, {}", keys.folder),
            ));
        }
        let id = format!("{:016x}", rand::random::<u64>());
        let presence = Presence {
            name: instance_name(args),
            prefix: args.prefix.clone(),
            phase: Phase::Starting,
            revision: 0,
            layers: Layers::default(),
            loaded: Version::default(),
            problem: None,
        };

        // The condition never holds, but the cluster checks the permissions first.
        let rehearsal = client.txn().when(key(keys.record()).exists()).when(key(keys.record()).is_absent());
        let rehearsal = rehearsal.set(keys.record(), "").set(format!("{}/0", keys.turn()), "");
        let register = client.register(keys.presence(&id), json(&presence)).ttl(args.listing.ttl);
        let (rehearsal, registration, mirror) =
            tokio::join!(rehearsal, register, client.mirror(&keys.folder));
        let refused = |error: Error| {
            let failure = Failure::from(error);
            Failure::new(failure.code, format!("cannot use the keys under {}: {failure}", keys.folder))
        };
        if let Err(denial @ Error::Denied(_)) = rehearsal {
            return Err(refused(denial));
        }
        let registration = registration.map_err(refused)?;

        let mut board = Ok(Board::default());
        let mirror = match mirror {
            Ok(mirror) => {
                if registration.stale().is_none() {
                    // Of two instances that start together, at least one then sees the other.
                    let shown = async { mirror.wait_for(registration.registered().await?).await };
                    drop(timeout(LAST_REQUEST, shown).await);
                }
                Slot::Ready(mirror)
            }
            Err(error) if error.is_transient() => {
                board = Err(error.into());
                let client = client.clone();
                let folder = keys.folder.clone();
                let open = move || client.mirror(&folder).into_future();
                Slot::Coming(persist("cannot follow the rollout", open).boxed())
            }
            Err(error) => return Err(refused(error)),
        };

        let (presence, updates) = watch::channel(presence);
        let mut tasks = JoinSet::new();
        tasks.spawn(keep_announced(registration, updates));
        let mut link = Self {
            client,
            args,
            keys,
            id,
            mirror,
            board,
            parsed: None,
            turn: Slot::Empty,
            presence,
            last_write: None,
            tasks,
        };
        link.refresh();
        match &link.board {
            Err(failure) if failure.code == Code::InvalidInput => Err(failure.clone()),
            Ok(_) | Err(_) => Ok(link),
        }
    }

    /// Updates `board` from the mirror.
    fn refresh(&mut self) {
        let Slot::Ready(mirror) = &self.mirror else { return };
        if let Some(stale) = mirror.stale() {
            self.board = Err(Failure::error(stale.error.to_string()));
            self.parsed = None;
            return;
        }
        let snapshot = mirror.snapshot();
        if self.parsed.replace(snapshot.revision()) == Some(snapshot.revision()) {
            return;
        }
        let pairs = snapshot.iter().map(|entry| (entry.key(), entry.value(), entry.revision()));
        let board = Board::parse(&self.keys, pairs).and_then(|board| board.for_prefix(&self.args.prefix));
        if let (Ok(_), Err(why), true) = (&self.board, &board, self.presence.borrow().revision > 0) {
            print_stderr(&format!("the rollout is paused: {why}"));
        }
        self.board = board.map_err(Failure::invalid);
    }

    /// Waits until the board has changed, or the turn has come or is lost. Cancel safe.
    async fn changed(&mut self) {
        let board = async {
            let Slot::Ready(mirror) = &mut self.mirror else { return self.mirror.arrive().await };
            if mirror.changed().await.is_err() {
                pending().await
            }
        };
        let turn = async {
            let Slot::Ready(lock) = &self.turn else { return self.turn.arrive().await };
            lock.lost().await;
            self.turn = Slot::Empty;
        };
        tokio::select! {
            () = board => {}
            () = turn => {}
        }
    }

    /// The revision that `rollout status` shows for these settings.
    fn revision_of(&self, settings: &Settings) -> u64 {
        let Ok(board) = &self.board else { return settings.revision };
        board.shared_revision(&settings.layers, settings.revision)
    }

    fn has_turn(&self) -> bool {
        matches!(&self.turn, Slot::Ready(lock) if lock.is_held())
    }

    fn want_turn(&mut self, is_wanted: bool) {
        if !is_wanted {
            self.turn = Slot::Empty;
        } else if matches!(self.turn, Slot::Empty) {
            let request = self.client.lock(self.keys.turn()).ttl(self.args.listing.ttl);
            self.turn = Slot::Coming(
                persist("cannot wait for a turn", move || request.clone().into_future()).boxed(),
            );
        }
    }

    fn announce(&self, presence: Presence) {
        if *self.presence.borrow() != presence {
            self.presence.send_replace(presence);
        }
    }

    /// Replaces the record of `board` in the background, unless a write over the same revision has just been sent.
    fn write(&mut self, record: &Record) {
        let Ok(Board { record_revision, .. }) = self.board else { return };
        let is_repeated = self.last_write.filter(|(revision, _)| *revision == record_revision);
        if is_repeated.is_some_and(|(_, sent_at)| sent_at.elapsed() < RETRY_PAUSE) {
            return;
        }
        self.last_write = Some((record_revision, Instant::now()));

        let write = self.client.set(self.keys.record(), json(record)).if_revision(record_revision);
        while self.tasks.try_join_next().is_some() {}
        self.tasks.spawn(async move {
            // The board shows the outcome. The mirrors report an outage.
            if let Err(error @ (Error::Denied(_) | Error::Invalid(_) | Error::Rejected(_))) = write.await
                && is_repeated.is_none()
            {
                print_stderr(&format!("cannot write the rollout's record: {error}; trying again"));
            }
        });
    }

    /// Writes the last record, gives up the turn, and removes the instance from the board.
    async fn leave(self, record: Option<Record>) {
        if let (Ok(board), Some(record)) = (&self.board, record) {
            // If this fails, an open attempt counts as a failure.
            let write = self.client.set(self.keys.record(), json(&record)).if_revision(board.record_revision);
            drop(timeout(LAST_REQUEST, write).await);
        }
    }
}

async fn keep_announced(registration: Registration, mut updates: watch::Receiver<Presence>) {
    while updates.changed().await.is_ok() {
        let value = json(&*updates.borrow_and_update());
        // A refused value is reported by the registration, which keeps the previous one.
        drop(registration.update(value).await);
    }
}

fn instance_name(args: &ExecArgs) -> String {
    match (&args.instance, args.register.first()) {
        (Some(name), _) => name.clone(),
        (None, Some(key)) => key.to_string_lossy().into_owned(),
        (None, None) => {
            format!("pid {} on {}", std::process::id(), rustix::system::uname().nodename().to_string_lossy())
        }
    }
}

pub(super) fn json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).expect("the keys of a rollout should have a JSON form")
}

//! `lograft member set`: takes the steps that [`plan`](super::plan) chooses, until the members equal a list.

use std::time::Duration;

use clap::Args;
use lograft_client::{Error, HttpUrl, RawClient, v1};
use lograft_config::parse_members;
use tokio::time::{Instant, sleep};

use super::plan::{Edit, Step, Wanted, large_removal, next_step};
use crate::cli::args::{ClientArgs, Format, parse_timeout};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{POLL_INTERVAL, Progress, client_endpoint, connect_to, raw_client, run};
use crate::cli::terminal::confirm::confirm;
use crate::cli::terminal::output;

const NEEDS_QUORUM: &str = "a change needs a quorum of the current members, so start those that are down, even if \
                            they are not in the list. If they are lost, see `lograft help troubleshooting`";

/// How long a rejection may last. The cluster also rejects a change during another one, or just after an election.
const REJECTION_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
The command adds the missing members, and waits until you have started them. Only then does it remove the members
that are not listed. It prints each change, and can be interrupted and repeated. Keep the old members running until
it has finished, because each change needs a quorum of them. The exit code is 5 if --wait ends first.
It asks for a confirmation if the list leaves out half of the voters or more.")]
pub struct SetArgs {
    /// All members with their peer URLs, as in --initial-cluster
    #[arg(value_name = "NAME=URL,…", value_parser = parse_members)]
    members: Wanted,
    /// How long to wait for the cluster, and for new members to start and catch up
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "1m")]
    wait: Duration,
    /// Do not ask before removing half of the voters or more
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

pub(super) fn set(args: &SetArgs) -> Result<(), Failure> {
    let mut setter = Setter::new(args)?;
    let members = run(setter.converge(), "interrupted: repeat the command to continue")?;
    output::print(&render::members_set(args.client.write_out, members, !setter.changes.is_empty()))
}

/// Makes the changes that are possible now, without a question. The error says what the next one waits for.
pub(crate) async fn advance(members: &Wanted, client: &ClientArgs) -> Result<(), Failure> {
    let args = SetArgs { members: members.clone(), wait: Duration::ZERO, yes: true, client: client.clone() };
    Setter::new(&args)?.converge().await.map(drop)
}

struct Setter<'a> {
    args: &'a SetArgs,
    client: RawClient,
    /// The edits that this command has made.
    changes: Vec<Edit>,
    rejected_since: Option<Instant>,
    /// Whether the command may remove half of the voters or more.
    is_confirmed: bool,
    deadline: Instant,
}

/// How one step has ended, unless it has ended the command.
enum Attempt {
    Done(v1::MemberListResponse),
    Changed,
    /// The command waits, and fails like this if its time is over.
    Blocked(Failure),
}

impl<'a> Setter<'a> {
    fn new(args: &'a SetArgs) -> Result<Self, Failure> {
        let client = raw_client(&args.client)?;
        let deadline = Instant::now() + args.wait;
        Ok(Self { args, client, changes: Vec::new(), rejected_since: None, is_confirmed: args.yes, deadline })
    }

    async fn converge(&mut self) -> Result<v1::MemberListResponse, Failure> {
        let mut progress = Progress::default();
        loop {
            match self.attempt().await? {
                Attempt::Done(members) => return Ok(members),
                Attempt::Changed => self.rejected_since = None,
                Attempt::Blocked(Failure { code, message }) if Instant::now() >= self.deadline => {
                    return Err(Failure::new(
                        code,
                        format!("the members do not equal the list yet: {message}"),
                    ));
                }
                Attempt::Blocked(failure) => {
                    progress.report(&failure.message);
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    async fn attempt(&mut self) -> Result<Attempt, Failure> {
        let list = match self.client.member_list(false).await {
            Ok(list) => list,
            Err(error) => return unavailable(error),
        };
        match next_step(&self.args.members, &list.members) {
            Step::Done => Ok(Attempt::Done(list)),
            Step::Change(edits) => self.change(edits, &list.members).await,
            Step::Wait(why) => {
                self.rejected_since = None;
                Ok(Attempt::Blocked(Failure::new(Code::Interrupted, why)))
            }
            Step::Refuse(why) => Err(Failure::error(format!("not changed: {why}"))),
        }
    }

    async fn change(&mut self, edits: Vec<Edit>, members: &[v1::Member]) -> Result<Attempt, Failure> {
        if !self.is_confirmed
            && let Some(warning) = large_removal(&self.args.members, members)
        {
            print_stderr(&warning);
            confirm("Remove them?").await?;
            self.is_confirmed = true;
            // The answer may have taken long, so the edits are planned again.
            self.deadline = Instant::now() + self.args.wait;
            return Ok(Attempt::Changed);
        }

        // Two commands with different lists would otherwise undo each other's changes forever.
        if let Some(edit) = edits.iter().find(|edit| self.changes.contains(edit)) {
            let why = format!(
                "this command has {}, but that was undone: is another list being set?",
                edit.describe()
            );
            return Err(Failure::error(why));
        }
        if edits.iter().any(|edit| matches!(edit, Edit::Remove { .. })) {
            self.add_remaining_endpoints(members);
        }

        match self.client.member_change(edits.iter().map(Edit::request).collect()).await {
            Ok(_) => {}
            Err(rejection @ Error::Rejected(_)) => {
                // A learner may need long to catch up.
                let promotes = edits.iter().any(|edit| matches!(edit, Edit::Promote { .. }));
                let since = *self.rejected_since.get_or_insert_with(Instant::now);
                if !promotes && since.elapsed() >= REJECTION_PERIOD {
                    return Err(rejection.into());
                }
                return Ok(Attempt::Blocked(rejection.into()));
            }
            Err(error) => return unavailable(error),
        }

        if self.args.client.write_out != Format::Json {
            for edit in &edits {
                output::print(&format!("{}\n", edit.describe()))?;
            }
        }
        self.changes.extend(edits);
        Ok(Attempt::Changed)
    }

    /// Also uses the members that stay, because the given endpoints may be those that are removed.
    fn add_remaining_endpoints(&mut self, members: &[v1::Member]) {
        let given = self.args.client.endpoints.urls();
        let remaining = members.iter().filter(|member| self.args.members.contains_key(&member.name));
        let endpoints = given.iter().map(HttpUrl::endpoint).chain(remaining.filter_map(client_endpoint));
        // The credentials may not be allowed at the advertised URLs.
        if let Ok(client) = connect_to(endpoints.collect(), &self.args.client) {
            self.client = client;
        }
    }
}

/// Waits after an error of the cluster, and fails after any other.
fn unavailable(error: Error) -> Result<Attempt, Failure> {
    match error {
        Error::BadConnection(_) => Ok(Attempt::Blocked(error.into())),
        Error::Failed(_) | Error::UnknownOutcome(_) => {
            Ok(Attempt::Blocked(Failure::new(Code::Interrupted, format!("{error}; {NEEDS_QUORUM}"))))
        }
        error => Err(error.into()),
    }
}

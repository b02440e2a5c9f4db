//! `lograft top`: a live terminal dashboard of the cluster.

use std::collections::VecDeque;
use std::io::IsTerminal;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Style, Stylize};
use ratatui::text::Line;
use ratatui::widgets::{Block, Paragraph, Row, Sparkline, Table, Wrap};
use ratatui::{DefaultTerminal, Frame};
use tokio::sync::mpsc;
use tokio::time::{self, Instant, MissedTickBehavior};

use super::args::{ClientArgs, Format};
use super::events::EventReporter;
use super::exit::Failure;
use super::output;
use super::render::term;
use super::render::top::rankings;
use super::subcommands::{client_endpoint, connect_to, raw_client, run_to_completion};
use lograft_client::v1;
use lograft_client::{Error, RawClient};
use lograft_diagnosis::{self as diagnosis, Finding, Grade, Inquiry};

pub const TOP_NOTES: &str = "\
Examples:
  lograft top             a live dashboard; Tab switches between the overview and all rankings
  lograft top -w table    print the rankings once, as happens without a terminal
Reads, writes and watch events of the last four to five minutes are counted over all members. Large counts are
estimates. A * marks a prefix. Only keys that you may read are named.
`lograft limit set` slows a client down. Limited clients are listed first, with their refused requests.";

/// How often the members are polled.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of chart samples and events kept. At one bar per second, this exceeds any terminal's width.
const MAX_HISTORY: usize = 1000;

/// The width of a chart's scale, in columns.
const SCALE_WIDTH: u16 = 13;

/// Shows the dashboard until the user presses q, or prints the rankings once.
pub fn run(args: &ClientArgs) -> Result<(), Failure> {
    if !std::io::stdout().is_terminal() || args.write_out != Format::Simple {
        let client = raw_client(args)?;
        let top = run_to_completion(async { Ok(client.top().await?) })?;
        return output::print_stored(args.write_out, rankings(args.write_out, &top, usize::MAX).as_bytes());
    }
    let mut members = Members::new(args)?;
    run_to_completion(async {
        // Query once before taking over the screen, so that a bad endpoint or missing permission is a normal error.
        let first = members.ask().await?;
        let mut terminal = ratatui::try_init().map_err(|error| Failure::error(error.to_string()))?;
        let shown = show(&mut terminal, members, first).await;
        ratatui::restore();
        shown.map_err(|error| Failure::error(error.to_string()))
    })
}

async fn show(
    terminal: &mut DefaultTerminal,
    mut members: Members,
    first: Vec<Answer>,
) -> std::io::Result<()> {
    let (pressed, mut keys) = mpsc::channel(16);
    // Reading the keyboard blocks, so use a thread, which runs until the process exits.
    std::thread::spawn(move || while pressed.blocking_send(event::read()).is_ok() {});
    let mut view = View::default();
    view.take(first, Duration::ZERO);
    let mut interval = time::interval_at(Instant::now() + REFRESH_INTERVAL, REFRESH_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut tops =
        std::pin::pin!(stream::unfold((members.given.clone(), Duration::ZERO), async |(client, pause)| {
            time::sleep(pause).await;
            Some((client.top().await, (client, 3 * REFRESH_INTERVAL)))
        }));
    let mut asked_at = Instant::now();
    loop {
        terminal.draw(|frame| view.draw(frame))?;
        tokio::select! {
            top = tops.next() => view.top = top,
            key = keys.recv() => match key.transpose()? {
                Some(Event::Key(key)) if is_end(key.code, key.modifiers) => return Ok(()),
                Some(Event::Key(key)) if key.code == KeyCode::Tab => view.shows_rankings ^= true,
                // Redraw on any other event, such as a resize.
                Some(_) => {}
                None => return Ok(()),
            },
            _ = interval.tick() => {
                let answers = members.ask().await;
                let since = asked_at.elapsed();
                asked_at = Instant::now();
                match answers {
                    Ok(answers) => view.take(answers, since),
                    Err(error) => view.problem = Some(error.to_string()),
                }
            }
        }
    }
}

fn is_end(code: KeyCode, modifiers: KeyModifiers) -> bool {
    match code {
        KeyCode::Char('q') | KeyCode::Esc => true,
        KeyCode::Char('c') => modifiers.contains(KeyModifiers::CONTROL),
        _ => false,
    }
}

/// A member's name and its status response.
type Answer = (String, Result<v1::StatusResponse, Error>);

/// Polls the status of every cluster member.
struct Members {
    args: ClientArgs,
    given: RawClient,
    /// The member endpoints that the client `each` was created for.
    endpoints: Vec<String>,
    each: RawClient,
}

impl Members {
    fn new(args: &ClientArgs) -> Result<Self, Failure> {
        let given = raw_client(args)?;
        Ok(Self { args: args.clone(), each: given.clone(), endpoints: Vec::new(), given })
    }

    async fn ask(&mut self) -> Result<Vec<Answer>, Failure> {
        let members = self.given.status().await?.members;
        let reached =
            members.iter().filter_map(|member| Some((member.name.clone(), client_endpoint(member)?)));
        let (names, endpoints): (Vec<_>, Vec<_>) = reached.unzip();
        if self.endpoints != endpoints {
            self.each = connect_to(endpoints.clone(), &self.args)?;
            self.endpoints = endpoints;
        }
        let answers = self.each.statuses().await.into_iter().map(|(_, answer)| answer);
        let unknown = Error::BadConnection("the member's client URL is not known yet".to_owned());
        let silent = members.iter().filter(|member| client_endpoint(member).is_none());
        let silent = silent.map(|member| (member.name.clone(), Err(unknown.clone())));
        Ok(names.into_iter().zip(answers).chain(silent).collect())
    }
}

/// The state of the dashboard.
#[derive(Default)]
struct View {
    answers: Vec<Answer>,
    reporter: Option<EventReporter>,
    events: VecDeque<String>,
    revision: Option<u64>,
    /// Revisions per second, newest sample first.
    changes: VecDeque<u64>,
    /// The p99 latency of replication to a majority, in microseconds, newest sample first.
    majority_us: VecDeque<u64>,
    problem: Option<String>,
    top: Option<Result<v1::TopResponse, Error>>,
    /// Whether the rankings fill the screen.
    shows_rankings: bool,
}

impl View {
    fn take(&mut self, answers: Vec<Answer>, since: Duration) {
        self.problem = None;
        let names: Vec<String> = answers.iter().map(|(name, _)| name.clone()).collect();
        let reporter = self.reporter.take().filter(|reporter| reporter.names() == names);
        let mut reporter = reporter.unwrap_or_else(|| EventReporter::new(names));
        let seen: Vec<_> = answers.iter().map(|(_, answer)| answer.as_ref().ok()).collect();
        reporter.observe(&seen).into_iter().for_each(|line| self.events.push_front(line));
        self.events.truncate(MAX_HISTORY);
        self.reporter = Some(reporter);
        self.answers = answers;
        let Some(status) = self.leader().or_else(|| self.statuses().next()) else { return };
        let revision = revision(status);
        let majority_us = p99_us(status, "majority");
        let before = self.revision.replace(revision).unwrap_or(revision);
        let per_second =
            revision.saturating_sub(before) as f64 / since.as_secs_f64().max(REFRESH_INTERVAL.as_secs_f64());
        for (chart, value) in
            [(&mut self.changes, per_second.round() as u64), (&mut self.majority_us, majority_us)]
        {
            chart.push_front(value);
            chart.truncate(MAX_HISTORY);
        }
    }

    fn statuses(&self) -> impl Iterator<Item = &v1::StatusResponse> {
        self.answers.iter().filter_map(|(_, answer)| answer.as_ref().ok())
    }

    fn leader(&self) -> Option<&v1::StatusResponse> {
        let (name, _) =
            diagnosis::leader(&Inquiry::named(&super::subcommands::for_diagnosis(&self.answers)))?;
        self.statuses().find(|status| status.name == name)
    }

    fn summary(&self) -> String {
        let up = self.statuses().count();
        let leader = diagnosis::leader(&Inquiry::named(&super::subcommands::for_diagnosis(&self.answers)));
        let leader = leader.map_or_else(|| "no leader".to_owned(), |(leader, _)| format!("{leader} leads"));
        format!("{leader}; {up} of {} members responding", self.answers.len())
    }

    fn draw(&self, frame: &mut Frame<'_>) {
        let members = u16::try_from(self.answers.len()).unwrap_or(u16::MAX).saturating_add(3);
        let [head, table, charts, busiest, events, foot] = Layout::vertical([
            Constraint::Length(1),
            Constraint::Length(members),
            Constraint::Length(6),
            Constraint::Fill(1),
            Constraint::Fill(1),
            Constraint::Length(1),
        ])
        .areas(frame.area());
        let head_line = match &self.problem {
            Some(problem) => Line::from(problem.as_str()).red(),
            None => Line::from(self.summary()).bold(),
        };
        frame.render_widget(head_line, head);
        let other =
            if self.shows_rankings { "overview" } else { "busiest keys, prefixes, users and clients" };
        let help = format!("q: quit   Tab: {other}   `lograft limit` slows a client down");
        frame.render_widget(Line::from(help).dim(), foot);
        if self.shows_rankings {
            return self.draw_rankings(frame, table.union(events));
        }
        self.draw_rankings(frame, busiest);
        frame.render_widget(self.members(), table);
        let [changes, majority] = Layout::horizontal([Constraint::Fill(1); 2]).areas(charts);
        let latest = |chart: &VecDeque<u64>| chart.front().copied().unwrap_or_default();
        let title = format!(" changes per second: {} ", latest(&self.changes));
        draw_chart(frame, changes, title, &self.changes, |count| count.to_string());
        let title = format!(" quorum latency p99: {} ", milliseconds(latest(&self.majority_us)));
        draw_chart(frame, majority, title, &self.majority_us, milliseconds);
        let happened = self.events.iter().map(|line| Line::from(line.as_str()));
        let lines: Vec<_> = self.findings().into_iter().chain(happened).collect();
        let lines = Paragraph::new(lines).wrap(Wrap { trim: true });
        frame.render_widget(lines.block(Block::bordered().title(" events ")), events);
    }

    fn draw_rankings(&self, frame: &mut Frame<'_>, area: Rect) {
        let text = match &self.top {
            Some(Ok(top)) => {
                let mut texts =
                    (3..area.height.max(4).into()).map(|rows| rankings(Format::Simple, top, rows));
                let shortest = texts.next();
                texts
                    .rfind(|text| text.lines().count() + 2 <= area.height.into())
                    .or(shortest)
                    .unwrap_or_default()
            }
            Some(Err(error)) => error.to_string(),
            None => String::new(),
        };
        frame.render_widget(
            Paragraph::new(text).block(Block::bordered().title(" busiest in the last 5 minutes ")),
            area,
        );
    }

    /// Returns the warnings and errors to display, most severe first.
    fn findings(&self) -> Vec<Line<'static>> {
        let findings =
            diagnosis::diagnose(&Inquiry::named(&super::subcommands::for_diagnosis(&self.answers)))
                .into_iter();
        let line = |finding: Finding| match finding.grade {
            Grade::Ok => None,
            Grade::Warning => Some(Line::from(finding.text).yellow()),
            Grade::Error => Some(Line::from(finding.text).red()),
        };
        findings.filter_map(line).collect()
    }

    fn members(&self) -> Table<'_> {
        let last = self.statuses().map(|status| status.last_index).max().unwrap_or_default();
        let rows = self.answers.iter().map(|(name, answer)| match answer {
            Ok(status) => {
                let disk = if status.disk_full { "full" } else { "ok" };
                Row::new([
                    name.clone(),
                    status.role.clone(),
                    term(status).to_string(),
                    (last - status.last_index).to_string(),
                    status.keys.to_string(),
                    format!("{} KiB", status.log_size_bytes >> 10),
                    status.pending_requests.to_string(),
                    milliseconds(p99_us(status, "flush")),
                    disk.to_owned(),
                ])
            }
            Err(_) => {
                Row::new([name.clone(), "not responding".to_owned()]).style(Style::new().fg(Color::Red))
            }
        });
        let widths = [12, 15, 6, 8, 10, 12, 8, 10, 5].map(Constraint::Length);
        let titles = ["NAME", "ROLE", "TERM", "LAG", "KEYS", "LOG", "PENDING", "FLUSH P99", "DISK"];
        Table::new(rows, widths).header(Row::new(titles).bold()).block(Block::bordered())
    }
}

/// Draws the newest values that fit, from left to right, with a scale from 0 to the largest of them.
fn draw_chart(
    frame: &mut Frame<'_>,
    area: Rect,
    title: String,
    values: &VecDeque<u64>,
    label: fn(u64) -> String,
) {
    let block = Block::bordered().title(title);
    let [scale, bars] =
        Layout::horizontal([Constraint::Length(SCALE_WIDTH), Constraint::Fill(1)]).areas(block.inner(area));
    let span_s = (REFRESH_INTERVAL * u32::from(bars.width)).as_secs();
    let time_axis = Line::from(format!(" now → {span_s} s ago ")).right_aligned();
    frame.render_widget(block.title_bottom(time_axis), area);
    let shown = || values.iter().take(bars.width.into());
    let max = shown().copied().max().unwrap_or(0).max(1);
    let ticks = (1..=scale.height).map(|row| match row {
        1 => Line::from(format!("{} ┤", label(max))),
        _ if row == scale.height => Line::from(format!("{} ┤", label(0))),
        _ => Line::from("│"),
    });
    frame.render_widget(Paragraph::new(ticks.collect::<Vec<_>>()).right_aligned().dim(), scale);
    frame.render_widget(Sparkline::default().data(shown()).max(max), bars);
}

fn milliseconds(time_us: u64) -> String {
    format!("{} ms", time_us as f64 / 1000.0)
}

fn revision(status: &v1::StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.revision)
}

fn p99_us(status: &v1::StatusResponse, stage: &str) -> u64 {
    status.latencies.iter().find(|latency| latency.stage == stage).map_or(0, |latency| latency.p99_us)
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn status(name: &str, role: &str, revision: u64) -> Answer {
        let header = Some(v1::Header { term: 3, revision, ..Default::default() });
        let member = v1::Member { id: 1, name: "n1".to_owned(), ..Default::default() };
        let name = name.to_owned();
        let role = role.to_owned();
        let answer = v1::StatusResponse {
            header,
            name: name.clone(),
            role,
            leader_id: 1,
            members: vec![member],
            last_index: revision,
            ..Default::default()
        };
        (name, Ok(answer))
    }

    fn screen(view: &View) -> String {
        let mut terminal = Terminal::new(TestBackend::new(110, 30)).unwrap();
        terminal.draw(|frame| view.draw(frame)).unwrap();
        terminal.backend().to_string()
    }

    #[test]
    fn the_screen_shows_an_unresponsive_member_and_changes_per_second() {
        let mut view = View::default();
        let three = |revision| vec![status("n1", "leader", revision), status("n2", "follower", revision - 7)];
        view.take(three(100), Duration::ZERO);
        view.take(three(400), Duration::from_secs(2));
        let shown = screen(&view);
        for expected in [
            "n1 leads; 2 of 2 members responding",
            "changes per second: 150",
            "n1 leads in term 3",
            "follower",
        ] {
            assert!(shown.contains(expected), "{expected:?} is missing:\n{shown}");
        }
        let silent = ("n2".to_owned(), Err(Error::BadConnection("refused".to_owned())));
        view.take(vec![status("n1", "leader", 400), silent], REFRESH_INTERVAL);
        let shown = screen(&view);
        for expected in ["1 of 2 members responding", "not responding", "n2 is down", "changes per second: 0"]
        {
            assert!(shown.contains(expected), "{expected:?} is missing:\n{shown}");
        }
    }

    #[test]
    fn charts_have_a_scale_and_findings_are_wrapped() {
        let mut view = View::default();
        view.take(vec![status("n1", "leader", 100)], Duration::ZERO);
        view.take(vec![status("n1", "leader", 877)], REFRESH_INTERVAL);
        let (name, answer) = status("n1", "leader", 877);
        let warnings = vec!["a long explanation ".repeat(10) + "remedy"];
        view.take(
            vec![(name, answer.map(|status| v1::StatusResponse { warnings, ..status }))],
            REFRESH_INTERVAL,
        );
        let shown = screen(&view);
        for expected in ["777 ┤", " 0 ┤", "0 ms ┤", "s ago", "remedy"] {
            assert!(shown.contains(expected), "{expected:?} is missing:\n{shown}");
        }
    }

    #[test]
    fn q_escape_and_ctrl_c_quit() {
        let plain = KeyModifiers::NONE;
        assert!(is_end(KeyCode::Char('q'), plain) && is_end(KeyCode::Esc, plain));
        assert!(is_end(KeyCode::Char('c'), KeyModifiers::CONTROL) && !is_end(KeyCode::Char('c'), plain));
    }
}

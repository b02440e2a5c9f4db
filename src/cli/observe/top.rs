//! `lograft top`: the busiest keys, prefixes, users and clients.

use std::time::Duration;

use clap::Args;
use lograft_client::{Error, RawClient, v1};
use lograft_config::parse_duration;
use lograft_os::clock::system_time;

use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render::top::rankings;
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft top                  print the rankings once
  lograft top --interval 5s    print them every five seconds, until Ctrl-C
Reads, writes and watch events of the last four to five minutes are counted over all members. Large counts are
estimates. A * marks a prefix. Only keys that you may read are named.
`lograft limit set` slows a client down. Limited clients are listed first, with their refused requests.")]
pub struct TopArgs {
    /// Print the rankings again after this time, until Ctrl-C (100ms to 1h)
    #[arg(short = 'n', long, value_name = "DURATION", value_parser = parse_interval)]
    interval: Option<Duration>,
    #[command(flatten)]
    pub client: ClientArgs,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_millis(100)..=Duration::from_secs(3600))
}

pub(crate) fn top(args: &TopArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let format = args.client.write_out;
    let print = async {
        let first = client.top().await?;
        match args.interval {
            None => output::print_stored(format, rankings(format, &first).as_bytes()),
            Some(interval) => {
                print_with_time(format, &first)?;
                repeat(&client, format, interval).await
            }
        }
    };
    run(print, "")
}

/// Prints the rankings until stdout has no reader. It outlasts an outage, which is when an operator watches them.
async fn repeat(client: &RawClient, format: Format, interval: Duration) -> Result<(), Failure> {
    while !output::is_closed() {
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = output::reader_gone() => break,
        }
        match client.top().await {
            Ok(top) => print_with_time(format, &top)?,
            Err(error @ Error::Denied(_)) => return Err(error.into()),
            Err(error) => print_stderr(&error.to_string()),
        }
    }
    Ok(())
}

fn print_with_time(format: Format, top: &v1::TopResponse) -> Result<(), Failure> {
    let mut text = rankings(format, top);
    if format != Format::Json {
        text = format!("{}\n{text}\n", humantime::format_rfc3339_seconds(system_time()));
    }
    output::print_stored(format, text.as_bytes())
}

//! `lograft du`: what fills the store.

use std::ffi::OsString;

use clap::Args;
use lograft_client::v1;

use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::Failure;
use crate::cli::read_write::keys::{Target, bytes};
use crate::cli::render::history::size;
use crate::cli::render::{cell, columns, line};
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft du                   the largest prefixes of the first two levels, and the largest keys
  lograft du app/ --depth 1    only the prefixes directly below app/
A prefix ends with a slash. Its size counts all of its keys and values, but not their history: see
`lograft history keep` for that.")]
pub struct DuArgs {
    /// Count only keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX")]
    argument: Option<OsString>,
    /// The same as the argument PREFIX
    #[arg(long)]
    prefix: Option<Option<OsString>>,
    /// Levels of prefixes to show
    #[arg(short, long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    depth: u32,
    /// Show at most this many prefixes, and as many keys
    #[arg(long, value_name = "N", default_value_t = 15)]
    limit: u32,
    #[command(flatten)]
    pub client: ClientArgs,
}

pub(crate) fn du(args: &DuArgs) -> Result<(), Failure> {
    let (Target::Key(prefix) | Target::Prefix(prefix)) = Target::parse(&args.argument, &args.prefix)?;
    let client = raw_client(&args.client)?;
    let format = args.client.write_out;
    let request = v1::UsageRequest {
        prefix_bytes: bytes(prefix),
        depth: args.depth,
        limit: args.limit,
        ..Default::default()
    };
    let usage = run(async { Ok(client.usage(request).await?) }, "interrupted")?;
    if usage.keys == 0 {
        crate::cli::terminal::hint::wildcard(&bytes(prefix));
    }
    if format == Format::Json {
        return output::print_stored(format, line(&usage).as_bytes());
    }
    let row = |bytes: u64, keys: u64, name| {
        [
            size(bytes),
            format!("{:.0}%", 100.0 * bytes as f64 / usage.size_bytes.max(1) as f64),
            keys.to_string(),
            name,
        ]
    };
    let folders =
        usage.folders.iter().map(|folder| row(folder.size_bytes, folder.keys, cell(folder.raw_key())));
    let total = row(usage.size_bytes, usage.keys, "(total)".to_owned());
    let keys = usage.largest_keys.iter().map(|key| [size(key.size_bytes), cell(key.raw_key())]);
    let folders = columns(format, ["SIZE", "SHARE", "KEYS", "PREFIX"], folders.chain([total]));
    output::print(&format!("{folders}\n{}", columns(format, ["VALUE", "LARGEST KEYS"], keys)))
}

//! `lograft export`: writes the keys with a prefix, as of one revision, in a format that `lograft import` reads.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum};
use lograft_client::nested::Document;
use lograft_client::{Client, Entry, v1};
use serde_json::Value;

use super::history::Past;
use super::import::nested::{add_to_export, check_folder, may_be_misread, to_yaml};
use super::import::{env, quote_key};
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::Target;
use crate::cli::render::undo::count_keys;
use crate::cli::subcommands::{client, run};
use crate::cli::terminal::output;

/// How much jsonl output is collected before it is written.
const FLUSH_BYTES: usize = 64 << 10;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft export --prefix app/ > app.jsonl             every byte; `lograft import` reads it back
  lograft export --prefix app/ --format env > app.env  app/PORT becomes PORT=8080
  lograft export --prefix app/ --format yaml           app/db/port becomes db: {port: 5432}
  lograft export --prefix app/ --revision 812          the keys as they were at revision 812

All keys are read at one revision. Keys with a lease or a TTL are left out, because an import would make them permanent.
If a format cannot represent a key or its value, nothing is written, and the error names the key.")]
pub struct ExportArgs {
    /// Export only keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX")]
    pub argument: Option<OsString>,
    /// The same as the argument PREFIX
    #[arg(long)]
    pub prefix: Option<Option<OsString>>,
    /// File format
    #[arg(long, value_enum, default_value_t = ExportFormat::Jsonl)]
    pub format: ExportFormat,
    /// In a nested format, write the keys NAME/0, NAME/1 and so on as a list
    #[arg(long)]
    pub indexed_lists: bool,
    #[command(flatten)]
    pub past: Past,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// One {"key":…,"value":…} per line; key64 and value64 hold the base64 of bytes that are not UTF-8
    Jsonl,
    /// One object that maps each key to a string; UTF-8 only
    Json,
    /// The keys without the prefix, nested at their slashes; UTF-8 only
    Yaml,
    /// The same in JSON
    NestedJson,
    /// NAME=value lines for dotenv or a shell, where NAME is the key without the prefix; UTF-8 only
    Env,
}

/// Writes the keys to stdout.
pub fn export(args: &ExportArgs) -> Result<(), Failure> {
    let (Target::Key(prefix) | Target::Prefix(prefix)) = Target::parse(&args.argument, &args.prefix)?;
    if args.indexed_lists && !matches!(args.format, ExportFormat::Yaml | ExportFormat::NestedJson) {
        return Err(Failure::new(Code::BadArguments, "--indexed-lists needs --format yaml or nested-json"));
    }
    let client = client(&args.client)?;
    run(write_keys(&client, args, prefix.as_bytes()), "interrupted: the export is incomplete")
}

async fn write_keys(client: &Client, args: &ExportArgs, prefix: &[u8]) -> Result<(), Failure> {
    let escaping = if args.format == ExportFormat::Env { Format::Simple } else { Format::Json };
    let mut text = match args.format {
        ExportFormat::Jsonl => String::new(),
        ExportFormat::Yaml | ExportFormat::NestedJson => {
            check_folder(prefix).map_err(Failure::invalid)?;
            String::new()
        }
        ExportFormat::Json => "{".to_owned(),
        ExportFormat::Env => env::header(prefix).map_err(|why| refusal(prefix, why))?,
    };
    let mut keys = 0;
    let mut leased = 0;
    let mut document = Document::default();
    let selected = v1::DiffRequest { prefix_bytes: prefix.to_vec().into(), ..Default::default() };
    let revision = args.past.revision(client.raw(), selected).await?;
    let mut entries = client.list(prefix).at_revision(revision);
    while let Some(entry) = entries.next().await {
        let entry = entry.map_err(Failure::from).map_err(|failure| match keys {
            0 => failure,
            _ => Failure::new(failure.code, format!("the export is incomplete: {failure}")),
        })?;
        if entry.lease().is_some() {
            leased += 1;
            continue;
        }
        let record = match args.format {
            ExportFormat::Jsonl => Ok(jsonl_line(&entry)),
            ExportFormat::Json => json_member(&entry, keys == 0),
            ExportFormat::Yaml | ExportFormat::NestedJson => {
                if may_be_misread(entry.value()) {
                    let key = quote_key(entry.key());
                    print_stderr(&format!("warning: {key} has a number that a reader may round or respell"));
                }
                add_to_export(&mut document, &entry.key()[prefix.len()..], entry.value())
                    .map(|()| String::new())
            }
            ExportFormat::Env => env::line(&entry.key()[prefix.len()..], entry.value()),
        };
        text += &record.map_err(|why| refusal(entry.key(), why))?;
        keys += 1;
        // The other formats may still refuse a later key, and must then have written nothing.
        if args.format == ExportFormat::Jsonl && text.len() >= FLUSH_BYTES {
            output::print_stored(escaping, std::mem::take(&mut text).as_bytes())?;
            if output::is_closed() {
                return Ok(());
            }
        }
    }
    if leased > 0 {
        print_stderr(&format!("ignoring {} with a lease", count_keys(leased)));
        if keys == 0 {
            return Err(Failure::invalid(
                "nothing was exported: to read keys with a lease, use `lograft get --prefix`",
            ));
        }
    }
    if args.indexed_lists {
        document.restore_lists();
    }
    match args.format {
        ExportFormat::Json => text += "\n}\n",
        ExportFormat::Yaml => text = to_yaml(&document, ""),
        ExportFormat::NestedJson => text = document.to_json() + "\n",
        ExportFormat::Jsonl | ExportFormat::Env => {}
    }
    output::print_stored(escaping, text.as_bytes())?;
    if keys == 0 {
        crate::cli::terminal::hint::wildcard(prefix);
        print_stderr("warning: no keys were found, so the export is empty");
    }
    Ok(())
}

fn jsonl_line(entry: &Entry) -> String {
    let field = |name: &str, bytes: &[u8]| match str::from_utf8(bytes) {
        Ok(text) => format!("\"{name}\":{}", Value::from(text)),
        Err(_) => format!("\"{name}64\":\"{}\"", STANDARD.encode(bytes)),
    };
    format!("{{{},{}}}\n", field("key", entry.key()), field("value", entry.value()))
}

/// Each member has its own line, so that an import never mistakes the object for a line of jsonl.
fn json_member(entry: &Entry, is_first: bool) -> Result<String, &'static str> {
    let key = entry.key_text().map_err(|_| "it is not UTF-8")?;
    let value = entry.text().map_err(|_| "its value is not UTF-8")?;
    Ok(format!("{}\n  {}: {}", if is_first { "" } else { "," }, Value::from(key), Value::from(value)))
}

fn refusal(key: &[u8], why: &str) -> Failure {
    let message = format!("cannot export {} in this format: {why}; use --format jsonl", quote_key(key));
    Failure::invalid(message)
}

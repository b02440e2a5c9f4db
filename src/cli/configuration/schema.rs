//! `lograft schema`: the JSON Schemas of prefixes.

use std::io;
use std::path::{Path, PathBuf};

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use lograft_client::{Client, v1};
use lograft_import::schemas::{applying_to, replacement};
use lograft_types::schema_text;
use lograft_types::text::{self, Limit};
use serde_json::json;

use crate::cli::args::{ClientArgs, Format, MessageArg};
use crate::cli::exit::{Code, Failure};
use crate::cli::render::{self, cell, line, table};
use crate::cli::subcommands::{INTERRUPTED_WRITE, client, read_input, run};
use crate::cli::terminal::output::{self, quoted};

/// The limit of the schema itself does not count white space.
const FILE_LIMIT: Limit = Limit { name: "the file of a schema", bytes: 16 << 20 };

pub const SCHEMA_NOTES: &str = "\
Examples:
  lograft schema set prod/config/ settings.schema.json                        refuse what does not fit
  lograft schema set prod/config/ settings.schema.json --overrides canary/    check each folder of canary/ too
  lograft import prod.yaml --prefix prod/config/ --schema settings.schema.json
                                                                              change schema and keys at once
The keys of the prefix, nested at their slashes, must fit the schema unless there are none. A value that was
not imported with a type is read by the schema, so 10 fits both an integer and a string. See `lograft help settings`.";

#[derive(Debug, Subcommand)]
pub enum SchemaCommand {
    /// Set or replace the schema of a prefix; fails if its keys do not fit
    Set {
        /// Prefix that ends with a slash
        prefix: String,
        /// JSON Schema, as pydantic or schemars writes it ("-" for stdin)
        file: PathBuf,
        /// Check each folder below this prefix as laid over PREFIX; '' for none [default: as before]
        #[arg(long, value_name = "PREFIX")]
        overrides: Option<String>,
        /// Only check that the keys fit
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        why: MessageArg,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the schema of a prefix; exits with 4 if there is none
    Get {
        /// Prefix of the schema
        prefix: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the prefixes that have a schema
    #[command(visible_alias = "ls")]
    List(ClientArgs),
    /// Delete the schema of a prefix, and keep its keys
    #[command(visible_alias = "rm")]
    Del {
        /// Prefix of the schema
        #[arg(value_parser = NonEmptyStringValueParser::new())]
        prefix: String,
        #[command(flatten)]
        why: MessageArg,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Runs a subcommand of `schema`.
pub fn run_subcommand(subcommand: &SchemaCommand) -> Result<(), Failure> {
    match subcommand {
        SchemaCommand::Set { prefix, file, overrides, dry_run, why, client: args } => {
            let client = client(args)?.with_message(&why.message);
            let json = read(file)?;
            let set = async {
                let stored = applying_to(client.raw(), prefix.as_bytes()).await?;
                let set_schema = Some(replacement(&stored, prefix, json, overrides.as_deref()));
                change(
                    &client,
                    args,
                    v1::ApplyRequest { set_schema, dry_run: *dry_run, ..Default::default() },
                )
                .await
            };
            run(set, INTERRUPTED_WRITE)
        }
        SchemaCommand::Del { prefix, why, client: args } => {
            let request = v1::ApplyRequest { delete_schema: prefix.clone(), ..Default::default() };
            run(change(&client(args)?.with_message(&why.message), args, request), INTERRUPTED_WRITE)
        }
        SchemaCommand::Get { prefix, client: args } => {
            run(get(&client(args)?, prefix, args.write_out), "interrupted")
        }
        SchemaCommand::List(args) => run(list(&client(args)?, args.write_out), "interrupted"),
    }
}

/// Reads the file of a schema.
pub(super) fn read(file: &Path) -> Result<String, Failure> {
    read_input(Some(file), |reader| {
        let json = text::read(reader, FILE_LIMIT)?;
        schema_text::within_limit(json).map_err(|why| io::Error::new(io::ErrorKind::FileTooLarge, why))
    })
}

async fn change(client: &Client, args: &ClientArgs, request: v1::ApplyRequest) -> Result<(), Failure> {
    let is_dry_run = request.dry_run;
    let header = client.raw().apply(request).await?.header;
    if is_dry_run && args.write_out != Format::Json {
        return output::print("dry run: the keys fit\n");
    }
    output::print_bytes(&render::set(args.write_out, v1::SetResponse { header, prev_kv: None }))
}

async fn get(client: &Client, prefix: &str, format: Format) -> Result<(), Failure> {
    let schemas = client.schemas(prefix).await?;
    let Some(schema) = schemas.iter().find(|schema| schema.prefix == prefix) else {
        let nearby = schemas.first().map(|schema| format!(", but {} has one", quoted(&schema.prefix)));
        let why =
            format!("{} has no schema that this user may read{}", quoted(prefix), nearby.unwrap_or_default());
        return Err(Failure::new(Code::NoSuchKey, why));
    };
    let text = match format {
        Format::Json => line(schema),
        Format::Simple | Format::Table => format!("{}\n", schema.json.trim_end()),
    };
    output::print_stored(format, text.as_bytes())
}

async fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let schemas = client.schemas("").await?;
    let rows =
        schemas.iter().map(|schema| [&schema.prefix, &schema.overrides].map(|name| cell(name.as_bytes())));
    let with_overrides = |[prefix, overrides]: [String; 2]| {
        if overrides.is_empty() {
            format!("{prefix}\n")
        } else {
            format!("{prefix}, overrides in {overrides}\n")
        }
    };
    let text = match format {
        Format::Simple => rows.map(with_overrides).collect(),
        Format::Json => line(&json!({"schemas": schemas})),
        Format::Table => table(&["PREFIX", "OVERRIDES"], rows),
    };
    output::print_stored(format, text.as_bytes())
}

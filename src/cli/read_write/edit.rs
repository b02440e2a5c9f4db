//! `lograft edit`: opens a value in the user's editor, and saves it unless the key has changed meanwhile.

use std::ffi::{OsStr, OsString};
use std::fs::{self, OpenOptions};
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::cli::args::{ClientArgs, Format, MessageArg};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{CtrlC, client, input};
use crate::cli::terminal::confirm::ask;
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted_bytes;
use lograft_client::{Client, Entry, Error};

/// How much of the end of a key is used in the name of its draft.
const DRAFT_NAME_BYTES: usize = 40;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft edit app/config.toml
  EDITOR='code --wait' lograft edit app/config.toml

The editor is $VISUAL, $EDITOR or vi. A missing key is created, and an existing one keeps its lease. If the value
had no final newline, one that the editor adds is removed.

If the value was valid JSON and no longer is, `edit` offers to open the editor again. Without a terminal, saving
it needs --yes.

Nothing is saved if the editor fails, or if the key was changed meanwhile (exit code 8). The draft is then kept
in a file, which the error names.")]
pub struct EditArgs {
    /// Key to edit
    pub key: OsString,
    /// Do not ask before replacing valid JSON with invalid JSON
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Edits the value of a key.
pub async fn edit(args: &EditArgs) -> Result<(), Failure> {
    let editor = editor()?;
    let client = client(&args.client)?.with_message(&args.why.message);
    let key = args.key.as_bytes();
    let old = CtrlC::listen()?.interruptible(async { Ok(client.get(key).await?) }, "interrupted").await?;
    let old_value = old.as_ref().map_or(&[][..], Entry::value);
    let draft = create_draft(key, old_value)?;
    let keep_draft = |failure: Failure| {
        Failure::new(failure.code, format!("{failure}; the draft is kept in {}", draft.display()))
    };

    let value = loop {
        let edited = run_editor(&editor, &draft).await;
        let value = read_draft(&draft, old_value).map_err(keep_draft)?;
        if value == old_value {
            drop(fs::remove_file(&draft));
            edited?;
            print_stderr("the value is unchanged: nothing was written");
            return print_result(args.client.write_out, false, old.map_or(0, |old| old.revision()));
        }
        edited.map_err(keep_draft)?;
        match (serde_json::from_slice::<Value>(old_value), serde_json::from_slice::<Value>(&value)) {
            (Ok(_), Err(error)) if !args.yes => {
                print_stderr(&format!("the value is no longer valid JSON: {error}"))
            }
            _ => break value,
        }
        if CtrlC::listen()?.interruptible(saves_anyway(), "not saved").await.map_err(keep_draft)? {
            break value;
        }
    };

    // Only the timeout ends the write, because a Ctrl-C that was meant for the editor may be noticed late.
    let revision = save(&client, args, old.as_ref(), &value).await.map_err(keep_draft)?;
    drop(fs::remove_file(&draft));
    print_result(args.client.write_out, true, revision)
}

/// Reads the edited value, without a final newline that the editor has added.
fn read_draft(draft: &Path, old_value: &[u8]) -> Result<Vec<u8>, Failure> {
    let mut value = input(Some(draft))?;
    if !old_value.ends_with(b"\n") && value.ends_with(b"\n") {
        value.pop();
        value.pop_if(|last| *last == b'\r' && !old_value.ends_with(b"\r"));
        // `set --value-file` must store the same value if the draft is kept.
        let truncated =
            OpenOptions::new().write(true).open(draft).and_then(|file| file.set_len(value.len() as u64));
        truncated.map_err(|error| cannot_write(draft, &error))?;
    }
    Ok(value)
}

/// Asks whether to save a value, rather than edit it again. Fails if the user wants neither.
async fn saves_anyway() -> Result<bool, Failure> {
    loop {
        match ask("Edit again, save anyway, or quit? [E/s/q]").await?.as_deref() {
            Some("" | "e" | "edit") => return Ok(false),
            Some("s" | "save") => return Ok(true),
            Some("q" | "quit") | None => return Err(Failure::new(Code::Interrupted, "not saved")),
            Some(_) => {}
        }
    }
}

/// The shell command that starts the user's editor.
fn editor() -> Result<OsString, Failure> {
    let mut configured = ["VISUAL", "EDITOR"].into_iter().filter_map(std::env::var_os);
    match configured.find(|editor| !editor.is_empty()) {
        Some(editor) => Ok(editor),
        None if std::io::stdin().is_terminal() => Ok("vi".into()),
        None => {
            let why = "edit needs a terminal or $EDITOR: in a script, use `lograft set --if-mod-revision`";
            Err(Failure::invalid(why))
        }
    }
}

/// Writes a value to a new temporary file that only this user can read. The file's name ends like the key, so that
/// editors recognize an extension.
fn create_draft(key: &[u8], value: &[u8]) -> Result<PathBuf, Failure> {
    let safe = |&byte: &u8| if byte.is_ascii_alphanumeric() || byte == b'.' { char::from(byte) } else { '-' };
    let name: String = key[key.len().saturating_sub(DRAFT_NAME_BYTES)..].iter().map(safe).collect();
    let path = std::env::temp_dir().join(format!("lograft-{:08x}-{name}", rand::random::<u32>()));
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    file.and_then(|mut file| file.write_all(value)).map_err(|error| cannot_write(&path, &error))?;
    Ok(path)
}

fn cannot_write(draft: &Path, error: &std::io::Error) -> Failure {
    Failure::error(format!("cannot write {}: {error}", draft.display()))
}

/// Runs the editor through the shell, because it may have arguments. Ctrl-C is left to the editor.
async fn run_editor(editor: &OsStr, draft: &Path) -> Result<(), Failure> {
    let mut script = OsString::from("trap : INT; ");
    script.extend([editor, r#" "$1""#.as_ref()]);
    lograft_os::huge_pages::resume();
    let why = match Command::new("/bin/sh").arg("-c").arg(script).arg("sh").arg(draft).status().await {
        Ok(status) if status.success() => return Ok(()),
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Err(Failure::error(format!("not saved: the editor `{}` failed ({why})", editor.display())))
}

/// Stores the value if the key is still as in `old`, and returns the revision of the write.
async fn save(client: &Client, args: &EditArgs, old: Option<&Entry>, value: &[u8]) -> Result<u64, Failure> {
    let mut set = client.set(args.key.as_bytes(), value).if_revision(old.map_or(0, Entry::revision));
    let is_leased = old.is_some_and(|old| old.lease().is_some());
    if is_leased {
        set = set.keep_lease();
    }
    match set.await {
        Err(Error::ConditionFailed { found, .. }) => {
            let what = if found == 0 { "deleted".to_owned() } else { format!("changed at revision {found}") };
            let key = quoted_bytes(args.key.as_bytes());
            let lease = if is_leased && found > 0 { " --keep-lease" } else { "" };
            let message = format!(
                "not saved: {key} was {what} while you edited it; merge the changes, and store the draft with \
                 `lograft set {key} --if-mod-revision {found}{lease} --value-file DRAFT`"
            );
            Err(Failure::new(Code::ConditionFailed, message))
        }
        saved => Ok(saved?),
    }
}

/// Prints whether the value was changed, and the revision of the key's last write.
fn print_result(format: Format, changed: bool, revision: u64) -> Result<(), Failure> {
    output::print(&match format {
        Format::Json => render::line(&json!({"changed": changed, "revision": revision})),
        Format::Simple | Format::Table if !changed => String::new(),
        Format::Simple => "OK\n".to_owned(),
        Format::Table => render::table(&["RESULT", "REVISION"], [["OK".to_owned(), revision.to_string()]]),
    })
}

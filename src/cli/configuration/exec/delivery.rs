//! The form in which a program gets its settings: variables, or a file.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;

use lograft_client::{Entry, Snapshot};
use lograft_document::Kind;
use lograft_import::{check_folder, quote_key};
use tempfile::NamedTempFile;

use super::ExecArgs;
use crate::cli::configuration::formats::variables::Naming;
use crate::cli::configuration::formats::{FileFormat, Layout, Refusal};
use crate::cli::exit::{Code, Failure};

/// Linux's limit on one variable, with its name, the equals sign and the final NUL.
const MAX_VARIABLE_BYTES: usize = 128 << 10;

/// Variables that choose the code that a program loads, or the servers and certificates that it trusts. A final `*`
/// stands for any text. Not every `LD_` is listed, because settings begin with that too.
const GUARDED: &str = "\
    PATH LOGRAFT_* LD_AUDIT LD_DEBUG* LD_LIBRARY_PATH LD_ORIGIN_PATH LD_PRELOAD LD_PROFILE* LD_TRACE_* DYLD_* GCONV_PATH \
    GLIBC_TUNABLES LOCPATH BASH_ENV BASHOPTS IFS PS4 SHELLOPTS CLASSPATH JAVA_HOME JAVA_OPTS JAVA_TOOL_OPTIONS \
    JDK_JAVA_OPTIONS _JAVA_OPTIONS NODE_EXTRA_CA_CERTS NODE_OPTIONS NODE_PATH NODE_TLS_REJECT_UNAUTHORIZED PYTHONHOME \
    PYTHONPATH PYTHONSTARTUP PYTHONUSERBASE PYTHONWARNINGS PERL5LIB PERL5OPT PERLLIB RUBYLIB RUBYOPT GEM_HOME GEM_PATH \
    PHPRC PHP_INI_SCAN_DIR LUA_INIT* DOTNET_STARTUP_HOOKS CORECLR_* OPENSSL_CONF OPENSSL_MODULES SSL_CERT_DIR SSL_CERT_FILE \
    CURL_CA_BUNDLE REQUESTS_CA_BUNDLE ALL_PROXY FTP_PROXY GRPC_PROXY HTTP_PROXY HTTPS_PROXY NO_PROXY";

/// Settings as the program gets them. Two are equal if the program cannot tell them apart.
#[derive(Clone, Debug)]
pub(crate) struct Delivery {
    payload: Arc<Payload>,
    /// The keys from which it was made.
    pub(super) snapshot: Snapshot,
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Payload {
    /// A variable without a value is removed from the inherited ones.
    variables: Vec<(String, Option<OsString>)>,
    file: String,
}

impl PartialEq for Delivery {
    fn eq(&self, other: &Self) -> bool {
        // `Arc` compares the addresses first.
        self.payload == other.payload
    }
}

impl Delivery {
    pub(super) fn variables(&self) -> Vec<(&str, Option<&OsStr>)> {
        self.payload.variables.iter().map(|(name, value)| (name.as_str(), value.as_deref())).collect()
    }
}

/// Where the settings go.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    prefix: String,
    /// Without a file, the format is that of variables.
    layout: Layout,
    file: Option<PathBuf>,
    allowed: Vec<String>,
}

impl Target {
    /// Checks the flags that describe it.
    pub(super) fn new(args: &ExecArgs) -> Result<Self, Failure> {
        let bad = |why: String| Failure::new(Code::BadArguments, why);
        check_folder(args.prefix.as_bytes()).map_err(bad)?;
        if let Some(key) = args.register.first()
            && args.layers().any(|prefix| key.as_bytes().starts_with(prefix.as_bytes()))
        {
            return Err(bad("the key of --register lies among the settings".to_owned()));
        }

        let format = match &args.file {
            None => FileFormat::Env,
            Some(path) => args.format.or(FileFormat::of_file(path)).ok_or_else(|| {
                bad(format!("the name {} does not show a format: pass --format", path.display()))
            })?,
        };
        if format != FileFormat::Env
            && (args.env_prefix.is_some() || args.keep_case || !args.allow_env.is_empty())
        {
            return Err(bad(
                "--env-prefix, --keep-case and --allow-env apply only to variables and env files".to_owned(),
            ));
        }
        if let Some((file, mirror_file)) = args.file.as_ref().zip(args.mirror_file.as_ref())
            && absolute(file).ok() == absolute(mirror_file).ok()
        {
            return Err(bad("--file and --mirror-file must be different files".to_owned()));
        }

        let naming =
            Naming { prefix: args.env_prefix.clone().unwrap_or_default(), keeps_case: args.keep_case };
        let layout = Layout { format, indexes_lists: args.indexed_lists, naming };
        layout.check(args.prefix.as_bytes())?;
        Ok(Self {
            prefix: args.prefix.clone(),
            layout,
            file: args.file.clone(),
            allowed: args.allow_env.clone(),
        })
    }

    /// Converts the settings. The error quotes no value.
    pub(super) fn prepare(&self, snapshot: Snapshot) -> Result<Delivery, String> {
        let payload = self
            .payload(&snapshot)
            .map_err(|Refusal { key, why }| format!("{} cannot reach the program: {why}", quote_key(&key)))?;
        Ok(Delivery { payload: Arc::new(payload), snapshot })
    }

    fn payload(&self, snapshot: &Snapshot) -> Result<Payload, Refusal> {
        let prefix = self.prefix.as_bytes();
        let entries: Vec<_> = snapshot.iter().collect();
        let mut payload = Payload::default();
        if self.layout.format == FileFormat::Env {
            let variables = self.layout.naming.variables(prefix, &entries)?;
            self.guard(&variables)?;
            if self.file.is_none() {
                for (name, entry) in variables {
                    let value = value(&name, entry)?;
                    payload.variables.push((name, value));
                }
            }
        }
        if self.file.is_some() {
            let schemas = if self.layout.format.is_nested() { snapshot.schemas() } else { &[] };
            payload.file = self.layout.render(prefix, &entries, schemas)?;
        }
        Ok(payload)
    }

    fn guard(&self, variables: &[(String, &Entry)]) -> Result<(), Refusal> {
        let refused: Vec<_> =
            variables.iter().filter(|(name, _)| is_guarded(name) && !self.allowed.contains(name)).collect();
        let Some((name, entry)) = refused.first() else { return Ok(()) };
        let flags: Vec<_> = refused.iter().map(|(name, _)| format!("--allow-env {name}")).collect();
        Err(Refusal::new(
            entry,
            format!("{name} changes how a program runs: pass --env-prefix, or {}", flags.join(" ")),
        ))
    }

    /// Replaces the file, if there is one.
    pub(super) fn write(&self, delivery: &Delivery) -> Result<(), Failure> {
        self.stage(delivery, |file, path| Ok(file.into_temp_path().persist(path)?))
    }

    /// Fails where [`Self::write`] would, but leaves the file as it is.
    pub(super) fn rehearse(&self, delivery: &Delivery) -> Result<(), Failure> {
        self.stage(delivery, |file, _| file.close())
    }

    fn stage(
        &self,
        delivery: &Delivery,
        finish: impl FnOnce(NamedTempFile, &Path) -> io::Result<()>,
    ) -> Result<(), Failure> {
        let Some(path) = &self.file else { return Ok(()) };
        write_beside(path, delivery.payload.file.as_bytes())
            .and_then(|(file, path)| finish(file, &path))
            .map_err(|error| Failure::error(format!("cannot write {}: {error}", path.display())))
    }
}

impl ExecArgs {
    /// The prefix of the settings, and then those of the overrides.
    pub(crate) fn layers(&self) -> impl Iterator<Item = &String> {
        [&self.prefix].into_iter().chain(&self.overrides)
    }
}

fn is_guarded(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    GUARDED
        .split(' ')
        .any(|guarded| guarded.strip_suffix('*').map_or(name == guarded, |start| name.starts_with(start)))
}

fn value(name: &str, entry: &Entry) -> Result<Option<OsString>, Refusal> {
    let value = entry.value();
    if value.contains(&0) {
        return Err(Refusal::new(entry, "a variable cannot hold a NUL byte"));
    }
    if name.len() + value.len() + 2 > MAX_VARIABLE_BYTES {
        return Err(Refusal::new(
            entry,
            format!("a variable holds at most {} KiB: use --file", MAX_VARIABLE_BYTES >> 10),
        ));
    }
    let is_null = value.is_empty() && entry.value_type().kind() == Some(Kind::Null);
    Ok((!is_null).then(|| OsStr::from_bytes(value).to_owned()))
}

/// Returns a temporary file, and the file that it is to replace: `path`, or the one that a link leads to. It is not
/// synced, because each start writes it again.
fn write_beside(path: &Path, contents: &[u8]) -> io::Result<(NamedTempFile, PathBuf)> {
    let path = if path.is_symlink() { fs::canonicalize(path)? } else { absolute(path)? };
    // A rename would replace even `/dev/null`.
    if fs::metadata(&path).is_ok_and(|found| !found.is_file()) {
        return Err(io::Error::other("it is not a regular file"));
    }
    // Only its owner can read a temporary file.
    let mut file = NamedTempFile::new_in(path.parent().unwrap_or(&path))?;
    file.write_all(contents)?;
    Ok((file, path))
}

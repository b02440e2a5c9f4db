//! `lograft cert`: generates keys and certificates for deployments without their own CA.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use lograft_server::ca::{self, ADMIN, CertificateAuthority, Folders, Pair, VALID_DAYS, days};

use crate::cli::exit::Failure;
use crate::cli::terminal::output;
use lograft_types::check_name;

pub(crate) const CERT_NOTES: &str = "\
Examples:
  lograft cert ca                          create a CA: certs/ca.crt and certs/ca.key
  lograft cert node n1 --host 10.0.0.1     create certs/n1.crt and certs/n1.key, for client and peer TLS
  lograft cert client ann                  create certs/ann.crt and certs/ann.key
  lograft cert all n1 n2 n3                create a CA and certificates for the nodes and the client admin
  lograft cert all n1 n2 n3 --folders      use one folder per node and client: copy certs/n1 to n1

Copy ca.crt and the node's own certificate and key to each node. Keep ca.key private: it can sign any
certificate. The CA in --peer-trusted-ca-file should sign only this cluster's nodes, so use a separate CA or
tokens for clients. --folders creates a client CA: pass its clients.crt to --trusted-ca-file.
To renew a certificate, issue it again and replace the files; the node needs no restart, and the old
certificate's host names are kept. A node certificate never overwrites a client certificate, or vice versa.
A node certificate is always valid for the node's name and localhost; --host adds further hosts.";

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a certificate authority (CA)
    Ca {
        /// Validity period in days
        #[arg(long, value_name = "DAYS", default_value_t = VALID_DAYS.0, value_parser = clap::value_parser!(u32).range(1..=36500))]
        days: u32,
        #[command(flatten)]
        location: CertDirArgs,
    },
    /// Issue a node certificate
    Node {
        /// The node's name, as in `serve --name`
        name: String,
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        validity: Validity,
        #[command(flatten)]
        location: CertDirArgs,
    },
    /// Issue certificates for all nodes and the client admin, creating a CA if needed
    All {
        /// Node names
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Write one folder per node and client with only the files it needs, and use a separate CA for clients
        #[arg(long)]
        folders: bool,
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        location: CertDirArgs,
    },
    /// Issue a client certificate
    Client {
        /// Client name, used as the common name (CN) and user name
        name: String,
        #[command(flatten)]
        validity: Validity,
        #[command(flatten)]
        location: CertDirArgs,
    },
}

#[derive(Debug, Args)]
pub struct CertDirArgs {
    /// Directory that holds the CA and receives the new files
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub struct Hosts {
    /// Additional IP addresses and host names that clients use to reach the node
    #[arg(long = "host", value_name = "HOST,…", value_delimiter = ',')]
    hosts: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Validity {
    /// Validity period in days
    #[arg(long, value_name = "DAYS", default_value_t = VALID_DAYS.1, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
}

/// Generates keys and certificates, and prints their paths.
pub fn run(subcommand: &CertCommand) -> Result<(), Failure> {
    let (CertCommand::Ca { location, .. }
    | CertCommand::Node { location, .. }
    | CertCommand::All { location, .. }
    | CertCommand::Client { location, .. }) = subcommand;
    crate::cli::args::check_symlinks(&location.dir)?;
    // A directory that already uses the folder layout keeps it, even without --folders.
    if let CertCommand::All { nodes, folders, hosts, location } = subcommand
        && (*folders || Folders::find(&location.dir).is_some())
    {
        let named = nodes.iter().try_for_each(|name| check_name(name));
        let made = named.and_then(|()| Folders::provide(&location.dir, nodes, &hosts.hosts));
        let made = made.map_err(Failure::invalid)?;
        let line = |folder: &PathBuf| format!("wrote {}\n", folder.display());
        return output::print(&made.iter().map(line).collect::<String>());
    }
    let made = make(subcommand).map_err(Failure::invalid)?;
    let line = |Pair { cert, key }: &Pair| format!("wrote {} and {}\n", cert.display(), key.display());
    output::print(&made.iter().map(line).collect::<String>())
}

fn make(subcommand: &CertCommand) -> Result<Vec<Pair>, String> {
    let pair = match subcommand {
        CertCommand::Ca { days: valid, location } => {
            CertificateAuthority::create(&location.dir, days(*valid))?;
            CertificateAuthority::files(&location.dir)
        }
        CertCommand::Node { name, hosts, validity, location } => {
            check_name(name)?;
            let valid = days(validity.days);
            match Folders::find(&location.dir) {
                Some(folders) => folders.issue_node(name, &hosts.hosts, valid)?,
                None => CertificateAuthority::open(&location.dir)?.issue_node(name, &hosts.hosts, valid)?,
            }
        }
        CertCommand::Client { name, validity, location } => {
            check_name(name)?;
            let valid = days(validity.days);
            match Folders::find(&location.dir) {
                Some(folders) => folders.issue_client(name, valid)?,
                None => CertificateAuthority::open(&location.dir)?.issue_client(name, valid)?,
            }
        }
        CertCommand::All { nodes, hosts, location, .. } => {
            nodes.iter().try_for_each(|name| check_name(name))?;
            ca::provide(&location.dir, nodes.iter().map(String::as_str), &hosts.hosts)?;
            let names = nodes.iter().map(String::as_str).chain([ADMIN]);
            let made = names.map(|name| Pair::at(&location.dir, name));
            return Ok([CertificateAuthority::files(&location.dir)].into_iter().chain(made).collect());
        }
    };
    Ok(vec![pair])
}

//! `lograft cert`: keys and certificates for those who have no certificate authority.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::exit::{Code, Failure};
use super::output;
use crate::cli::ca::{self, ADMIN, CertificateAuthority, Folders, Pair, VALID_DAYS, days};
use lograft_types::check_name;

pub(super) const CERT_NOTES: &str = "\
Examples:
  lograft cert ca                          make an authority: certs/ca.crt and certs/ca.key
  lograft cert node n1 --host 10.0.0.1     make certs/n1.crt and certs/n1.key, for both ports of n1
  lograft cert client ann                  make certs/ann.crt and certs/ann.key
  lograft cert all n1 n2 n3                make everything for these nodes and for the client admin
  lograft cert all n1 n2 n3 --folders      the same, in a folder for each: certs/n1 is for the machine of n1

Give each node ca.crt and its own two files. ca.key stays where it is: it can sign for anybody.

The authority in --peer-trusted-ca-file should sign for the nodes of this cluster only. So clients get
another one, or just tokens: with --folders, that is clients.crt, for --trusted-ca-file.

To renew a certificate, make it again, and replace the files while the node runs. It keeps its hosts.
The files of a node are never replaced by those of a client, nor the other way round.

Clients may reach a node at its name and at localhost in any case; --host adds other places.";

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Make a certificate authority
    Ca {
        /// How long it is valid, in days
        #[arg(long, value_name = "DAYS", default_value_t = VALID_DAYS.0, value_parser = clap::value_parser!(u32).range(1..=36500))]
        days: u32,
        #[command(flatten)]
        location: CertDirArgs,
    },
    /// Make the certificate of a node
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
    /// Make everything for a cluster: an authority, unless there is one, and new certificates
    All {
        /// The names of the nodes
        #[arg(required = true)]
        nodes: Vec<String>,
        /// Make a folder for each node and for the client, with all that it needs and nothing else, and another authority
        /// for clients
        #[arg(long)]
        folders: bool,
        #[command(flatten)]
        hosts: Hosts,
        #[command(flatten)]
        location: CertDirArgs,
    },
    /// Make the certificate of a client
    Client {
        /// The client's name
        name: String,
        #[command(flatten)]
        validity: Validity,
        #[command(flatten)]
        location: CertDirArgs,
    },
}

#[derive(Debug, Args)]
pub struct CertDirArgs {
    /// Where the authority's files are, and where the new ones go
    #[arg(long, value_name = "DIR", default_value = "certs")]
    dir: PathBuf,
}

#[derive(Debug, Args)]
pub struct Hosts {
    /// The addresses and host names at which clients reach it
    #[arg(long = "host", value_name = "HOST,…", value_delimiter = ',')]
    hosts: Vec<String>,
}

#[derive(Debug, Args)]
pub struct Validity {
    /// How long it is valid, in days
    #[arg(long, value_name = "DAYS", default_value_t = VALID_DAYS.1, value_parser = clap::value_parser!(u32).range(1..=36500))]
    days: u32,
}

/// Makes keys and certificates, and prints where they are.
pub fn run(subcommand: &CertCommand) -> Result<(), Failure> {
    let (CertCommand::Ca { location, .. }
    | CertCommand::Node { location, .. }
    | CertCommand::All { location, .. }
    | CertCommand::Client { location, .. }) = subcommand;
    super::args::check_symlinks(&location.dir)?;
    // Once there are folders, the certificates belong there.
    if let CertCommand::All { nodes, folders, hosts, location } = subcommand
        && (*folders || Folders::find(&location.dir).is_some())
    {
        let named = nodes.iter().try_for_each(|name| check_name(name));
        let made = named.and_then(|()| Folders::provide(&location.dir, nodes, &hosts.hosts));
        let made = made.map_err(|why| Failure::new(Code::InvalidInput, why))?;
        let line = |folder: &PathBuf| format!("wrote {}\n", folder.display());
        return output::print(&made.iter().map(line).collect::<String>());
    }
    let made = make(subcommand).map_err(|why| Failure::new(Code::InvalidInput, why))?;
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

//! Assigns ports and directories to the nodes of a local cluster, and builds their command lines.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use lograft_server::ca::{self, ADMIN, CertificateAuthority, Pair};

use super::bootstrap::other_cluster;
use crate::cli::command_line::{Cli, CliCommand, ClusterArgs};
use crate::cli::exit::one_line;
use crate::cli::terminal::output::quoted;
use lograft_client::TlsFiles;
use lograft_config::{CONFIG_FILE_SETTING, Layers, SETTINGS, ServerConfig, env_name};
use lograft_node::space::budget::{Budget, MIN_MEMORY_LIMIT_BYTES};
use lograft_storage::Directory;
use lograft_types::{LogIndex, Member};

/// How long a temporary cluster may take to become ready. It usually takes seconds, but a loaded machine must not fail
/// a test.
const TEMPORARY_START_TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster on this machine.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) nodes: Vec<NodePlan>,
    pub(super) dir: PathBuf,
    tls: bool,
    serve_flags: Vec<String>,
    /// The variables that the nodes do not inherit. A temporary cluster is configured by flags alone.
    pub(super) withheld_variables: Vec<String>,
    /// How long to wait until every node serves; `None` for no limit.
    pub(super) start_timeout: Option<Duration>,
}

/// The name, ports and paths of one node of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NodePlan {
    pub(super) name: String,
    pub(super) client_port: u16,
    pub(super) peer_port: u16,
    pub(super) log_file: PathBuf,
    pub(super) data_dir: PathBuf,
}

impl NodePlan {
    /// The node's client address, as `HOST:PORT`.
    pub(super) fn client(&self) -> String {
        format!("127.0.0.1:{}", self.client_port)
    }

    /// The node's peer address, as `HOST:PORT`.
    pub(super) fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.peer_port)
    }
}

impl Plan {
    /// Assigns names, directories and ports to the nodes.
    ///
    /// # Errors
    /// Fails if the port range would exceed 65535.
    pub(super) fn new(args: &ClusterArgs) -> Result<Self, String> {
        let nodes = (1..=args.nodes)
            .map(|number| {
                let client_port = client_port(number, args.base_client_port)?;
                let name = format!("n{number}");
                Some(NodePlan {
                    client_port,
                    peer_port: client_port.checked_add(1)?,
                    log_file: args.data_dir.join(format!("{name}.log")),
                    data_dir: args.data_dir.join(format!("{name}.lograft")),
                    name,
                })
            })
            .collect::<Option<_>>();
        let nodes = nodes.ok_or_else(|| {
            let max_base_port = u16::MAX - 2 * args.nodes + 1;
            format!(
                "--base-client-port: the ports of {} nodes would exceed 65535: use at most {max_base_port}",
                args.nodes
            )
        })?;
        let dir = args.data_dir.clone();
        let serve_flags = args.serve_flags.clone();
        let settings = SETTINGS.iter().map(|setting| setting.name).chain([CONFIG_FILE_SETTING]);
        let withheld_variables = if args.temporary { settings.map(env_name).collect() } else { Vec::new() };
        let start_timeout = args.temporary.then_some(TEMPORARY_START_TIMEOUT);
        Ok(Self { nodes, dir, tls: args.tls, serve_flags, withheld_variables, start_timeout })
    }

    /// Gives each node an equal part of `total` as its `--memory-limit`, unless the user has set that.
    ///
    /// # Errors
    /// Fails if a part is below the minimum, or if the nodes' configuration is invalid.
    pub(super) fn divide_memory(&mut self, total: Budget) -> Result<(), String> {
        if total.limit_bytes == 0 || self.config(0)?.is_set("memory-limit") {
            return Ok(());
        }

        let nodes = self.nodes.len() as u64;
        let total_mib = total.limit_bytes >> 20;
        let node_mib = total_mib / nodes;
        let min_mib = MIN_MEMORY_LIMIT_BYTES >> 20;
        if node_mib < min_mib {
            return Err(format!(
                "not enough memory: {total_mib} MiB ({}) leave {node_mib} MiB for each node, but a node needs \
                 {min_mib} MiB: provide {} MiB, or lower --nodes; nothing was started",
                total.source.name(),
                nodes * min_mib
            ));
        }

        self.serve_flags.push(format!("--memory-limit={node_mib}MiB"));
        Ok(())
    }

    /// Prefixes `address` with `https://` or `http://`, depending on `--tls`.
    pub(super) fn url(&self, address: &str) -> String {
        format!("{}://{address}", if self.tls { "https" } else { "http" })
    }

    /// The node's address in the form that `--endpoints` takes.
    pub(super) fn endpoint(&self, node: &NodePlan) -> String {
        if self.tls { self.url(&node.client()) } else { node.client() }
    }

    fn certificates(&self) -> PathBuf {
        self.dir.join("certs")
    }

    /// The TLS files for clients of this cluster.
    pub(super) fn client_tls(&self) -> TlsFiles {
        if !self.tls {
            return TlsFiles::default();
        }
        let Pair { cert, key } = Pair::at(&self.certificates(), ADMIN);
        let cacert = CertificateAuthority::files(&self.certificates()).cert;
        TlsFiles { cacert: Some(cacert), cert: Some(cert), key: Some(key) }
    }

    /// Issues the certificates if TLS is enabled. An existing CA is reused.
    ///
    /// # Errors
    /// Fails if a certificate or key file cannot be read or written.
    pub(super) fn certify(&self) -> Result<(), String> {
        let names = self.nodes.iter().map(|node| node.name.as_str());
        if self.tls { ca::provide(&self.certificates(), names, &[]) } else { Ok(()) }
    }

    /// Describes the location of the nodes' log files.
    pub(super) fn logs(&self) -> String {
        let names: Vec<String> = self.nodes.iter().map(|node| format!("{}.log", node.name)).collect();
        format!("{}: {}", self.dir.display(), names.join(", "))
    }

    /// A node's `serve` arguments. Its directory is created beforehand, so the node itself never bootstraps a cluster.
    pub(super) fn arguments(&self, node: usize) -> Vec<String> {
        let mut arguments = self.bootstrap_arguments(node);
        arguments.extend(["--initial-cluster-state".to_owned(), "existing".to_owned()]);
        arguments
    }

    /// The configuration used to create a node's data directory.
    ///
    /// # Errors
    /// Fails if the nodes' flags, the environment or the configuration file is invalid.
    pub(super) fn config(&self, node: usize) -> Result<ServerConfig, String> {
        let arguments = std::iter::once("lograft".to_owned()).chain(self.bootstrap_arguments(node));
        let cli = Cli::try_parse_from(arguments).map_err(|error| one_line(&error.render().to_string()))?;
        let CliCommand::Serve(args) = cli.subcommand else {
            unreachable!("the arguments should begin with `serve`")
        };
        let env = |name: &str| {
            let is_withheld = self.withheld_variables.iter().any(|withheld| withheld == name);
            if is_withheld { None } else { std::env::var_os(name) }
        };
        let layers = Layers::load(&args.settings.flags, &env).map_err(|error| error.to_string())?;
        ServerConfig::from_layers(&layers).map_err(|error| error.to_string())
    }

    fn bootstrap_arguments(&self, node: usize) -> Vec<String> {
        let NodePlan { name, data_dir, .. } = &self.nodes[node];
        let members: Vec<String> =
            self.nodes.iter().map(|node| format!("{}={}", node.name, self.url(&node.peer()))).collect();
        let mut arguments = vec!["serve".to_owned()];
        for (flag, value) in [
            ("--name", name.clone()),
            ("--data-dir", data_dir.display().to_string()),
            ("--listen-client-urls", self.url(&self.nodes[node].client())),
            ("--advertise-client-urls", self.url(&self.nodes[node].client())),
            ("--listen-peer-urls", self.url(&self.nodes[node].peer())),
            ("--initial-cluster", members.join(",")),
        ] {
            arguments.extend([flag.to_owned(), value]);
        }
        if self.tls {
            let own = Pair::at(&self.certificates(), name);
            let ca = CertificateAuthority::files(&self.certificates());
            for (flag, file) in [
                ("--cert-file", &own.cert),
                ("--key-file", &own.key),
                ("--trusted-ca-file", &ca.cert),
                ("--peer-cert-file", &own.cert),
                ("--peer-key-file", &own.key),
                ("--peer-trusted-ca-file", &ca.cert),
            ] {
                arguments.extend([flag.to_owned(), file.display().to_string()]);
            }
        }
        arguments.extend(self.serve_flags.iter().cloned());
        arguments
    }

    /// A node's `serve` command line, quoted for a shell.
    pub(super) fn command_line(&self, node: usize) -> String {
        let words: Vec<String> = self.arguments(node).iter().map(|word| quoted(word)).collect();
        format!("lograft {}", words.join(" "))
    }

    /// Checks that the data directories that exist belong to a cluster with these nodes and ports.
    ///
    /// # Errors
    /// Fails on the first directory that belongs to a different cluster. The message lists that cluster's members.
    pub(super) fn try_directories(&self) -> Result<(), String> {
        let same = |member: &Member, node: &NodePlan| {
            member.name == node.name && member.peer_urls == [self.url(&node.peer())]
        };
        for node in &self.nodes {
            // If a directory cannot be read or is in use, its node reports that when it starts.
            let Ok(directory) = Directory::open_for_inspection(&node.data_dir) else { continue };
            let Some(meta) = directory.meta() else { continue };
            // A member that rejoins does not record the initial members.
            if meta.state.is_joining() || meta.added_index > LogIndex::ZERO {
                continue;
            }
            let members = &meta.members;
            let all = self.nodes.iter().all(|node| members.iter().any(|member| same(member, node)));
            if all && members.len() == self.nodes.len() {
                continue;
            }
            let members: Vec<String> = members
                .iter()
                .map(|member| format!("{}={}", member.name, member.peer_urls.join(",")))
                .collect();
            return Err(other_cluster(&node.data_dir, &members));
        }
        Ok(())
    }

    /// Checks that every port is free.
    ///
    /// # Errors
    /// Fails on the first port that cannot be bound.
    pub(super) fn try_ports(&self) -> Result<(), String> {
        for node in &self.nodes {
            for port in [node.client_port, node.peer_port] {
                // The listener is closed again at once: the node binds the port itself.
                TcpListener::bind((Ipv4Addr::LOCALHOST, port)).map_err(|error| {
                    format!(
                        "{} cannot use 127.0.0.1:{port}: {error}. Is a cluster already running? Stop the process \
                         using the port, or set --base-client-port; nothing was started",
                        node.name
                    )
                })?;
            }
        }
        Ok(())
    }
}

/// Returns the client port of node `number`, as described in the help; `None` if it would exceed 65535.
fn client_port(number: u16, base: Option<u16>) -> Option<u16> {
    const FIRST: u16 = 2379;
    match (base, number) {
        (Some(base), _) => base.checked_add(2 * (number - 1)),
        (None, 1) => Some(FIRST),
        (None, 2..=6) => Some(FIRST + 10_000 * number),
        (None, _) => Some(FIRST + 100 * number),
    }
}

/// The last few lines that a node wrote into its log after the offset `start`.
pub(super) fn last_lines(file: &Path, start: u64) -> Vec<String> {
    use std::io::{Read, Seek, SeekFrom};
    const LINES: usize = 5;
    const BYTES: u64 = 8 << 10;
    let read = || -> std::io::Result<Vec<u8>> {
        let mut file = std::fs::File::open(file)?;
        let end = file.metadata()?.len();
        file.seek(SeekFrom::Start(start.max(end.saturating_sub(BYTES)).min(end)))?;
        let mut bytes = Vec::new();
        file.take(BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(LINES)..].iter().map(|line| (*line).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use lograft_types::{ClusterId, NodeId};

    fn plan(nodes: u16, base: Option<u16>) -> Result<Plan, String> {
        plan_in(Path::new("d d"), nodes, base)
    }

    fn plan_in(dir: &Path, nodes: u16, base: Option<u16>) -> Result<Plan, String> {
        Plan::new(&ClusterArgs {
            nodes,
            data_dir: dir.into(),
            tls: false,
            temporary: false,
            no_restart: false,
            base_client_port: base,
            serve_flags: vec!["--log-level".to_owned(), "debug".to_owned()],
        })
    }

    #[test]
    fn three_nodes_use_the_well_known_ports() {
        let plan = plan(3, None).unwrap();
        let ports: Vec<_> = plan.nodes.iter().map(|node| (node.client_port, node.peer_port)).collect();
        assert_eq!(ports, [(2379, 2380), (22379, 22380), (32379, 32380)]);
        assert_eq!(plan.nodes[0].name, "n1");
    }

    #[test]
    fn up_to_nine_nodes_share_no_port() {
        for base in [None, Some(40_000), Some(65_518)] {
            let plan = plan(9, base).unwrap();
            let ports: BTreeSet<u16> =
                plan.nodes.iter().flat_map(|node| [node.client_port, node.peer_port]).collect();
            assert_eq!(ports.len(), 18);
        }
        assert!(plan(9, Some(65_519)).unwrap_err().contains("at most 65518"));
    }

    #[test]
    fn each_node_is_started_with_arguments_that_serve_takes() {
        let plan = plan(3, None).unwrap();
        for node in 0..3 {
            let arguments = [vec!["lograft".to_owned()], plan.arguments(node)].concat();
            let cli = Cli::try_parse_from(arguments).unwrap();
            let CliCommand::Serve(serve) = cli.subcommand else { panic!("a serve") };
            let layers = lograft_config::Layers::load(&serve.settings.flags, &|_| None).unwrap();
            let config = ServerConfig::from_layers(&layers).unwrap();
            assert_eq!(config.name, plan.nodes[node].name);
            assert!(!config.may_bootstrap(), "an empty directory must not bootstrap a cluster");
            assert_eq!(plan.config(node).unwrap().bootstrap_identity(0).unwrap().members.len(), 3);
        }
        assert!(plan.command_line(0).contains("--data-dir 'd d/n1.lograft'"));
    }

    #[test]
    fn a_directory_of_a_cluster_with_other_nodes_or_ports_is_named() {
        use lograft_storage::{DirectoryState, FirstState, Meta};
        let dir = tempfile::tempdir().unwrap();
        let plan = |nodes, base| plan_in(dir.path(), nodes, base).unwrap();
        let three = plan(3, None);
        assert_eq!(three.try_directories(), Ok(()), "nothing is there yet");
        let member = |node: &NodePlan| Member {
            id: NodeId::new(u64::from(node.client_port)),
            name: node.name.clone(),
            peer_urls: vec![format!("http://{}", node.peer())],
        };
        let meta = Meta {
            cluster_id: ClusterId::new(1),
            node_id: NodeId::new(22_379),
            state: DirectoryState::Enrolled(FirstState::Empty),
            members: three.nodes.iter().map(member).collect(),
            ..Meta::new("n2", 7)
        };
        Directory::open(&three.nodes[1].data_dir).unwrap().initialize(meta).unwrap();
        assert_eq!(three.try_directories(), Ok(()));
        for other in [plan(5, None), plan(2, None), plan(3, Some(40_000))] {
            let line = other.try_directories().unwrap_err();
            for part in
                ["n2.lograft belongs to a cluster of 3", "n1=http://127.0.0.1:2380", "nothing was started"]
            {
                assert!(line.contains(part), "{line}");
            }
        }
    }

    fn machine(mebibytes: u64) -> Budget {
        Budget { limit_bytes: mebibytes << 20, ..Budget::default() }
    }

    #[test]
    fn the_nodes_get_equal_parts_of_the_memory() {
        for (total_mib, expected) in [(1024, Some(341 << 20)), (288, Some(96 << 20)), (0, None)] {
            let mut plan = plan(3, None).unwrap();
            plan.divide_memory(machine(total_mib)).unwrap();
            for node in 0..3 {
                assert_eq!(plan.config(node).unwrap().limits.max_memory_bytes, expected);
            }
        }
    }

    #[test]
    fn an_explicit_memory_limit_applies_to_each_node() {
        for (limit, expected) in [("128MiB", Some(128 << 20)), ("0", None)] {
            let mut plan = plan(3, None).unwrap();
            plan.serve_flags.push(format!("--memory-limit={limit}"));
            plan.divide_memory(machine(256)).unwrap();
            assert_eq!(plan.config(2).unwrap().limits.max_memory_bytes, expected);
        }
    }

    #[test]
    fn too_little_memory_for_all_nodes_is_refused() {
        let line = plan(3, None).unwrap().divide_memory(machine(256)).unwrap_err();
        for part in ["256 MiB (machine)", "85 MiB for each node", "provide 288 MiB"] {
            assert!(line.contains(part), "{line}");
        }
    }

    #[test]
    fn a_port_in_use_is_named() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let port = taken.local_addr().unwrap().port();
        let line = plan(1, Some(port.min(65_534))).unwrap().try_ports().unwrap_err();
        assert!(
            line.contains(&format!("127.0.0.1:{port}")) && line.contains("nothing was started"),
            "{line}"
        );
    }

    #[test]
    fn the_last_lines_of_a_log_come_from_the_current_run() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("n1.log");
        let before = "an earlier life\n";
        std::fs::write(&file, format!("{before}1\n2\n\n3\n4\n5\n6\n")).unwrap();
        assert_eq!(last_lines(&file, before.len() as u64), ["2", "3", "4", "5", "6"]);
        assert_eq!(last_lines(&file, 1 << 40), Vec::<String>::new());
        assert_eq!(last_lines(&dir.path().join("none"), 0), Vec::<String>::new());
    }
}

//! Dials the peer URLs of etcd's members.
//!
//! etcd also sends messages over the connections that a peer has opened, so its cluster works with a closed peer port.
//! Lograft's members must dial each other in both directions. This check opens TCP connections, and sends nothing.

use std::future::ready;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use lograft_config::{HttpUrl, ServerConfig};
use lograft_etcd_files::member::Survey;
use lograft_net::Resolver;
use lograft_types::Member;

use super::{Finding, Grade};
use crate::data_dir::takeover::checks::dialed_members;

/// The timeout for a connection. It allows for two lost packets.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A member, and the errors of those of its URLs that cannot be reached.
struct Dialed {
    member: Member,
    failures: Vec<String>,
}

impl Dialed {
    const fn is_reached(&self) -> bool {
        self.failures.len() < self.member.peer_urls.len()
    }
}

/// Reports the peer URLs that this machine cannot reach. Blocks while it dials them.
pub(super) fn check(config: &ServerConfig, survey: &Survey) -> Vec<Finding> {
    let members = dialed_members(config, survey);
    if members.is_empty() {
        return Vec::new();
    }
    match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => grade(&runtime.block_on(join_all(members.into_iter().map(dial)))),
        Err(error) => {
            vec![Finding::new(Grade::Warning, "network", format!("cannot dial the members: {error}"))]
        }
    }
}

async fn dial(member: Member) -> Dialed {
    let attempts = member.peer_urls.iter().map(async |url| {
        let error = connect(url).await.err()?;
        Some(format!("{url} ({error})"))
    });
    let failures = join_all(attempts).await.into_iter().flatten().collect();
    Dialed { member, failures }
}

async fn connect(url: &str) -> Result<(), String> {
    let authority = HttpUrl::parse(url)?.authority();
    let target = Resolver::default().resolve(&authority).await.map_err(|error| error.to_string())?;
    target.connect(TIMEOUT, |_| ready(Ok(())).boxed()).await.map_err(|error| error.to_string())
}

/// A member that cannot be reached is an error only while another one runs. Otherwise etcd may be stopped.
fn grade(all: &[Dialed]) -> Vec<Finding> {
    let is_running = all.iter().any(Dialed::is_reached);
    let mut findings = Vec::new();
    for dialed in all.iter().filter(|dialed| !dialed.failures.is_empty()) {
        let grade = if is_running && !dialed.is_reached() { Grade::Error } else { Grade::Warning };
        let text = format!(
            "cannot reach {} at {}: unlike in etcd, all members must be able to dial each other. If etcd runs \
             there, open the port, or correct the URL with `etcdctl member update`. If not, start it, and check again",
            dialed.member.name,
            dialed.failures.join(", ")
        );
        findings.push(Finding::new(grade, "network", text));
    }
    if findings.is_empty() {
        findings.push(Finding::new(Grade::Ok, "network", "this machine reaches all peer URLs"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use lograft_types::NodeId;

    use super::*;

    #[tokio::test]
    async fn an_unreachable_member_is_an_error_while_another_one_runs() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let open = &*format!("http://{}", listener.local_addr().unwrap());
        let closed = "http://127.0.0.1:1";
        for (urls, expected) in [
            ([vec![open], vec![open]], vec![Grade::Ok]),
            ([vec![open], vec![closed]], vec![Grade::Error]),
            ([vec![closed], vec![open]], vec![Grade::Error]),
            ([vec![open], vec![closed, open]], vec![Grade::Warning]),
            ([vec![closed], vec![closed]], vec![Grade::Warning; 2]),
        ] {
            let members = (1..).zip(urls).map(|(id, urls)| Member {
                id: NodeId::new(id),
                name: format!("n{id}"),
                peer_urls: urls.into_iter().map(str::to_owned).collect(),
            });
            let findings = grade(&join_all(members.map(dial)).await);
            assert_eq!(findings.iter().map(|finding| finding.grade).collect::<Vec<_>>(), expected);
            assert!(
                findings.iter().all(|finding| finding.grade == Grade::Ok || finding.text.contains(closed))
            );
        }
    }
}

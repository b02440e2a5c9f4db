//! The busiest keys, users and clients of all members.

use std::cmp::Reverse;

use bytes::Bytes;
use futures_util::future::join_all;
use lograft_proto::v1;
use lograft_service::{Error, Hit, Service, Top};

use super::auth::rate_limit;
use super::text_or_bytes;
use crate::call::Call;

impl Call {
    pub(crate) async fn top(self, _: v1::TopRequest) -> Result<v1::TopResponse, Error> {
        let status = self.service().admit_top(&self.context).await?;
        let others: Vec<_> =
            status.members.into_iter().filter(|member| member.id != status.header.node).collect();
        let fetched =
            join_all(others.iter().map(|member| self.front_end.peers.traffic(status.header, member.clone())))
                .await;
        let has_peer_keys = fetched.iter().flatten().any(|traffic| !traffic.keys.is_empty());
        let shows_keys = !has_peer_keys || self.service().can_authorize_peer_data().await;
        let service = self.service().clone();
        let may_read = self.service().may_read(&self.context);
        let rank = move || {
            let unreachable = others
                .into_iter()
                .zip(&fetched)
                .filter(|(_, fetched)| fetched.is_err())
                .map(|(member, _)| member.name)
                .collect();
            let mut rate_limits = rate_limit_rows(&service);
            for other in fetched.iter().flatten().flat_map(|traffic| &traffic.rate_limits) {
                let own =
                    rate_limits.iter_mut().find(|own| own.user == other.user && own.address == other.address);
                if let Some(own) = own {
                    own.refusals = own.refusals.saturating_add(other.refusals);
                }
            }
            rate_limits.sort_by_key(|limit| Reverse(limit.refusals));
            let hits: Vec<_> = fetched
                .into_iter()
                .flatten()
                .flat_map(|traffic| traffic.keys)
                .map(hit)
                .chain(service.traffic())
                .collect();
            let Top { keys, prefixes, users, clients } = Top::new(&hits, |keys| shows_keys && may_read(keys));
            let [keys, prefixes, users, clients] = [keys, prefixes, users, clients].map(top_rows);
            v1::TopResponse { keys, prefixes, users, clients, unreachable, rate_limits }
        };
        Ok(self.offload(usize::MAX, rank).await)
    }
}

/// Returns the rate limits with this node's refusals.
pub fn rate_limit_rows(service: &Service) -> Vec<v1::RateLimit> {
    let limits = service.rate_limiter().refusals().into_iter();
    limits.map(|(limit, refusals)| v1::RateLimit { refusals, ..rate_limit(&limit) }).collect()
}

/// Converts samples or a ranking.
pub fn top_rows(hits: Vec<Hit>) -> Vec<v1::TopRow> {
    let row = |Hit { name, is_prefix, user, client, counts: [reads, writes, events, queued] }| {
        let (name, name_bytes) = text_or_bytes(&name);
        v1::TopRow { name, name_bytes, is_prefix, reads, writes, events, queued, client, user }
    };
    hits.into_iter().map(row).collect()
}

fn hit(row: v1::TopRow) -> Hit {
    // The bound keeps the sums from overflowing.
    let counts = [row.reads, row.writes, row.events, row.queued].map(|count| count.min(u32::MAX.into()));
    Hit {
        name: Bytes::copy_from_slice(row.raw_name()),
        is_prefix: row.is_prefix,
        user: row.user,
        client: row.client,
        counts,
    }
}

//! Leases.

use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use lograft_proto::v1;
use lograft_service::{
    Error, KeptAlive, KeyTtl, LeaseInfo, LeaseStatus, ListedTtl, PageLimit, Reply, WriteOutcome, validate,
};
use lograft_types::LeaseId;

use super::{either, header, key_range, key_value, text_or_bytes};
use crate::call::Call;

impl Call {
    pub(crate) async fn grant(self, grant: v1::GrantRequest) -> Result<v1::GrantResponse, Error> {
        let v1::GrantRequest { ttl_ms, id, name, lock, lock_value } = grant;
        let reply =
            self.service().grant(&self.context, (id != 0).then(|| LeaseId::new(id)), ttl_ms, name).await?;
        let granted = v1::GrantResponse {
            header: header(reply.header),
            id: reply.value.get(),
            ttl_ms,
            ..Default::default()
        };
        if lock.is_empty() {
            return Ok(granted);
        }
        match self.service().join_queue(&self.context, &lock, reply.value, lock_value).await {
            Ok(Reply { header, value }) => Ok(v1::GrantResponse {
                lock_revision: Some(header.revision.get()),
                holds_lock: Some(value),
                ..granted
            }),
            Err(error) if error.outcome == Some(WriteOutcome::Unknown) => Err(error),
            // An error would tell the client that there is no lease either.
            Err(_) => Ok(granted),
        }
    }

    pub(crate) async fn revoke(self, revoke: v1::RevokeRequest) -> Result<v1::RevokeResponse, Error> {
        let reply = self.service().revoke(&self.context, LeaseId::new(revoke.id)).await?;
        Ok(v1::RevokeResponse { header: header(reply.header), deleted: reply.value })
    }

    pub(crate) async fn keep_alive(self, keep: v1::KeepAliveRequest) -> Result<v1::KeepAliveResponse, Error> {
        self.service().keep_alive(&self.context, LeaseId::new(keep.id)).await.map(kept_alive)
    }

    pub(crate) async fn keep_alive_stream(
        self,
        requests: BoxStream<'static, Result<v1::KeepAliveRequest, Error>>,
    ) -> Result<BoxStream<'static, Result<v1::KeepAliveResponse, Error>>, Error> {
        let lease = |keep: v1::KeepAliveRequest| {
            validate::lease(LeaseId::new(keep.id)).map(|()| LeaseId::new(keep.id))
        };
        let leases = requests.map(move |keep| lease(keep?)).boxed();
        Ok(self.service().keep_alive_stream(&self.context, leases).await?.map_ok(kept_alive).boxed())
    }

    pub(crate) async fn time_to_live(
        self,
        request: v1::TimeToLiveRequest,
    ) -> Result<v1::TimeToLiveResponse, Error> {
        let v1::TimeToLiveRequest { id, keys, start_after } = request;
        let reply =
            self.service().time_to_live(&self.context, LeaseId::new(id), keys.then_some(start_after)).await?;
        let LeaseStatus { time, keys } = reply.value;
        Ok(v1::TimeToLiveResponse {
            header: header(reply.header),
            id,
            ttl_ms: time.ttl_ms,
            left_ms: time.left_ms,
            kvs: keys.items.iter().map(key_value).collect(),
            more: keys.more,
        })
    }

    pub(crate) async fn key_ttl(self, request: v1::KeyTtlRequest) -> Result<v1::KeyTtlResponse, Error> {
        let key = either("key", (request.key, request.key_bytes))?;
        self.service().key_ttl(&self.context, key, false).await.map(key_ttl)
    }

    pub(crate) async fn list_ttls(self, list: v1::ListTtlsRequest) -> Result<v1::ListTtlsResponse, Error> {
        let prefix = (list.prefix, list.prefix_bytes);
        let range = key_range(prefix, (list.start, list.start_bytes), Default::default(), self.limits())?;
        let reply = self.service().list_ttls(&self.context, range).await?;
        let listed = |ListedTtl { key, lease, own }| {
            let (key, key_bytes) = text_or_bytes(&key);
            let (ttl_ms, left_ms) = own.map(|time| (time.ttl_ms, time.left_ms)).unzip();
            v1::ListedTtl { key, key_bytes, lease: lease.get(), ttl_ms, left_ms }
        };
        let keys = reply.value.items.into_iter().map(listed).collect();
        Ok(v1::ListTtlsResponse { header: header(reply.header), keys, more: reply.value.more })
    }

    pub(crate) async fn renew_key(self, request: v1::KeyTtlRequest) -> Result<v1::KeyTtlResponse, Error> {
        let key = either("key", (request.key, request.key_bytes))?;
        self.service().key_ttl(&self.context, key, true).await.map(key_ttl)
    }

    pub(crate) async fn leases(self, list: v1::LeaseListRequest) -> Result<v1::LeaseListResponse, Error> {
        let start_after = LeaseId::new(list.start_after);
        let mut reply = self
            .service()
            .leases(&self.context, start_after, PageLimit::new(list.limit, list.large_page))
            .await?;
        let mut times = Vec::new();
        if list.with_time_left {
            let leases: Vec<_> = reply.value.items.iter().map(|lease| lease.id).collect();
            times = self.service().times_left_ms(&self.context, &leases).await?;
            reply.value.more |= times.len() < leases.len();
            reply.value.items.truncate(times.len());
        }
        let mut times = times.into_iter();
        let info = |LeaseInfo { id, ttl_ms, owner, label, keys }| {
            let (name, granted_s) = label.map(|label| (label.name, label.since_s)).unwrap_or_default();
            v1::LeaseInfo {
                id: id.get(),
                ttl_ms,
                owner: owner.unwrap_or_default(),
                name,
                granted_s,
                keys: keys.map(|keys| keys as u64),
                left_ms: times.next(),
            }
        };
        let leases = reply.value.items.into_iter().map(info).collect();
        Ok(v1::LeaseListResponse { header: header(reply.header), leases, more: reply.value.more })
    }
}

fn kept_alive(reply: Reply<KeptAlive>) -> v1::KeepAliveResponse {
    v1::KeepAliveResponse {
        header: header(reply.header),
        id: reply.value.lease.get(),
        ttl_ms: reply.value.ttl_ms,
    }
}

fn key_ttl(reply: Reply<KeyTtl>) -> v1::KeyTtlResponse {
    let (time, renewable) = match reply.value {
        KeyTtl::Permanent => (None, false),
        KeyTtl::Own(time) => (Some(time), true),
        KeyTtl::Leased(time) => (Some(time), false),
    };
    v1::KeyTtlResponse {
        header: header(reply.header),
        ttl_ms: time.map(|time| time.ttl_ms),
        left_ms: time.map(|time| time.left_ms),
        renewable,
    }
}

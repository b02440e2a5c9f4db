//! The samples, events and slow requests that the members have recorded.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use lograft_kv::KeyRange;
use lograft_os::clock::unix_time_ms;
use lograft_proto::v1;
use lograft_service::{Error, Event, Recording, SAMPLE_INTERVAL_MS, Sample};
use lograft_telemetry::metrics::{Interval, SlowRequest, Stage};

use super::text_or_bytes;
use crate::call::Call;

impl Call {
    pub(crate) async fn samples(self, request: v1::SamplesRequest) -> Result<v1::SamplesResponse, Error> {
        let since_ms = request.since_time_ms;
        let (status, own) = self.service().recording(&self.context, since_ms).await?;
        let others =
            status.members.iter().filter(|member| member.id != status.header.node).map(async |member| {
                let fetched = self.front_end.peers.samples(status.header, member.clone(), since_ms).await;
                let samples = fetched.unwrap_or_else(|error| v1::NodeSamples { error, ..Default::default() });
                v1::NodeSamples { name: member.name.clone(), ..samples }
            });
        let mut nodes = join_all(others.collect::<Vec<_>>()).await;
        let has_peer_keys =
            nodes.iter().flat_map(|node| &node.slow_requests).any(|request| request.keys.is_some());
        let shows_keys = !has_peer_keys || self.service().can_authorize_peer_data().await;
        nodes.push(v1::NodeSamples { name: status.name, ..node_samples(own) });
        let may_read = self.service().may_read(&self.context);
        for request in nodes.iter_mut().flat_map(|node| &mut node.slow_requests) {
            request.keys.take_if(|keys| !shows_keys || !may_read(&range(keys)));
        }
        nodes.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(v1::SamplesResponse { now_ms: unix_time_ms(), interval_ms: SAMPLE_INTERVAL_MS, nodes })
    }
}

/// Converts a node's own recording. The result has no name.
pub fn node_samples(recording: Recording) -> v1::NodeSamples {
    let event = |Event { time_ms, is_problem, text }| v1::NodeEvent { time_ms, problem: is_problem, text };
    v1::NodeSamples {
        samples: recording.samples.into_iter().map(sample).collect(),
        events: recording.events.into_iter().map(event).collect(),
        slow_requests: recording.slow_requests.into_iter().map(slow_request).collect(),
        ..Default::default()
    }
}

fn sample(sample: Sample) -> v1::Sample {
    let Interval { reads, writes, stages } = sample.load;
    let observed = Stage::ALL.into_iter().zip(stages).filter(|(_, summary)| summary.count > 0);
    v1::Sample {
        time_ms: sample.time_ms,
        duration_us: micros(sample.duration),
        reads,
        writes: writes.count,
        write_p50_us: micros(writes.p50),
        write_p99_us: micros(writes.p99),
        stages: observed
            .map(|(stage, summary)| v1::StageSample {
                stage: stage.as_str().to_owned(),
                mean_us: micros(summary.mean),
                p99_us: micros(summary.p99),
            })
            .collect(),
        free_disk_bytes: sample.free_disk_bytes,
        memory_bytes: sample.memory_bytes,
    }
}

fn slow_request(request: SlowRequest) -> v1::SlowRequest {
    v1::SlowRequest {
        time_ms: request.time_ms,
        method: request.method.to_owned(),
        duration_us: micros(request.total),
        stage: request.stage.to_owned(),
        member: request.member.unwrap_or_default(),
        keys: request.keys.as_ref().map(keys),
        user: request.user.as_deref().unwrap_or_default().to_owned(),
        client: request.client.map(|client| client.to_string()).unwrap_or_default(),
    }
}

fn keys(range: &KeyRange) -> v1::Keys {
    let (from, from_bytes) = text_or_bytes(&range.start);
    let (to, to_bytes) = range.end.as_ref().map(text_or_bytes).unwrap_or_default();
    v1::Keys { from, to, from_bytes, to_bytes }
}

fn range(keys: &v1::Keys) -> KeyRange {
    KeyRange {
        start: Bytes::copy_from_slice(keys.raw_from()),
        end: Some(Bytes::copy_from_slice(keys.raw_to())).filter(|end| !end.is_empty()),
    }
}

pub(super) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

//! The notices for a slow disk under this host's Raft log, and for slow links to the servers.

use std::time::{Duration, Instant};

use blixard_cluster::latency::{RoundTrips, SlowSync, SyncTimes};
use blixard_model::types::NodeName;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

pub fn slow_disk(host: &NodeName, syncs: &SyncTimes) -> Option<Problem> {
    let finding = match syncs.slow(Instant::now())? {
        SlowSync::Pending(age) => format!("has not returned for {} s", age.as_secs()),
        SlowSync::Completed(took) => format!("took {:.1} s", took.as_secs_f32()),
    };
    Some(Problem::new(
        ProblemCode::DiskSlow,
        Subject::Host(host.as_str()),
        format!("the disk of {host} is slow: a sync of its Raft log {finding}"),
        format!("find the busiest VMs with `blixard top`, and look for disk errors in `journalctl -k` on {host}"),
    ))
}

pub fn slow_links(host: &NodeName, round_trips: &RoundTrips) -> Option<Problem> {
    let describe = |(server, time): (_, Option<Duration>)| match time {
        Some(time) => format!("to {server} takes {} ms", time.as_millis()),
        None => format!("to {server} fails"),
    };
    let links: Vec<_> = round_trips.slow().map(describe).collect();
    (!links.is_empty()).then(|| {
        Problem::new(
            ProblemCode::LinkSlow,
            Subject::Host(host.as_str()),
            format!("slow link: a round trip from {host} {}", links.join(", ")),
            "compare with `ping`, and look for a firewall, a saturated link or an overloaded host (`blixard top`)",
        )
    })
}

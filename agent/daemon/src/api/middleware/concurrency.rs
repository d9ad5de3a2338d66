//! Limits the concurrent user requests on one agent. Each may hold a process or a stream to another host.

use std::collections::BTreeMap;
use std::time::Duration;

use http_body_util::BodyExt as _;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;

/// Maximum open requests: in total, and per user. A connection between hosts has 64 streams, and root needs some.
const MAX_CALLS: (usize, usize) = (56, 32);
/// Maximum open streams of the web UI: in total, and per user. Each is also a call, so the rest remains for requests.
const MAX_WEB_STREAMS: (usize, usize) = (MAX_CALLS.0 - 8, MAX_CALLS.1 - 8);
/// Timeout for acquiring a permit. Requests queue because `blixard top` queries all hosts at once.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the open requests of each user.
#[derive(Clone, Default)]
pub(crate) struct RequestLimiter(watch::Sender<BTreeMap<String, usize>>);

/// A permit for one open request, released on drop.
pub(crate) struct Permit {
    limiter: RequestLimiter,
    user: String,
}

impl RequestLimiter {
    pub async fn acquire(&self, user: &str) -> Result<Permit, Status> {
        let mut changes = self.0.subscribe();
        let taken = async {
            while !self.0.send_if_modified(|open| try_acquire(open, user, MAX_CALLS.0, MAX_CALLS.1)) {
                changes.changed().await.expect("the limiter owns the sender");
            }
            Permit { limiter: self.clone(), user: user.to_owned() }
        };
        let (all, own) = MAX_CALLS;
        let refusal = |_| {
            format!(
                "too many open calls: this host allows {own} per user and {all} in total; hint: close web UI tabs, \
                 log streams or consoles"
            )
        };
        tokio::time::timeout(ACQUIRE_TIMEOUT, taken).await.map_err(refusal).map_err(Status::resource_exhausted)
    }
}

/// Counts the open streams of the web UI for each user.
#[derive(Clone, Default)]
pub(crate) struct WebStreamLimiter(RequestLimiter);

impl WebStreamLimiter {
    /// Never waits, because the other streams may stay open for hours.
    pub fn acquire(&self, user: &str) -> Result<Permit, Status> {
        let Self(limiter) = self;
        let (all, own) = MAX_WEB_STREAMS;
        if limiter.0.send_if_modified(|open| try_acquire(open, user, all, own)) {
            return Ok(Permit { limiter: limiter.clone(), user: user.to_owned() });
        }
        Err(Status::resource_exhausted(format!(
            "too many open windows, logs and consoles: this host allows {own} per user and {all} in total; hint: close \
             some of them"
        )))
    }
}

/// Counts one more request for `user` if the limits allow it, and returns whether they did.
fn try_acquire(open: &mut BTreeMap<String, usize>, user: &str, max_total: usize, max_own: usize) -> bool {
    let has_capacity = open.values().sum::<usize>() < max_total && open.get(user).is_none_or(|own| *own < max_own);
    if has_capacity {
        *open.entry(user.to_owned()).or_default() += 1;
    }
    has_capacity
}

impl Permit {
    /// Wraps a response body so that it holds this permit until it is dropped.
    pub fn attach_to(self, body: Body) -> Body {
        Body::new(body.map_frame(move |frame| {
            let _kept = &self;
            frame
        }))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limiter.0.send_modify(|open| {
            *open.get_mut(&self.user).expect("the permit was counted when it was acquired") -= 1;
            open.retain(|_, calls| *calls > 0);
        });
    }
}

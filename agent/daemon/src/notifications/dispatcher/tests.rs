use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::notifications::delivery::tests::{Received, receiver};
use crate::notifications::message::tests::origin;
use crate::notifications::message::{AlertStatus, MessageItem};

/// What became of two messages, about `first-0` and `second-0`.
struct Run {
    /// The titles that the receiver has accepted.
    accepted: Vec<String>,
    events: Vec<String>,
    /// The last problem that the status has shown.
    problem: String,
}

/// Delivers both messages to a receiver whose HTTP status depends on the number and the body of a request.
async fn deliver(status_of: impl Fn(usize, &str) -> u16 + Copy + Send + Sync + 'static) -> Run {
    let count = AtomicUsize::new(0);
    let respond = move |request: &Received| {
        (status_of(count.fetch_add(1, Ordering::SeqCst), &request.body), "the reason".to_owned())
    };
    let (url, mut requests) = receiver(respond).await;
    let dir = tempfile::tempdir().unwrap();
    let config = format!(
        "node = {{ name = 'alpha', data_dir = '{}' }}\ncluster.servers = ['alpha@127.0.0.1:7420']\n\
         notifications.targets.chat.webhook.url = '{url}'",
        dir.path().display()
    );
    let notifier = Notifier::new(&toml::from_str(&config).unwrap());
    for instance in ["first-0", "second-0"] {
        let problem = Problem::new(ProblemCode::InstanceDown, Subject::Instance(instance), "it is down", "");
        let message = NotificationMessage::new(AlertStatus::Firing, &origin(), 0, MessageItem::of(&problem));
        notifier.cluster.update(|ledger| ledger.enqueue(message, &notifier.target_names())).await;
    }
    let mut dispatcher = Dispatcher::default();
    let mut run = Run { accepted: Vec::new(), events: Vec::new(), problem: String::new() };
    while notifier.cluster.read(|ledger| !ledger.queue.is_empty()).await {
        assert!(requests.len() < 20, "the queue is blocked: {}", run.problem);
        dispatcher.start_due(&notifier, true, Instant::now() + MAX_RETRY_DELAY).await;
        run.events.extend(dispatcher.wait(&notifier, MAX_RETRY_DELAY).await.map(|event| event.description));
        run.problem = dispatcher.problems(&notifier).await.pop().map_or(run.problem, |problem| problem.message);
    }
    for (number, request) in std::iter::from_fn(|| requests.try_recv().ok()).enumerate() {
        if status_of(number, &request.body) == 200 {
            let body: serde_json::Value = serde_json::from_str(&request.body).unwrap();
            run.accepted.push(body["title"].as_str().unwrap().replace("[Blixard] ", ""));
        }
    }
    run
}

#[tokio::test]
async fn a_refused_message_becomes_a_notice_and_an_event_and_blocks_nothing() {
    for status in [400, 403, 406, 413, 422, 500] {
        let run = deliver(move |_, body| if body.contains("first-0") { status } else { 200 }).await;
        assert_eq!(run.accepted, ["notification-refused", "instance-down second-0"]);
        let expected = format!(
            "drop the notification \"[Blixard] instance-down first-0\" (it is down), which chat refused: \
             HTTP status {status}: the reason"
        );
        assert_eq!(run.events, [expected]);
    }
}

#[tokio::test]
async fn a_target_that_refuses_everything_loses_no_message() {
    for status in [400, 401, 403, 404, 429, 503] {
        let run = deliver(move |number, _| if number < 6 { status } else { 200 }).await;
        assert_eq!(run.accepted, ["instance-down first-0", "instance-down second-0"]);
        assert_eq!(run.problem, format!("alpha cannot notify chat (2 queued): HTTP status {status}: the reason"));
        assert!(run.events.is_empty());
    }
}

#[tokio::test]
async fn a_target_that_recovers_just_before_the_notice_loses_no_message() {
    let run = deliver(|number, _| if number == 0 { 400 } else { 200 }).await;
    assert_eq!(run.accepted, ["notification-refused", "instance-down first-0", "instance-down second-0"]);
    assert!(run.events.is_empty());
}

#[tokio::test]
async fn a_long_outage_of_the_target_loses_no_message() {
    for failures in [11, 12] {
        let run = deliver(move |number, _| if number < failures { 503 } else { 200 }).await;
        assert_eq!(run.accepted[run.accepted.len() - 2..], ["instance-down first-0", "instance-down second-0"]);
    }
}

//! Goal: a client on its caller's thread behaves like any other client, and never blocks that
//! thread for long.
//! Method: the mock cluster, the event loop and the test share one `LocalSet`.

use std::sync::mpsc;

use tandem_net::DialMode;
use tandem_protocol::time::{Span, Time};
use tokio::task::{JoinHandle, LocalSet, spawn_local, yield_now};

use super::*;
use crate::overload::detector::DialOutcome;

/// The operations that are started at once, and the limit of requests per turn of the event loop.
const BEGUN: usize = 2_000;
const TURN_MAX: usize = 256;

/// A client, and the task of its event loop.
fn local_client(cluster: &MockCluster) -> (Client, JoinHandle<()>) {
    let mock = cluster.clone();
    let options = ClientOptions { outstanding_max: BEGUN, ..options() };
    let transport = |events| Ok(MockTransport { cluster: mock, events });
    let (client, body) = Client::start_local(&options, 1, transport).expect("good options");
    (client, spawn_local(body))
}

fn on_this_thread(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    LocalSet::new().block_on(&runtime.expect("a runtime"), test);
}

#[test]
fn operations_complete_and_closing_stops_the_event_loop() {
    on_this_thread(async {
        let (client, running) = local_client(&MockCluster::default());
        let session = client.session();
        session.put("a", "1").await.expect("the mock cluster replies");
        let read = session.get("a").await.expect("the mock cluster replies");
        assert_eq!(read.item.expect("it was put").value, "1");
        client.close().await;
        running.await.expect("the event loop exits");
        let error = session.get("a").await.expect_err("the client is closed");
        assert!(error.is_surely_not_done(), "{error}");
    });
}

#[test]
fn only_a_response_resets_the_reported_wait() {
    on_this_thread(async {
        let (cluster, (sender, receiver)) = (MockCluster::default(), mpsc::channel());
        cluster.state().silent = true;
        let mock = cluster.clone();
        let transport = move |events: Events| {
            sender.send(events.overload.clone()).expect("the test listens");
            Ok(MockTransport { cluster: mock, events })
        };
        let (client, body) = Client::start_local(&options(), 1, transport).expect("good options");
        spawn_local(body);
        let overload = receiver.recv().expect("the transport was created");
        let dial_mode = |ms| {
            let now = Time(0) + Span::from_millis(ms);
            let mut overload = overload.borrow_mut();
            overload.on_dial_finished(now, DialMode::Quick, DialOutcome::Rejected);
            overload.on_dial_attempt(now, now)
        };
        let queued = |ms| DialMode::Queued { waited: Span::from_millis(ms) };
        assert_eq!(dial_mode(0), queued(20_000), "the bonus of a new client");
        let hasty = client.session().with_timeout(Duration::from_millis(20));
        hasty.get("a").await.expect_err("no reply arrives");
        assert_eq!(dial_mode(3_000), queued(23_000));
        cluster.state().silent = false;
        client.session().get("a").await.expect("the mock cluster replies");
        assert_eq!(dial_mode(4_000), queued(0));
    });
}

#[test]
fn dropping_the_event_loop_fails_operations_in_flight() {
    on_this_thread(async {
        let cluster = MockCluster::silent();
        let (client, running) = local_client(&cluster);
        let session = client.session();
        let write = session.begin(Operation::Put { key: "a".into(), value: "1".into() });
        while cluster.state().requests == 0 {
            yield_now().await;
        }
        running.abort();
        let error = write.await.expect_err("there are no more replies");
        assert_eq!(error, Error::Closed { what: "put \"a\"".to_owned(), sent: true });
    });
}

#[test]
fn the_event_loop_yields_between_batches_of_requests() {
    on_this_thread(async {
        let cluster = MockCluster::default();
        let (client, _running) = local_client(&cluster);
        let session = client.session();
        session.get("a").await.expect("the mock cluster replies");
        let get = |_| session.begin(Operation::Get { key: "a".into() });
        let reads: Vec<_> = (0..BEGUN).map(get).collect();
        let (mut seen, mut steps) = (cluster.state().requests, Vec::new());
        while seen <= BEGUN {
            yield_now().await;
            let requests = cluster.state().requests;
            steps.push(requests - seen);
            seen = requests;
        }
        assert!(steps.iter().all(|&step| step <= TURN_MAX), "{steps:?}");
        for read in reads {
            read.await.expect("the mock cluster replies");
        }
    });
}

//! Goal: the event loop connects handles, sessions and the transport correctly: results, retries
//! over broken links, shared links, cluster requests and shutdown.
//! Method: a mock transport acts as a cluster of one server and replies immediately. The test's
//! thread injects faults, and uses neither the network nor a runtime.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tandem_protocol::identity::{Identity, IdentityRole, META_ID};
use tandem_protocol::message::Rejection;
use tandem_protocol::types::{
    Configuration, Epoch, Incarnation, KeySet, LinkId, LossEpoch, Member, Op, Origin, Position,
    Record, Revision, ServerId, SessionId, ViewVersion, Written,
};
use tandem_protocol::view::{ServerEntry, SetEntry, SetState, View};
use tandem_protocol::wire;

use super::*;

mod local;

const S1: Member = Member { server: ServerId(1), incarnation: Incarnation(1) };
const SETS: u16 = 4;
const LOSS: LossEpoch = LossEpoch(0);

/// The mock cluster's data and injected faults.
#[derive(Default)]
struct State {
    records: BTreeMap<Bytes, (Bytes, Revision)>,
    op: u64,
    dials: Vec<IdentityRole>,
    /// The number of requests that were sent.
    requests: usize,
    /// Their IDs.
    ids: Vec<u64>,
    /// Which link carried each write, by session.
    carried: Vec<(SessionId, LinkId)>,
    origins: Vec<Origin>,
    /// Executes the next write, and breaks its link without replying.
    break_after_write: bool,
    /// Breaks the link of the next request before it arrives.
    break_before: bool,
    /// Drops all replies.
    silent: bool,
}

#[derive(Clone, Default)]
struct MockCluster(Arc<Mutex<State>>);

struct MockTransport {
    cluster: MockCluster,
    events: Events,
}

impl MockCluster {
    fn silent() -> MockCluster {
        MockCluster(Arc::new(Mutex::new(State { silent: true, ..State::default() })))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> Client {
        self.client_with(1).expect("a thread can be started")
    }

    fn client_with(&self, connections: u16) -> std::result::Result<Client, ConnectError> {
        let mock = self.clone();
        let transport = move |events| Ok(MockTransport { cluster: mock, events });
        Client::start(&ClientOptions { connections, ..options() }, transport)
    }
}

fn options() -> ClientOptions {
    let party = |role, id: &str| Identity { cluster: "tiny".to_owned(), role, id: id.to_owned() };
    let metaserver = Endpoint { identity: party(IdentityRole::Meta, META_ID), address: address(9) };
    ClientOptions {
        cluster: "tiny".to_owned(),
        endpoints: vec![Endpoint::server("tiny", ServerId(1), address(1)), metaserver.clone()],
        metaserver,
        authority: PathBuf::new(),
        certificate: PathBuf::new(),
        key: PathBuf::new(),
        limits: wire::Limits::default(),
        timeout: Duration::from_secs(10),
        outstanding_max: 8,
        connections: 1,
    }
}

fn address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

fn view() -> View {
    let mut view = View::unborn(Default::default(), SETS);
    view.version = ViewVersion(1);
    view.servers =
        vec![ServerEntry { id: S1.server, incarnation: S1.incarnation, workers: vec![address(1)] }];
    for set in 0..SETS {
        let configuration = Some(Configuration {
            loss_epoch: LOSS,
            epoch: Epoch(1),
            primary: S1,
            secondaries: Vec::new(),
        });
        view.sets[usize::from(set)] =
            SetEntry { set: KeySet(set), configuration, state: SetState::Available };
    }
    view
}

impl State {
    fn position(&self) -> Position {
        Position { loss_epoch: LOSS, epoch: Epoch(1), op: Op(self.op) }
    }

    fn execute(&mut self, request: &Request) -> Answer {
        if let Some(origin) = request.origin {
            let earlier = self.origins.iter().any(|it| it.number == origin.number);
            self.origins.push(origin);
            if earlier {
                return Answer::Written { position: self.position(), written: Written::Stored };
            }
        }
        let position = self.position();
        match &request.operation {
            Operation::Get { key } => match self.records.get(key).cloned() {
                Some((value, revision)) => Answer::Found { position, revision, value },
                None => Answer::Absent { position },
            },
            Operation::Put { key, value } | Operation::PutFor { key, value, .. } => {
                self.op += 1;
                let position = self.position();
                self.records.insert(key.clone(), (value.clone(), position.revision()));
                Answer::Written { position, written: Written::Stored }
            }
            Operation::Delete { key } => match self.records.remove(key) {
                Some(_) => Answer::Written { position, written: Written::Deleted },
                None => Answer::Absent { position },
            },
            Operation::Cas { key, .. } | Operation::CasFor { key, .. } => {
                let found = self.records.get(key).map(|(_, revision)| *revision);
                Answer::Mismatch { position, found }
            }
            Operation::Incr { by, .. } => {
                Answer::Written { position, written: Written::Counter(*by) }
            }
            Operation::Changes { .. } => {
                Answer::Rejected { position, reason: Rejection::ChangesForgotten }
            }
            Operation::Scan { set, prefix, after, items_max, .. } => {
                let mine = self.records.iter().filter(|(key, _)| {
                    tandem_protocol::placement::key_set(key, SETS) == *set
                        && key.starts_with(prefix)
                        && after.as_ref().is_none_or(|after| *key > after)
                });
                let mut records: Vec<Record> = mine
                    .map(|(key, (value, revision))| Record {
                        key: key.clone(),
                        value: value.clone(),
                        revision: *revision,
                    })
                    .collect();
                let more = records.len() > *items_max as usize;
                records.truncate(*items_max as usize);
                Answer::Page { position, records, more }
            }
        }
    }
}

impl Transport for MockTransport {
    fn dial(&mut self, link: LinkId, endpoint: &Endpoint, _: Option<Member>) {
        self.cluster.state().dials.push(endpoint.identity.role);
        let is_server = endpoint.identity.role == IdentityRole::Server;
        let peer = is_server.then_some(S1);
        let bases = vec![(KeySet(0), Revision { loss_epoch: LOSS, op: Op(0) })];
        self.events.push(Event::Up { link, peer, bases });
    }

    fn send(&mut self, link: LinkId, id: u64, request: &Request) {
        let mut state = self.cluster.state();
        state.requests += 1;
        state.ids.push(id);
        if state.silent {
            return;
        }
        if std::mem::take(&mut state.break_before) {
            return self.events.push(Event::Down { link, reason: "cut".to_owned() });
        }
        state.carried.extend(request.origin.map(|it| (it.session, link)));
        let answer = state.execute(request);
        if std::mem::take(&mut state.break_after_write) {
            self.events.push(Event::Down { link, reason: "cut".to_owned() });
        } else {
            self.events.push(Event::Answer { link, id, answer });
        }
    }

    fn ask(&mut self, link: LinkId, id: u64, request: &MetaRequest) {
        let answer = match request {
            MetaRequest::View => MetaAnswer::View(view()),
            MetaRequest::Status => MetaAnswer::Status(Box::default()),
            MetaRequest::Space => MetaAnswer::Space(Vec::new()),
            MetaRequest::Revive { .. }
            | MetaRequest::Fence { .. }
            | MetaRequest::StopCluster { .. }
            | MetaRequest::OwnSpace => {
                self.events.push(Event::Down { link, reason: "cut".to_owned() });
                return;
            }
        };
        self.events.push(Event::MetaAnswer { link, id, answer });
    }

    async fn shutdown(&mut self) {}
}

#[test]
fn operations_give_typed_answers_with_positions() {
    let client = MockCluster::default().client();
    let session = client.session();
    let written = block_on(session.put("a", "1")).expect("the cluster is healthy");
    assert_eq!(written.revision().op, Op(1));
    let read = block_on(session.get("a")).expect("the cluster is healthy");
    let item = Item { value: Bytes::from("1"), revision: written.revision() };
    assert_eq!((read.position, read.item), (written.position, Some(item)));
    let found = block_on(session.cas("a", Expect::Absent, None)).expect("the cluster is healthy");
    let revision = Some(written.revision());
    assert_eq!(found, CasAnswer::Mismatch { position: written.position, found: revision });
    assert_eq!(block_on(session.incr("n", 3)).expect("the cluster is healthy").value, 3);
    assert!(block_on(session.delete("a")).expect("the cluster is healthy").existed);
    assert!(!block_on(session.delete("a")).expect("the cluster is healthy").existed);
    assert_eq!(block_on(session.get("a")).expect("the cluster is healthy").item, None);
}

#[test]
fn a_write_is_retried_with_the_same_origin() {
    let cluster = MockCluster::default();
    cluster.state().break_after_write = true;
    let client = cluster.client();
    block_on(client.session().put("a", "1")).expect("the retry succeeds");
    let state = cluster.state();
    assert_eq!((state.op, state.origins.len()), (1, 2));
    assert_eq!(state.origins[0].number, state.origins[1].number);
    assert_eq!(state.origins[0].base, state.origins[1].base);
}

#[test]
fn a_lock_that_others_hold_is_no_error_after_a_broken_link() {
    let cluster = MockCluster::default();
    let session = cluster.client().session();
    let take = || block_on(session.try_lock("lock", "me", Duration::from_secs(60)));
    cluster.state().break_before = true;
    let plain = block_on(session.cas("lock", Expect::Absent, None));
    assert!(plain.is_err_and(|it| it.is_retry_unmet()));
    cluster.state().break_before = true;
    assert!(take().expect("it was taken").is_none());
    // The mock cluster fails every condition, except in a retried write.
    cluster.state().break_after_write = true;
    let mut lock = take().expect("the retry succeeds").expect("it is held");
    cluster.state().break_before = true;
    assert!(!block_on(lock.renew()).expect("it is lost"));
    cluster.state().break_before = true;
    block_on(lock.release()).expect("it is not held");
}

#[test]
fn an_equal_value_does_not_prove_that_an_unanswered_attempt_acquired_the_lock() {
    let cluster = MockCluster::default();
    let session = cluster.client().session();
    block_on(session.put("lock", "primary")).expect("the cluster is healthy");
    cluster.state().break_before = true;
    let taken = block_on(session.try_lock("lock", "primary", Duration::from_secs(60)));
    assert!(taken.expect("the retry is answered").is_none());
}

#[test]
fn sessions_share_one_link_and_have_ids_of_their_own() {
    let cluster = MockCluster::default();
    let client = cluster.client();
    let sessions = [client.session(), client.session(), cluster.client().session()];
    for session in &sessions {
        block_on(session.put("a", "1")).expect("the cluster is healthy");
    }
    let state = cluster.state();
    let mut ids: Vec<SessionId> = state.origins.iter().map(|it| it.session).collect();
    ids.sort();
    ids.dedup();
    assert_eq!(ids.len(), 3);
    // Each of the two clients dials the server, and the metaserver if it began there.
    assert!(state.dials.len() <= 4, "{:?}", state.dials);
}

#[test]
fn sessions_reuse_slots_but_neither_request_ids_nor_session_ids() {
    const SESSIONS: usize = 100;
    let cluster = MockCluster::default();
    let client = cluster.client();
    for _ in 0..SESSIONS {
        let session = client.session();
        // The previous session may close in the turn in which this one opens.
        assert!(session.slot().0 < 3, "{:?}", session.slot());
        block_on(session.put("a", "1")).expect("the cluster is healthy");
    }
    let state = cluster.state();
    assert_eq!(BTreeSet::from_iter(&state.ids).len(), state.ids.len());
    assert_eq!(BTreeSet::from_iter(state.origins.iter().map(|it| it.session)).len(), SESSIONS);
}

impl State {
    fn server_dials(&self) -> usize {
        self.dials.iter().filter(|it| **it == IdentityRole::Server).count()
    }
}

/// Writes from each session in turn, and returns the link that carried each write.
fn links_of(cluster: &MockCluster, sessions: &[Session]) -> Vec<LinkId> {
    cluster.state().carried.clear();
    for session in sessions {
        block_on(session.put("a", "1")).expect("the cluster is healthy");
    }
    cluster.state().carried.iter().map(|(_, link)| *link).collect()
}

#[test]
fn sessions_spread_over_as_many_connections_as_the_options_say() {
    for (connections, dials) in [(1, 1), (2, 2), (3, 3), (9, 6)] {
        let cluster = MockCluster::default();
        let client = cluster.client_with(connections).expect("the connection count is valid");
        let sessions: Vec<Session> = (0..6).map(|_| client.session()).collect();
        let links = links_of(&cluster, &sessions);
        for (number, link) in links.iter().enumerate() {
            let same = links[number % usize::from(connections)];
            assert_eq!(*link, same, "session {number} of {connections} connections: {links:?}");
        }
        assert_eq!(cluster.state().server_dials(), dials, "{connections} connections");
        assert_eq!(links_of(&cluster, &sessions), links, "a session keeps its connection");
    }
}

#[test]
fn a_broken_connection_disturbs_its_own_sessions_only() {
    let cluster = MockCluster::default();
    let client = cluster.client_with(2).expect("a client of two connections");
    let sessions: Vec<Session> = (0..4).map(|_| client.session()).collect();
    let before = links_of(&cluster, &sessions);
    cluster.state().break_after_write = true;
    block_on(sessions[0].put("a", "1")).expect("the retry succeeds");
    let after = links_of(&cluster, &sessions);
    assert_ne!(before[0], after[0], "its own is dialled again");
    assert_eq!((before[1], before[3]), (after[1], after[3]), "the other is unaffected");
    assert_eq!(after[0], after[2], "and is shared as before");
    assert_eq!(cluster.state().server_dials(), 3);
}

#[test]
fn invalid_connection_counts_are_refused() {
    for asked in [0, CONNECTIONS_MAX + 1] {
        let error = MockCluster::default().client_with(asked).err().expect("it is refused");
        assert_eq!(error, ConnectError::Connections { asked });
        assert!(error.to_string().contains("between 1 and 1024"), "{error}");
    }
    MockCluster::default().client_with(CONNECTIONS_MAX).expect("the maximum is allowed");
}

#[test]
fn a_scan_merges_the_key_sets_in_the_order_of_keys() {
    let client = MockCluster::default().client();
    let session = client.session();
    let keys: Vec<String> = (0..50).map(|number| format!("p/{number:02}")).collect();
    for key in keys.iter().rev().chain([&"q".to_owned()]) {
        block_on(session.put(key.clone(), "v")).expect("the cluster is healthy");
    }
    let options = ScanOptions { page_items_max: 3, ..ScanOptions::default() };
    let mut scan = session.scan("p/", options);
    let mut found = Vec::new();
    while let Some(record) = block_on(scan.next()).expect("the cluster is healthy") {
        found.push(String::from_utf8_lossy(&record.key).into_owned());
    }
    assert_eq!(found, keys);
}

#[test]
fn a_batch_larger_than_the_session_s_limit_is_done_in_order() {
    let client = MockCluster::default().client();
    let operations =
        (0..100).map(|number| Operation::Incr { key: Bytes::from("n"), by: number }).collect();
    let results = block_on(client.session().batch(operations));
    assert_eq!(results.len(), 100);
    assert!(results.iter().all(Result::is_ok), "none is refused for being too many");
}

/// Waits for all operations in flight.
fn ended(pipeline: &mut Pipeline) -> BTreeMap<u64, Result<Answer>> {
    let (mut all, mut batch) = (BTreeMap::new(), Vec::new());
    while pipeline.in_flight() > 0 {
        block_on(pipeline.next_batch(&mut batch));
        for (tag, result) in batch.drain(..) {
            assert!(all.insert(tag, result).is_none(), "an operation completes once");
        }
    }
    all
}

fn put(number: u64) -> Operation {
    Operation::Put { key: format!("{number}").into(), value: format!("v{number}").into() }
}

#[test]
fn pipelined_operations_complete_with_their_tags() {
    let client = MockCluster::default().client();
    let session = client.session();
    let mut pipeline = session.pipeline();
    for round in 0..100 {
        for number in 0..8 {
            pipeline.submit(put(8 * round + number), number);
        }
        assert_eq!(pipeline.in_flight(), 8);
        let all = ended(&mut pipeline);
        assert!(all.keys().copied().eq(0..8), "{all:?}");
        assert!(all.values().all(|it| matches!(it, Ok(Answer::Written { .. }))), "{all:?}");
    }
    for number in 0..8 {
        let key = format!("{}", 100 * number).into();
        pipeline.submit(Operation::Get { key }, 1_000 + 100 * number);
    }
    for (tag, result) in ended(&mut pipeline) {
        let Ok(Answer::Found { value, .. }) = result else { panic!("{tag}: {result:?}") };
        assert_eq!(value, format!("v{}", tag - 1_000));
    }
    block_on(pipeline.next_batch(&mut Vec::new()));
}

#[test]
fn pipelined_operations_beyond_the_limit_are_refused() {
    let client = MockCluster::silent().client();
    let session = client.session().with_timeout(Duration::from_millis(50));
    let mut pipeline = session.pipeline();
    (0..20).for_each(|number| pipeline.submit(put(number), number));
    let all = ended(&mut pipeline);
    let outstanding_max = 8;
    for (tag, result) in all {
        let error = result.expect_err("there is no reply");
        if tag < outstanding_max {
            assert!(!error.is_surely_not_done(), "{tag}: {error}");
        } else {
            let why = NotDone::TooMany { outstanding_max: 8 };
            assert_eq!(error, Error::NotDone { what: format!("put \"{tag}\""), why });
        }
    }
}

#[test]
fn closing_fails_pipelined_operations() {
    let client = MockCluster::silent().client();
    let mut pipeline = client.session().pipeline();
    pipeline.submit(put(1), 1);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(pipeline.poll_done(&mut context, &mut Vec::new()).is_pending());
    block_on(client.view(Duration::from_secs(10))).expect("the view is available");
    let waits = std::thread::spawn(move || {
        let all = ended(&mut pipeline);
        (all, pipeline)
    });
    block_on(client.close());
    let (all, mut pipeline) = waits.join().expect("the thread does not panic");
    let closed = |number: u64| Error::Closed { what: format!("put \"{number}\""), sent: true };
    assert_eq!(all, BTreeMap::from([(1, Err(closed(1)))]));
    pipeline.submit(put(2), 2);
    pipeline.submit(Operation::Get { key: Bytes::from("3") }, 3);
    let all = ended(&mut pipeline);
    assert_eq!(all[&2], Err(closed(2)));
    assert!(all[&3].as_ref().is_err_and(Error::is_surely_not_done));
}

#[test]
fn a_pipeline_may_be_dropped_with_operations_in_flight() {
    let cluster = MockCluster::default();
    let client = cluster.client();
    let session = client.session();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    for number in 0..4 {
        let mut pipeline = session.pipeline();
        pipeline.submit(put(number), 0);
        let _ = pipeline.poll_done(&mut context, &mut Vec::new());
        pipeline.submit(put(100 + number), 1);
    }
    let read = block_on(session.get("3")).expect("the session still works");
    assert!(read.item.is_some(), "a request that was sent is applied");
    let read = block_on(session.get("103")).expect("the session still works");
    assert!(read.item.is_none(), "a request that was not sent is not applied");
}

#[test]
fn a_timeout_fails_reads_and_leaves_writes_unknown() {
    let client = MockCluster::silent().client();
    let session = client.session().with_timeout(Duration::from_millis(50));
    let read = block_on(session.get("a")).expect_err("there is no reply");
    assert!(read.is_surely_not_done(), "{read}");
    let write = block_on(session.put("a", "1")).expect_err("there is no reply");
    assert!(!write.is_surely_not_done(), "{write}");
    assert!(write.to_string().starts_with("put \"a\" has an unknown outcome"));
}

#[test]
fn non_idempotent_cluster_requests_are_sent_once() {
    let client = MockCluster::default().client();
    let timeout = Duration::from_secs(10);
    let status = block_on(client.ask(MetaRequest::Status, timeout));
    assert!(matches!(status, Ok(MetaAnswer::Status(_))));
    let fence = block_on(client.ask(MetaRequest::Fence { member: S1 }, timeout));
    assert_eq!(fence, Err(AskError::Unknown { reason: "cut".to_owned() }));
}

#[test]
fn closing_fails_operations_in_flight() {
    let client = MockCluster::silent().client();
    let session = client.session();
    let write = std::thread::spawn({
        let session = session.clone();
        move || block_on(session.put("a", "1"))
    });
    block_on(client.view(Duration::from_secs(10))).expect("the view is available");
    block_on(client.close());
    let error = write.join().expect("the thread does not panic").expect_err("the client is closed");
    assert_eq!(error, Error::Closed { what: "put \"a\"".to_owned(), sent: true });
    let error = block_on(session.get("a")).expect_err("the client is closed");
    assert!(error.is_surely_not_done());
}

#[test]
fn errors_name_the_cause_and_the_remedy() {
    let why = NotDone::Refused(Refusal::Lost);
    let error = Error::NotDone { what: "get \"a\"".to_owned(), why };
    assert!(error.to_string().contains("get \"a\" failed with no effect"));
    assert!(error.to_string().contains("all replicas of the key set are lost"));
}

//! Typed commands, and their old encoding.
//!
//! Goal: every operation has the same result and the same metric in both encodings, and a write is
//! applied once even if its attempts use different encodings.
//! Method: a client that does not announce `FEATURE_COMMANDS`, so that both it and the server use
//! the old encoding; and hand-made attempts with one origin on two connections.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tandem::client::{
    Action, Client, Commit, ErrorKind, Only, ScanOptions, Session, Ttl, Update, UpdateAnswer,
    WatchEvent, WatchFrom, WriteTo, block_on,
};
use tandem_local::{CLIENT, on_this_thread};
use tandem_net::{
    CloseReason, EndpointOptions, FrameHandler, QuicEndpoint, StreamLane, TlsCredentials,
};
use tandem_protocol::message::{
    AckLevel, Command, FEATURE_COMMANDS, FEATURES, Hello, Reply, Request,
};
use tandem_protocol::types::{Origin, RequestNumber, Revision, SessionId, Written};
use tandem_protocol::wire::compat;
use tandem_protocol::wire::{self, Frame, FrameBuf};
use tokio::sync::mpsc;

use crate::cluster::harness::metrics::metric;
use crate::cluster::harness::{TestCluster, one_server};
use crate::cluster::monitoring::start_monitored;

const TTL: Duration = Duration::from_secs(3_600);
const APPEND: Update = Update { only: Only::Always, action: Action::Append };

/// Runs each operation that the old encoding represents as another.
async fn run_operations(session: &Session, prefix: &'static str) -> anyhow::Result<()> {
    let (a, b) = (format!("{prefix}a"), format!("{prefix}b"));
    let mut watch = session.watch(prefix, WatchFrom::Now);
    watch.ready().await?;
    session.with_writes(WriteTo::Primary).put_with_ttl(a.clone(), "one", TTL).await?;
    let event = watch.next().await?;
    assert!(
        matches!(&event, WatchEvent::Changed { key, value: Some(value), lifetime: Some(_), .. }
            if *key == a && value == "one"),
        "{event:?}"
    );

    let appended = session.update(a.clone(), &APPEND, "!").await?;
    assert!(matches!(appended, UpdateAnswer::Done { result: 4, .. }), "{appended:?}");
    let check = Update { only: Only::Present, action: Action::Check };
    assert!(matches!(session.update(a.clone(), &check, "").await?, UpdateAnswer::Done { .. }));
    assert!(matches!(session.update(b.clone(), &check, "").await?, UpdateAnswer::Unmet { .. }));
    let read = session.get_with_ttl(a.clone()).await?;
    assert!(read.item.is_some_and(|it| it.value == "one!") && read.expires_in > Some(TTL / 2));
    let stat = session.stat(a.clone()).await?;
    assert!(stat.length == Some(4) && stat.expires_in > Some(TTL / 2), "{stat:?}");

    let mut transaction = session.transaction();
    transaction.delete(a).await?;
    transaction.put(b.clone(), "two", Ttl::Endless).await?;
    assert!(matches!(transaction.commit().await?, Commit::Done { position: Some(_) }));
    let first = session.scan_keys(prefix, ScanOptions::default()).next().await?;
    assert!(first.is_some_and(|it| it.key == b && it.value.is_empty()));

    let error = session.put(vec![b'k'; 1_025], "").await.expect_err("the key is too large");
    assert_eq!((error.kind(), error.size_limit()), (ErrorKind::KeyTooLarge, Some(1_024)));
    Ok(())
}

#[test]
fn each_operation_has_its_own_result_and_metric_in_both_encodings() {
    let (cluster, _, port) = start_monitored(one_server(1));
    let count = |name: &str| {
        let series = format!("tandem_requests_total{{operation=\"{name}\"}}");
        metric(port + 1, &series).expect("the server exports every label")
    };
    let names = ["get_with_ttl", "stat", "update", "transaction", "watch", "scan", "put"];
    for (prefix, hidden) in [("typed/", 0), ("old/", FEATURE_COMMANDS)] {
        let before = names.map(count);
        let builder = Client::builder(cluster.config(), CLIENT).expect("the client is listed");
        let client = builder.without_features(hidden).connect().expect("the options are valid");
        block_on(run_operations(&client.session(), prefix)).expect("the server is up");
        block_on(client.close());
        for (name, before) in names.into_iter().zip(before) {
            assert!(count(name) > before, "no {name} was counted for {prefix}");
        }
        assert_eq!(["cas", "get"].map(count), [0.0; 2], "{prefix}");
    }
}

/// Forwards the frames of a connection.
struct Forward(mpsc::Sender<FrameBuf>);

impl FrameHandler for Forward {
    fn on_frame(&mut self, _: StreamLane, frame: Frame<'_>) -> Result<(), CloseReason> {
        self.0.try_send(frame.into()).map_err(|_| CloseReason::Done)
    }

    fn on_datagram(&mut self, _: Frame<'_>) -> Result<(), CloseReason> {
        Err(CloseReason::ProtocolViolation("a client is sent no datagrams"))
    }

    fn on_batch_end(&mut self) {}
}

/// Sends one attempt on a new connection that announces `features`.
async fn attempt(cluster: &TestCluster, features: u64, request: &Request) -> anyhow::Result<Reply> {
    let (config, is_typed) = (cluster.config(), features & FEATURE_COMMANDS != 0);
    let files = config.credential_files(&config.client_or_admin(CLIENT).expect("it is listed"));
    let credentials =
        Arc::new(TlsCredentials::load(&config.ca_file(), &files.certificate, &files.key)?);
    let local = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let endpoint = QuicEndpoint::bind(local, credentials, EndpointOptions::default())?;
    let (server, hello) = (&config.servers()[0], Hello { features, ..wire::client_hello(None) });
    let connection =
        endpoint.dial(server.advertise[0], &config.server_identity(server.id), hello).await?;
    let (sender, mut frames) = mpsc::channel(1);
    tokio::task::spawn_local(connection.clone().run(Forward(sender)));
    let old = compat::downgrade_request(request).expect("it is supported");
    connection.send(StreamLane::Control, |buffer, limits| {
        if is_typed {
            wire::encode_command(buffer, limits, 1, request)
        } else {
            compat::encode_request(buffer, limits, 1, &old)
        }
    })?;
    let frame = frames.recv().await.expect("the server replies");
    endpoint.shutdown().await;
    Ok(if is_typed {
        wire::decode_reply(&frame)?
    } else {
        compat::upgrade_answer(
            compat::decode_answer(&frame)?,
            Some(&request.command),
            AckLevel::Every,
        )
    })
}

#[test]
fn a_retry_in_the_other_encoding_is_deduplicated() {
    let (cluster, client) = TestCluster::start_with_client(&one_server(1));
    let (session, old) = (client.session(), FEATURES & !FEATURE_COMMANDS);
    block_on(session.put("key", "")).expect("the server is up");
    for (number, first, second) in [(1, old, FEATURES), (2, FEATURES, old)] {
        let (length, number) = (Written::Counter(number as i64), RequestNumber(number));
        let base = Revision::default();
        let origin = Some(Origin { session: SessionId(7), number, answered_below: number, base });
        let request =
            Request { origin, ..Request::new(Command::update("key".into(), APPEND, "x".into())) };
        let [first, second] = [first, second].map(|features| {
            on_this_thread(attempt(&cluster, features, &request)).expect("the server is up")
        });
        assert!(matches!(first, Reply::Written { written, .. } if written == length), "{first:?}");
        assert_eq!(second, first);
    }
    let item = block_on(session.get("key")).expect("the server is up").item;
    assert_eq!(item.expect("the key exists").value, "xx");
}

//! Collections in the library and on the command line.
//!
//! Goal: the typed API works alone and in transactions, and no reader of strings, old or new,
//! gets a collection's header as a value.
//! Method: one server, a list that is large enough to have pages, and a client that does not
//! announce `FEATURE_COMMANDS`.

use std::time::Duration;

use tandem::client::collections::{StreamId, StreamIdRange};
use tandem::client::{
    Client, Error, ErrorKind, KeySet, ScanOptions, Session, ValueKind, WatchEvent, WatchFrom,
    block_on,
};
use tandem_local::CLIENT;
use tandem_protocol::message::FEATURE_COMMANDS;

use crate::cluster::harness::{Finished, RECOVERY_TIMEOUT, TestCluster, one_server};

fn start() -> (TestCluster, Client) {
    TestCluster::start_with_client(&one_server(1))
}

fn run(future: impl Future<Output = anyhow::Result<()>> + Send) {
    block_on(future).unwrap_or_else(|error| panic!("{error:#}"));
}

fn failure<T>(result: Result<T, Error>) -> Option<ErrorKind> {
    result.err().map(|it| it.kind())
}

async fn use_lists_and_sets(session: &Session) -> anyhow::Result<()> {
    let list = session.list("list");
    assert_eq!(list.push_back(["b", "c", "b"]).await?, 3);
    assert_eq!(list.push_front(["a"]).await?, 4);
    assert!(list.set(2, "C").await? && !list.set(4, "x").await?);
    assert_eq!(list.remove("b", 1).await?, 1);
    assert_eq!(list.range(0, -1).await?, ["a", "C", "b"]);
    assert_eq!((list.pop_back().await?, list.get(2).await?), (Some("b".into()), None));

    let moved = session.transact(async |transaction| {
        let element = transaction.list("list").pop_front().await?;
        transaction.set("set").add(element).await?;
        transaction.set("set").contains("a").await
    });
    assert!(moved.await?);
    assert_eq!(session.set("set").members().await?, ["a"]);
    assert_eq!(session.set("set").pop().await?, Some("a".into()));
    assert_eq!(session.describe("set").await?, None);
    let queue = session.list("queue");
    assert_eq!(queue.pop_front_within(Duration::from_millis(10)).await?, None);
    let (popped, pushed) =
        tokio::join!(queue.pop_front_within(Duration::MAX), queue.push_back(["job"]));
    assert_eq!((popped?, pushed?), (Some("job".into()), 1));
    let wrong = session.hash("list").len().await.expect_err("it is a list");
    assert_eq!(wrong.found_type(), Some(ValueKind::List));
    Ok(())
}

async fn use_hashes_and_sorted_sets(session: &Session) -> anyhow::Result<()> {
    let hash = session.hash("hash");
    assert_eq!(hash.put_many([("name", "Ann"), ("visits", "1")]).await?, 2);
    assert!(!hash.put_if_absent("name", "Bob").await?);
    assert_eq!((hash.incr("visits", 2).await?, hash.get("name").await?), (3, Some("Ann".into())));
    assert_eq!(failure(hash.incr("name", 1).await), Some(ErrorKind::NotANumber));

    let scores = session.sorted_set("scores");
    assert_eq!(scores.add([("a", 3.0), ("b", 1.0), ("c", 2.0)]).await?, 3);
    assert_eq!((scores.rank("a").await?, scores.count(..3.0).await?), (Some(2), 2));
    assert_eq!(scores.range_by_score(2.0.., 1).await?[0].member, "c");
    assert_eq!(scores.pop_max().await?.map(|it| it.score), Some(3.0));
    assert_eq!(failure(scores.add([("d", f64::NAN)]).await), Some(ErrorKind::NotANumber));
    Ok(())
}

async fn use_streams(session: &Session) -> anyhow::Result<()> {
    let stream = session.stream("stream");
    assert_eq!(stream.read_group("group", "one", 1).await?, None);
    assert!(stream.create_group("group", None).await?);
    let id = stream.add([("kind", "login")]).await?;
    let entries = stream.range(StreamIdRange::ALL, 10).await?;
    assert_eq!(Vec::from_iter(entries.iter().map(|it| it.id)), [id]);
    assert_eq!(stream.read_group("group", "one", 10).await?, Some(entries.clone()));
    let claimed = stream.claim("group", "two", Duration::ZERO, StreamId::ZERO, 10).await?;
    assert_eq!(claimed, Some((StreamId::ZERO, entries)));
    assert_eq!((stream.acknowledge("group", [id]).await?, stream.trim(0).await?), (1, 1));
    Ok(())
}

#[test]
fn the_library_and_the_command_line_use_every_type() {
    let (cluster, client) = start();
    let session = client.session().with_timeout(RECOVERY_TIMEOUT);
    run(use_lists_and_sets(&session));
    run(use_hashes_and_sorted_sets(&session));
    run(use_streams(&session));
    for (line, code, expected) in [
        ("lists push list -1 z", 0, "3\n"),
        ("lists get list -2 -1", 0, "-1\nz\n"),
        ("lists pop none", 1, "key not found"),
        ("hashes get hash visits -o json", 0, "{\"value\":\"3\"}\n"),
        ("zsets add scores -inf d", 0, "1\n"),
        ("zsets get scores 0 1", 0, "d\t-inf\nb\t1\n"),
        ("sets add set a b a", 0, "2\n"),
        ("stat hash", 0, "hash, 2 elements"),
        ("get scores", 5, "holds a zset; read it with `tandem zsets get`"),
        ("scan l", 0, "list\t\t(list)\n"),
        ("watch hash --state --limit 1", 0, "present\thash\t\t(hash)\n"),
        ("count", 0, "5\n"),
    ] {
        let mut command = cluster.client(CLIENT);
        command.args(["--timeout", "30s"]).args(line.split(' '));
        let text = Finished::run(&mut command).assert_code(code).text();
        assert!(text.contains(expected), "{line}: {text}");
    }
}

#[test]
fn a_reader_of_strings_never_gets_a_header() {
    let (cluster, client) = start();
    let builder = Client::builder(cluster.config(), CLIENT).expect("the client is listed");
    let old_client = builder.without_features(FEATURE_COMMANDS).connect().expect("it is valid");
    let [session, old] =
        [&client, &old_client].map(|it| it.session().with_timeout(RECOVERY_TIMEOUT));
    run(async {
        let [mut watch, mut old_watch] = [&session, &old].map(|it| it.watch("", WatchFrom::Now));
        watch.ready().await?;
        old_watch.ready().await?;
        session.list("list").push_back((0..200).map(|it| it.to_string())).await?;
        let event = watch.next().await?;
        assert!(matches!(event, WatchEvent::CollectionChanged { kind: ValueKind::List, .. }));
        let found = session.describe("list").await?.expect("it exists");
        assert_eq!((found.kind, found.length), (ValueKind::List, 200));

        let options = ScanOptions::default;
        for (reader, kind) in [(&session, ErrorKind::WrongType), (&old, ErrorKind::Unsupported)] {
            assert_eq!(failure(reader.get("list").await), Some(kind));
            assert_eq!(failure(reader.get_with_ttl("list").await), Some(kind));
            assert_eq!(failure(reader.incr("list", 1).await), Some(kind));
            assert_eq!(failure(reader.scan("", options()).next().await), Some(kind));
            assert_eq!(failure(reader.snapshot(KeySet(0)).next().await), Some(kind));
            let mut keys = reader.scan_keys("", options());
            assert_eq!(keys.next().await?.map(|it| it.key), Some("list".into()));
            assert_eq!(keys.next().await?, None, "pages are not keys");
        }
        assert_eq!(failure(old.stat("list").await), Some(ErrorKind::Unsupported));
        assert_eq!(failure(old_watch.next().await), Some(ErrorKind::Unsupported));

        let mut scan = session.scan("", options());
        assert_eq!(failure(scan.next().await), Some(ErrorKind::WrongType));
        let found = scan.next_key().await?.expect("the scan has stopped at the list");
        assert!(found.kind == ValueKind::List && found.value.is_empty(), "{found:?}");
        old.delete("list").await?;
        assert!(matches!(watch.next().await?, WatchEvent::Changed { value: None, .. }));
        Ok(())
    });
}

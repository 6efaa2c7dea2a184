//! Values that exceed a row (rule 63), in the Rust client and in the commands that move data.
//!
//! Goal: they are read and written like short ones, and arrive complete in another cluster.
//! Method: write them with the client, move them, and compare the exports of both sides.

use std::fs;

use tandem::client::{
    CasAnswer, ErrorKind, Expect, ScanOptions, Session, Ttl, Value, ValueKind, WatchEvent,
    WatchFrom, block_on,
};

use super::collections::{content, export};
use super::full_backups::done;
use crate::cluster::harness::{RECOVERY_TIMEOUT, TestCluster, one_server, path_text};

fn start() -> (TestCluster, Session) {
    let (cluster, client) =
        TestCluster::start_with_client(&one_server(2).with_paged_values("64KiB", "6MiB"));
    (cluster, client.session().with_timeout(RECOVERY_TIMEOUT))
}

fn value(length: usize) -> Value {
    (0..length / 8).map(|index| format!("{index:08}")).collect::<String>().into()
}

#[test]
fn the_client_reads_and_writes_long_values() -> Result<(), tandem::client::Error> {
    let (_cluster, session) = start();
    let (long, longer) = (value(200_000), value(5 << 20));
    block_on(async {
        let mut watch = session.watch("key", WatchFrom::Position(session.watch_position().await?));
        let written = session.put("key", longer.clone()).await?.position.revision();
        let item = session.get("key").await?.item.expect("it was written");
        assert!(item.value == longer && item.revision == written);
        assert!(matches!(
            watch.next().await?,
            WatchEvent::CollectionChanged { kind: ValueKind::String, .. }
        ));

        let mismatch = session.cas("key", Expect::Value(long.clone()), None).await?;
        assert!(matches!(mismatch, CasAnswer::Mismatch { found, .. } if found == Some(written)));
        for expect in [Expect::Revision(written), Expect::Value(long.clone())] {
            let swapped = session.cas("key", expect, Some(long.clone())).await?;
            assert!(matches!(swapped, CasAnswer::Swapped { .. }), "{swapped:?}");
        }
        session
            .transact(async |transaction| {
                let value = transaction.get("key").await?.unwrap_or_default();
                transaction.put("other", value, Ttl::Endless).await
            })
            .await?;
        let items = session.get_many(["key", "other"]).await?;
        assert!(items.iter().all(|item| item.as_ref().is_some_and(|item| item.value == long)));
        let first = session.scan("", ScanOptions::default()).next().await?;
        assert!(first.is_some_and(|record| record.value == long));
        assert_eq!(session.stat("key").await?.length, Some(200_000));

        let error = session.put("key", value(7 << 20)).await.expect_err("it exceeds the limit");
        assert_eq!((error.kind(), error.size_limit()), (ErrorKind::ValueTooLarge, Some(6 << 20)));
        Ok(())
    })
}

#[test]
fn long_values_are_backed_up_exported_and_imported() -> Result<(), tandem::client::Error> {
    let (source, session) = start();
    block_on(async {
        session.put_with_ttl("string", value(5 << 20), RECOVERY_TIMEOUT * 100).await?;
        session.list("list").push_back([value(5 << 20), value(8), value(200_000)]).await
    })?;
    let (backup, file) = (source.directory().join("backup"), source.directory().join("keys.jsonl"));
    done(&source, &["admin", "backup", path_text(&backup)]);
    fs::write(&file, export(&source)).expect("the directory is writable");
    let expected = content(&source);
    assert!(["list", "string"].iter().all(|key| expected.iter().any(|line| line["key"] == *key)));
    for command in [&["admin", "restore", path_text(&backup)][..], &["import", path_text(&file)]] {
        let (target, _) = start();
        done(&target, command);
        assert!(content(&target) == expected, "{command:?}");
    }
    Ok(())
}

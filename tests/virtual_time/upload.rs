//! The upload of a collection that takes several writes.
//!
//! Goal: it continues if only the key's revision is not the expected one, as after a failover, but
//! not if another client has changed its entries, metadata or TTL.
//! Method: limit the rate of the uploader's link, and write to the incomplete key meanwhile.

use bytes::Bytes;
use tandem::client::Session;
use tandem_backup::{CollectionUpload, UploadError};
use tandem_protocol::collections::raw::{RawChunk, RawOperation};
use tandem_protocol::collections::{Operation, TreeEntry, ValueKind};
use tandem_protocol::message::{Action, Batch, Command, Only, Reply, Step, Ttl, Update, When};
use tandem_protocol::types::{Key, Value};
use tandem_rdb::local::LocalCollection;
use tandem_sim::{ClientId, Node};

use super::until_healthy;
use super::world::{Settings, run};

/// Several chunks.
const ELEMENTS: u64 = 40_000;

const HOUR_MS: u64 = 3_600_000;

const KEY: &str = "list";

fn append(count: u64, metadata: &'static [u8]) -> Operation {
    let entry =
        |number: u64| (0, TreeEntry { key: Bytes::new(), value: number.to_string().into() });
    let entries = (0..count).map(entry).collect();
    let chunk = RawChunk { kind: ValueKind::List, metadata: Bytes::from_static(metadata), entries };
    Operation::Raw(RawOperation::Append(chunk))
}

fn append_step(count: u64, metadata: &'static [u8]) -> Step {
    Step::collection(KEY.into(), &append(count, metadata))
}

fn update(action: Action) -> Step {
    Step::update(KEY.into(), Update { only: Only::Always, action }, Value::new())
}

fn expire(ttl_ms: u64) -> Step {
    update(Action::Expire(Ttl::Milliseconds(ttl_ms), When::Always))
}

async fn length(session: &Session, key: &Key) -> u64 {
    match session.engine().execute(Command::Stat { key: key.clone() }).await {
        Ok(Reply::Stat { length, .. }) => length,
        Ok(Reply::Absent { .. }) => 0,
        other => panic!("{other:?}"),
    }
}

/// Uploads a list while another client applies `step` to it. Also returns the final length.
fn upload_beside(ttl_ms: Option<u64>, step: Step) -> (Result<bool, String>, u64) {
    let mut outcome = None;
    run(Settings::new(1), async |world| {
        let (uploader, other) = (world.client(0), world.client(1));
        until_healthy(&other).await;
        world.net.limit_rate(Node::Client(ClientId(0)), 200_000);
        let mut list = LocalCollection::new(usize::MAX);
        list.execute(&append(ELEMENTS, b"")).expect("a valid list");
        let (key, other) = (Key::from(KEY), other.session());
        let upload = CollectionUpload {
            session: &uploader.session(),
            key: &key,
            collection: &list.view().expect("it has elements"),
            ttl_ms: &|| ttl_ms,
            field_delay_ms: &|| 0,
            before_write: &|_| Ok(()),
        };
        let interfere = async {
            while length(&other, &key).await == 0 {}
            let batch = Batch { conditions: Vec::new(), steps: vec![step] };
            other.engine().execute_batch(batch).await.expect("the cluster is healthy");
            assert!(length(&other, &key).await < ELEMENTS, "the upload is still running");
        };
        let (result, ()) = tokio::join!(upload.run(Only::Always), interfere);
        let result = result.map_err(|error| UploadError::into_cause(error).message);
        outcome = Some((result, length(&other, &key).await));
    });
    outcome.expect("the world has run")
}

#[test]
fn an_upload_continues_from_an_unknown_revision_of_its_own_writes() {
    let steps = [(Some(HOUR_MS), expire(HOUR_MS)), (None, append_step(0, b""))];
    for (ttl_ms, step) in steps {
        assert_eq!(upload_beside(ttl_ms, step), (Ok(true), ELEMENTS), "{ttl_ms:?}");
    }
}

#[test]
fn an_upload_fails_and_keeps_the_key_if_another_client_has_changed_it() {
    for (change, ttl_ms, step) in [
        ("an entry", None, append_step(1, b"")),
        ("metadata", None, append_step(0, b"other")),
        ("a new TTL", None, expire(HOUR_MS)),
        ("a shorter TTL", Some(2 * HOUR_MS), expire(HOUR_MS)),
        ("a longer TTL", Some(HOUR_MS), expire(2 * HOUR_MS)),
        ("no TTL", Some(HOUR_MS), update(Action::Expire(Ttl::Endless, When::Always))),
    ] {
        let (result, length) = upload_beside(ttl_ms, step);
        let message = result.expect_err(change);
        assert!(message.contains("another client changed it"), "{change}: {message}");
        assert!((1..ELEMENTS).contains(&length), "{change}: {length}");
    }
}

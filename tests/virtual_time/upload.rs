//! The upload of a collection that takes several writes.
//!
//! Goal: it continues if only the key's revision is not the expected one, as after a failover, but
//! not if another client has changed its entries.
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

fn append(count: u64) -> Operation {
    let entry =
        |number: u64| (0, TreeEntry { key: Bytes::new(), value: number.to_string().into() });
    let entries = (0..count).map(entry).collect();
    let chunk = RawChunk { kind: ValueKind::List, metadata: Bytes::new(), entries };
    Operation::Raw(RawOperation::Append(chunk))
}

async fn length(session: &Session, key: &Key) -> u64 {
    match session.engine().execute(Command::Stat { key: key.clone() }).await {
        Ok(Reply::Stat { length, .. }) => length,
        Ok(Reply::Absent { .. }) => 0,
        other => panic!("{other:?}"),
    }
}

/// Uploads a list while another client applies `step` to it. `check` also gets the length.
fn upload_beside(step: impl FnOnce(Key) -> Step, check: impl FnOnce(Result<bool, String>, u64)) {
    run(Settings::new(1), async |world| {
        let (uploader, other) = (world.client(0), world.client(1));
        until_healthy(&other).await;
        world.net.limit_rate(Node::Client(ClientId(0)), 200_000);
        let mut list = LocalCollection::new(usize::MAX);
        list.execute(&append(ELEMENTS)).expect("a valid list");
        let (key, other) = (Key::from("list"), other.session());
        let upload = CollectionUpload {
            session: &uploader.session(),
            key: &key,
            collection: &list.view().expect("it has elements"),
            ttl_ms: &|| None,
            field_delay_ms: &|| 0,
            before_write: &|_| Ok(()),
        };
        let interfere = async {
            while length(&other, &key).await == 0 {}
            let batch = Batch { conditions: Vec::new(), steps: vec![step(key.clone())] };
            other.engine().execute_batch(batch).await.expect("the cluster is healthy");
            assert!(length(&other, &key).await < ELEMENTS, "the upload is still running");
        };
        let (result, ()) = tokio::join!(upload.run(Only::Always), interfere);
        let result = result.map_err(|error| UploadError::into_cause(error).message);
        check(result, length(&other, &key).await);
    });
}

#[test]
fn an_upload_continues_from_an_unknown_revision_of_its_own_entries() {
    let action = Action::Expire(Ttl::Milliseconds(3_600_000), When::Always);
    upload_beside(
        |key| Step::update(key, Update { only: Only::Always, action }, Value::new()),
        |result, length| assert_eq!((result, length), (Ok(true), ELEMENTS)),
    );
}

#[test]
fn an_upload_fails_and_keeps_the_key_if_another_client_has_added_an_entry() {
    upload_beside(
        |key| Step::collection(key, &append(1)),
        |result, length| {
            let message = result.expect_err("the key has a foreign entry");
            assert!(message.contains("another client changed it"), "{message}");
            assert!((1..ELEMENTS).contains(&length), "{length}");
        },
    );
}

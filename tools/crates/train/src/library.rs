//! The rest of the client library: updates, TTLs, collections, transactions and a watch.

use std::time::Duration;

use anyhow::Result;
use futures_util::future::try_join_all;
use tandem_client::{Error, Session, Ttl, WatchFrom, WriteBatch};
use tandem_local::Testbed;
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::{REQUEST_TIMEOUT, SESSIONS, VALUE_BYTES};

/// The duration of each load.
const LENGTH: Span = Span::from_millis(1_200);

/// Few enough keys that some transactions conflict.
const ACCOUNTS: usize = 1_000;

/// Few enough collections that they grow beyond one page.
const COLLECTIONS: usize = 8;

const VALUE: &[u8] = &[b'v'; VALUE_BYTES];

pub async fn run(testbed: &Testbed) -> Result<()> {
    let client = testbed.connect()?;
    let session = || client.session().with_timeout(REQUEST_TIMEOUT);
    let sessions: Vec<Session> = (0..SESSIONS).map(|_| session()).collect();
    repeat(&sessions, use_collections).await?;
    repeat(&sessions, transact).await?;
    let mut watch = session().watch("updated/", WatchFrom::Now);
    watch.ready().await?;
    let updates = repeat(&sessions, update);
    tokio::pin!(updates);
    loop {
        tokio::select! {
            ended = &mut updates => return ended,
            event = watch.next() => drop(event?),
        }
    }
}

/// Calls `step` on all sessions concurrently for `LENGTH`, with a different number each time.
async fn repeat(
    sessions: &[Session],
    step: impl AsyncFn(&Session, usize) -> Result<()>,
) -> Result<()> {
    let (end, step) = (clock::now() + LENGTH, &step);
    let loops = sessions.iter().enumerate().map(|(mut number, session)| async move {
        while clock::now() < end {
            step(session, number).await?;
            number += sessions.len();
        }
        anyhow::Ok(())
    });
    try_join_all(loops).await.map(drop)
}

async fn update(session: &Session, number: usize) -> Result<()> {
    let key = format!("updated/{number}");
    session.put_with_ttl(key.clone(), VALUE, Duration::from_millis(300)).await?;
    session.get(key.clone()).await?;
    session.incr(format!("counter/{}", number % ACCOUNTS), 1).await?;
    if number.is_multiple_of(3) {
        session.delete(key).await?;
    }
    Ok(())
}

async fn use_collections(session: &Session, number: usize) -> Result<()> {
    let (which, member) = (number % COLLECTIONS, format!("member-{number}"));
    let list = session.list(format!("list/{which}"));
    list.push_back([VALUE, VALUE]).await?;
    list.pop_front().await?;
    let hash = session.hash(format!("hash/{which}"));
    hash.put(member.clone(), VALUE).await?;
    hash.get(member.clone()).await?;
    let sorted_set = session.sorted_set(format!("sorted-set/{which}"));
    sorted_set.add([(member.clone(), (number % 97) as f64)]).await?;
    sorted_set.range(0, 9).await?;
    session.set(format!("set/{which}")).add([member]).await?;
    Ok(())
}

async fn transact(session: &Session, number: usize) -> Result<()> {
    let account = |number: usize| format!("account/{}", number % ACCOUNTS);
    let (from, to) = (account(number * 7), account(number * 13 + 1));
    let keys = [from.clone(), to.clone()];
    session
        .transact(async move |transaction| {
            transaction.get(from.clone()).await?;
            transaction.put(to, VALUE, Ttl::Endless).await?;
            transaction.put(from, VALUE, Ttl::Endless).await?;
            Ok::<_, Error>(())
        })
        .await?;
    session.get_many(keys).await?;
    let put = |batch: WriteBatch, name| batch.put(format!("{name}/{number}"), VALUE, Ttl::Endless);
    session.write_many(["order", "invoice"].into_iter().fold(WriteBatch::new(), put)).await?;
    Ok(())
}

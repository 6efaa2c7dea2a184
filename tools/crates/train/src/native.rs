//! Gets and puts of the client library: pipelined or not, on a shared client and on separate ones.

use std::time::Duration;

use anyhow::Result;
use tandem_client::{Bytes, Client};
use tandem_local::Testbed;
use tandem_local::throughput::{
    self, KeyDistribution, OpGenerator, Pipeline, RunSettings, WorkloadKind, YcsbMix,
};

use crate::{KEYS, REQUEST_TIMEOUT, SESSIONS, VALUE_BYTES};

/// The duration of each combination.
const LENGTH: Duration = Duration::from_millis(700);

const DEPTH: usize = 16;

pub async fn run(testbed: &Testbed) -> Result<()> {
    let clients: Vec<Client> =
        (0..SESSIONS).map(|_| testbed.connect_local(1)).collect::<Result<_>>()?;
    let shared = &clients[..1];
    for work in [WorkloadKind::Get, WorkloadKind::Put] {
        drive(pipelines(shared, 1), work, 1).await?;
        for outstanding in [1, DEPTH] {
            drive(pipelines(shared, SESSIONS), work, outstanding).await?;
            drive(pipelines(&clients, SESSIONS), work, outstanding).await?;
        }
    }
    drive(pipelines(shared, SESSIONS), WorkloadKind::Mixed(YcsbMix::A), DEPTH).await?;
    for client in clients {
        client.close().await;
    }
    Ok(())
}

/// Reads about every key. After a restart, these reads miss the cache of the durable engine.
pub async fn read_all(testbed: &Testbed) -> Result<()> {
    let clients = [testbed.connect()?];
    let all = generator(WorkloadKind::Get);
    let source = |number| all.of_session(number, SESSIONS, 0);
    throughput::run_each(pipelines(&clients, SESSIONS), source, KEYS / SESSIONS as u64, DEPTH).await
}

fn pipelines(clients: &[Client], sessions: usize) -> Vec<impl Pipeline + use<>> {
    let opened = clients.iter().cycle().take(sessions).map(Client::session);
    opened.map(|it| throughput::pipeline(it.with_timeout(REQUEST_TIMEOUT), VALUE_BYTES)).collect()
}

fn generator(work: WorkloadKind) -> OpGenerator {
    OpGenerator::new(work, KeyDistribution::Uniform, KEYS, Bytes::from(vec![b'v'; VALUE_BYTES]))
}

async fn drive(
    pipelines: Vec<impl Pipeline + 'static>,
    work: WorkloadKind,
    outstanding: usize,
) -> Result<()> {
    let (all, sessions) = (generator(work), pipelines.len());
    let settings = RunSettings { outstanding, rate: None, warm_up: Duration::ZERO, length: LENGTH };
    throughput::drive(pipelines, |number| all.of_session(number, sessions, 0), settings).await?;
    Ok(())
}

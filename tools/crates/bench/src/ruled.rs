//! What rules for clients cost: the same gets with rules for a thousand clients, and without any.

use std::fmt::Write;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use serde_json::json;
use tandem_client::{Client, block_on};
use tandem_local::throughput::Work;
use tandem_local::{CLIENT, Output, Plan};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::Setup;
use crate::in_turn::{self, Rounds};
use crate::scene::Scene;

/// Keys that the measured client may not read. There are enough to ask every server.
const OTHERS: usize = 64;

/// How long all servers may take to know new rules.
const KNOWN_MAX: Span = Span::from_millis(10_000);

/// Measures gets of a client that has rules among those of many others, and without any rules.
///
/// The rules of one cluster change in turn. The figure is the median of the rounds' ratios. It also
/// tells how long it takes until every server refuses a client that was revoked.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Clients that have rules.
    #[arg(long, default_value_t = 1_000)]
    clients: u16,
    #[command(flatten)]
    rounds: Rounds,
}

impl Options {
    /// How long the whole may take.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + 3 * self.rounds.time_max()
    }
}

/// A cluster whose rules change.
struct Ruled {
    scene: Scene,
    client: Client,
    /// `cluster.toml` without rules.
    before: String,
}

impl Ruled {
    /// Writes rules into `cluster.toml`; returns after how long every server refuses the other keys
    /// of the client, or serves them.
    fn rule(&self, rules: &str, refuses: bool) -> Result<Span> {
        let begun = clock::now();
        std::fs::write(
            self.scene.stage.cluster.config().path(),
            format!("{}{rules}", self.before),
        )?;
        let session = self.client.session();
        let is_known = |number| match block_on(session.get(format!("other-{number}"))) {
            Ok(_) => Ok(!refuses),
            Err(error) if error.is_forbidden() => Ok(refuses),
            Err(error) => Err(error),
        };
        for number in 0..OTHERS {
            while !is_known(number)? {
                if clock::now().since(begun) > KNOWN_MAX {
                    bail!("a server does not know the new rules after {KNOWN_MAX:?}");
                }
                sleep(Duration::from_millis(10));
            }
        }
        Ok(clock::now().since(begun))
    }
}

/// Measures, and prints the ratio and the time.
///
/// # Errors
/// The cluster does not come up, an operation failed, or a server does not learn the rules.
pub fn run(setup: &Setup, options: &Options) -> Result<()> {
    let plan = Plan { durable: false, ..Plan::default() };
    let scene = in_turn::start(setup, &plan)?;
    let before = std::fs::read_to_string(scene.stage.cluster.config().path())?;
    let ruled = Ruled { client: scene.stage.connect()?, before, scene };
    let mut others = String::new();
    for number in 1..options.clients {
        writeln!(others, "client-{number} = {{ read = [\"all/\"], write = [\"{number}/\"] }}")?;
    }
    let rules = format!("\n[access]\n{CLIENT} = {{ write = [\"mine/\", \"key-\"] }}\n{others}");
    let measure = |rules: &str, seed| {
        ruled.rule(rules, !rules.is_empty())?;
        options.rounds.measure(&ruled.scene, Work::Get, seed)
    };
    let ratio = options.rounds.ratio(|seed| measure(&rules, seed), |seed| measure("", seed))?;
    ruled.rule("", false)?;
    let out = ruled.rule(&format!("\n[access]\n{others}"), true)?.0 / 1_000_000;
    let clients = options.clients;
    match setup.output {
        Output::Text => {
            println!("get: {ratio} of the throughput without rules for {clients} clients");
            println!("a revoked client is refused by every server after {out} ms");
        }
        Output::Json => {
            println!("{}", json!({ "op": "get", "clients": clients, "ratio": ratio }));
            println!("{}", json!({ "revoked_ms": out }));
        }
    }
    block_on(ruled.client.close());
    ruled.scene.end(setup)
}

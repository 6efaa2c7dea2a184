//! The cost of access control: read throughput with ACLs for a thousand clients, and without any.

use std::fmt::Write;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use tandem_client::{Client, block_on};
use tandem_local::throughput::WorkloadKind;
use tandem_local::{CLIENT, ClusterSpec};
use tandem_os::clock;
use tandem_protocol::time::Span;

use crate::harness::ab::{self, AbRounds};
use crate::harness::sut::SystemsUnderTest;
use crate::harness::{BenchContext, metrics};

/// Keys that the measured client may not read; enough to reach every server.
const FORBIDDEN_KEYS: usize = 64;

/// The timeout for new rules to reach all servers.
const RELOAD_TIMEOUT: Span = Span::from_millis(10_000);

/// Compares get throughput with access rules for many clients and without rules.
///
/// One cluster alternates between the two configurations. The result is the median ratio of the
/// rounds. Also reports how long it takes until every server refuses a revoked client.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Clients that have rules.
    #[arg(long, default_value_t = 1_000)]
    clients: u16,
    #[command(flatten)]
    rounds: AbRounds,
}

impl Options {
    /// The time limit of the benchmark.
    #[must_use]
    pub fn time_max(&self) -> Duration {
        Duration::from_secs(240) + 3 * self.rounds.time_max()
    }
}

/// A cluster whose rules change.
struct AclCluster {
    sut: SystemsUnderTest,
    client: Client,
    /// `cluster.toml` without rules.
    before: String,
}

impl AclCluster {
    /// Writes `rules` into `cluster.toml`, and returns the time until every server refuses (or,
    /// without `refuses`, serves) the client's forbidden keys.
    fn apply_rules(&self, rules: &str, refuses: bool) -> Result<Span> {
        let begun = clock::now();
        std::fs::write(
            self.sut.testbed.cluster.config().path(),
            format!("{}{rules}", self.before),
        )?;
        let session = self.client.session();
        let is_known = |number| match block_on(session.get(format!("other-{number}"))) {
            Ok(_) => Ok(!refuses),
            Err(error) if error.is_forbidden() => Ok(refuses),
            Err(error) => Err(error),
        };
        for number in 0..FORBIDDEN_KEYS {
            while !is_known(number)? {
                if clock::now().since(begun) > RELOAD_TIMEOUT {
                    bail!("a server has not loaded the new rules after {RELOAD_TIMEOUT:?}");
                }
                sleep(Duration::from_millis(10));
            }
        }
        Ok(clock::now().since(begun))
    }
}

/// Prints the throughput ratio and the revocation time.
///
/// # Errors
/// The cluster does not start, an operation failed, or a server does not load the rules.
pub fn run(bench: &BenchContext, options: &Options) -> Result<()> {
    let plan = ClusterSpec { durable: false, ..ClusterSpec::default() };
    let sut = ab::start(bench, &plan)?;
    let before = std::fs::read_to_string(sut.testbed.cluster.config().path())?;
    let acl = AclCluster { client: sut.testbed.connect()?, before, sut };
    let mut others = String::new();
    for number in 1..options.clients {
        writeln!(others, "client-{number} = {{ read = [\"all/\"], write = [\"{number}/\"] }}")?;
    }
    let rules = format!("\n[access]\n{CLIENT} = {{ write = [\"mine/\", \"key-\"] }}\n{others}");
    let gets = options.rounds.compare("get", |has_rules, seed| {
        acl.apply_rules(if has_rules { &rules } else { "" }, has_rules)?;
        options.rounds.measure(&acl.sut, WorkloadKind::Get, seed)
    })?;
    bench.print(&gets.with(metrics! { "clients": options.clients }));
    acl.apply_rules("", false)?;
    let revocation = acl.apply_rules(&format!("\n[access]\n{others}"), true)?;
    bench.print(&metrics! { "revoked_ms": revocation.as_millis() });
    Ok(())
}

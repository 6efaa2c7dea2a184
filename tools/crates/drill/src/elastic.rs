//! Empties and fills servers under load, and changes the number of copies: no request fails.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use tandem_local::figures::{Spread, ms};
use tandem_local::stage::WHOLE;
use tandem_local::{ADMIN, Load, Place, Plan, Stage, bar};
use tandem_os::clock;
use tandem_protocol::time::Span;
use tandem_protocol::types::ServerId;

use crate::report::Report;
use crate::scale::Scale;

#[derive(Args, Debug)]
pub struct Options {
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(3..))]
    servers: u16,
    #[command(flatten)]
    scale: Scale,
    /// Kill another server during each step, and start it again.
    #[arg(long)]
    kill: bool,
}

impl Options {
    pub fn time_max(&self) -> Duration {
        WHOLE * 3 * u32::from(self.servers + 2)
    }

    /// What administrators ask for, one after the other, and the server that each is about.
    fn steps(&self) -> Vec<(Vec<String>, u16)> {
        let words = |words: &[&str]| words.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        let each = (1..=self.servers).flat_map(|server| {
            let id = server.to_string();
            [(words(&["drain", &id]), server), (words(&["undrain", &id]), server)]
        });
        let copies = ["replicas=3", "replicas=2"].map(|it| (words(&["set", it]), 1));
        each.chain(copies).collect()
    }
}

/// Runs the drill.
///
/// # Errors
/// A promise was broken, or key sets do not move.
pub fn run(place: &Place, options: &Options) -> Result<Report> {
    let plan = Plan {
        key_sets: options.scale.key_sets,
        servers: options.servers,
        spawn: false,
        durable: true,
        ..Plan::default()
    };
    let mut stage = Stage::start(place, &plan)?;
    let load = stage.load(usize::from(options.scale.clients))?;
    let steps = options.steps();
    let bar = bar("elastic", steps.len() as u64)?;
    let (mut spans, mut pauses) = (Vec::new(), Vec::new());
    for (words, server) in &steps {
        stage.until_progress(&load, 20)?;
        let _ = load.take_slowest();
        let begun = clock::now();
        let other = ServerId(server % options.servers + 1);
        take(&mut stage, words, options.kill.then_some(other))?;
        stage.until_whole()?;
        let span = clock::now().since(begun);
        let pause = load.take_slowest().wait;
        load.check()?;
        tell(&bar, words, (span, pause), &load);
        spans.push(ms(span) / 1_000.0);
        pauses.push(pause);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut report = Report::default();
    report.end_load(load, &stage.client)?;
    report.figure("steps", steps.len() as u64);
    report.figure("whole_after_s", spans);
    report.figure("longest_wait_ms", ms(Spread::of(pauses).worst));
    Ok(report)
}

/// Has an administrator's command do one step, and kills `victim` meanwhile.
pub fn take(stage: &mut Stage, words: &[String], victim: Option<ServerId>) -> Result<()> {
    let mut command: Command = stage.cluster.client(ADMIN);
    command.arg("admin").args(words).stdout(Stdio::null()).stderr(Stdio::piped());
    let running = command.spawn().context("the binary runs")?;
    if let Some(victim) = victim {
        let status = stage.status().map_err(anyhow::Error::msg)?;
        let found = status.servers.iter().find(|it| it.id == victim);
        stage.kill(found.context("a cluster has its servers")?)?;
        stage.cluster.start_server(victim)?;
    }
    let output = running.wait_with_output().context("the command ends")?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "admin {}: {said}", words.join(" "));
    Ok(())
}

fn tell(bar: &indicatif::ProgressBar, words: &[String], (span, pause): (Span, Span), load: &Load) {
    bar.suspend(|| {
        println!(
            "  admin {}: whole after {:.1} s; longest wait {:.1} ms; {} requests failed",
            words.join(" "),
            ms(span) / 1_000.0,
            ms(pause),
            load.tally().failed()
        );
    });
}

//! `tandem wait`: polls the status until the key sets are ready, or a step of a CA rotation is
//! done.

use std::thread;
use std::time::Duration;

use serde_json::json;
use tandem_client::block_on;
use tandem_config::CredentialFiles;
use tandem_net::TlsCredentials;
use tandem_os::clock;
use tandem_protocol::message::{
    CertificateValidity, ClusterAnswer, ClusterRequest, MetaserverState, Overview,
};
use tandem_protocol::time::{Span, Time};
use tandem_server::status::CertificateStatusReport;
use tandem_server::status::reachability::UNREACHABLE_REMEDY;
use tandem_server::status::slow_disks::explain_hung_member;
use tandem_server::{Exit, print_stderr};

use crate::command::{ClientTask, TaskProfile};
use crate::context::CommandContext;
use crate::failure::CommandError;
use crate::metaserver;
use crate::output::{self, OutputFormat};
use crate::parser::options::HealthExitCodeArgs;
use crate::reachability;
use crate::status::{self, shortages};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// The timeout of the request that explains why the wait has timed out.
const EXPLANATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Wait until the cluster is ready, or has new certificates.
///
/// The default timeout is 30s.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    /// Wait until every key set is available and fully replicated.
    #[arg(long, required_unless_present_any = ["certificates", "reachable"])]
    ready: bool,

    /// Like --ready, and also wait until this client reaches every server that holds replicas.
    #[arg(long)]
    reachable: bool,

    /// Wait until all metaservers, servers and sidecars trust as many CAs as this client, and have
    /// a certificate from its CA.
    #[arg(long, conflicts_with_all = ["ready", "reachable"])]
    certificates: bool,
    #[command(flatten)]
    health: HealthExitCodeArgs,
}

const EXAMPLES: &str = "\
Examples:
  tandem wait --ready --timeout 1m
  tandem wait --reachable         # on an application's host
  tandem wait --certificates --timeout 10m";

impl ClientTask for Args {
    fn profile(&self) -> TaskProfile {
        TaskProfile { default_timeout: Some(DEFAULT_TIMEOUT), ..TaskProfile::STATUS }
    }

    fn run(&self, context: &CommandContext) -> Result<Exit, CommandError> {
        let deadline = clock::now() + Span::from(context.timeout);
        if self.certificates {
            return wait_for_certificates(context, deadline);
        }
        let mut last = None;
        let mut has_responded = false;
        let mut exit = Exit::Unavailable;
        loop {
            let left = deadline.since(clock::now());
            if left == Span::ZERO {
                break;
            }
            // A poll that the deadline cuts short would blame a metaserver that is running.
            let timeout =
                if has_responded { EXPLANATION_TIMEOUT.max(left.into()) } else { left.into() };
            match metaserver::status(context, timeout) {
                Ok(status)
                    if self.reachable
                        && status::is_ready(&status)
                        && let Err(reason) = contact_workers(context) =>
                {
                    (last, has_responded) = (Some(reason), false);
                    exit = Exit::Unavailable;
                }
                Ok(status) if status::is_ready(&status) => {
                    let overview = block_on(status::fetch(context, context.timeout));
                    let Ok(Some(reason)) = overview.as_ref().map(explain_hung_member) else {
                        return self.report_ready(context, overview);
                    };
                    (last, has_responded) = (Some(reason), true);
                    if self.health.exit_code {
                        exit = status::health(&overview?);
                    }
                }
                Ok(status) => {
                    let overview = Overview { status, ..Overview::default() };
                    (last, has_responded) = (Some(status::summary(&overview)), true);
                    if self.health.exit_code {
                        exit = status::health(&overview);
                    }
                }
                Err(failure) if context.client.revocation().is_some() => return Err(failure),
                Err(CommandError { exit: Exit::Unavailable | Exit::Refused, message }) => {
                    (last, has_responded) = (Some(message), false);
                    exit = Exit::Unavailable;
                }
                Err(failure) => return Err(failure),
            }
            thread::sleep(metaserver::POLL_INTERVAL.min(deadline.since(clock::now()).into()));
        }
        let mut reason = last.unwrap_or_else(|| "the metaserver does not answer".to_owned());
        // Only the overview distinguishes a handover from an outage, and a move from a repair.
        match has_responded.then(|| block_on(status::fetch(context, EXPLANATION_TIMEOUT))) {
            Some(Ok(overview)) => {
                if exit == Exit::KeySetsUnavailable && status::health(&overview) != exit {
                    exit = Exit::UnderReplicated;
                }
                if !status::is_ready(&overview.status) {
                    reason = status::summary(&overview) + &shortages::causes(&overview);
                }
            }
            Some(Err(failure)) => reason += &format!("\nthe cause is unknown: {}", failure.message),
            None => {}
        }
        let message = format!("timed out waiting for the cluster to become ready: {reason}");
        Err(CommandError { exit, message })
    }
}

impl Args {
    /// Only `--exit-code` depends on the overview, so only then is its failure an error.
    fn report_ready(
        &self,
        context: &CommandContext,
        overview: Result<Overview, CommandError>,
    ) -> Result<Exit, CommandError> {
        warn_about_losses(context);
        let health = overview.map(|overview| warn_about_damage(&overview));
        if context.format == OutputFormat::Json {
            output::json(&json!({ "ready": true }))?;
        }
        if self.health.exit_code { health } else { Ok(Exit::Success) }
    }
}

/// The error names the workers that do not respond.
fn contact_workers(context: &CommandContext) -> Result<(), String> {
    let workers = block_on(reachability::current_workers(&context.client));
    let workers = workers.ok_or("the metaserver does not answer")?;
    let failures = block_on(reachability::ping_all(&context.client, &workers));
    let names = Vec::from_iter(failures.iter().map(|failure| failure.worker.to_string()));
    if names.is_empty() {
        return Ok(());
    }
    Err(format!("this client cannot reach {}. {UNREACHABLE_REMEDY}", names.join(", ")))
}

fn wait_for_certificates(context: &CommandContext, deadline: Time) -> Result<Exit, CommandError> {
    let CredentialFiles { certificate, key } = &context.credentials.files;
    let own = TlsCredentials::load(&context.config.ca_file, certificate, key);
    let own = own.map_err(|error| CommandError::usage(error.to_string()))?.facts();
    loop {
        let left = deadline.since(clock::now()).into();
        let overview = block_on(status::fetch(context, EXPLANATION_TIMEOUT.max(left)))?;
        let lagging = lagging_processes(&overview, own);
        if lagging.is_empty() {
            if context.format == OutputFormat::Json {
                output::json(&json!({ "certificates": true }))?;
            }
            return Ok(Exit::Success);
        }
        if clock::now() >= deadline {
            let names = lagging.join(", ").escape_debug().to_string();
            let message = format!("timed out waiting for the certificates of: {names}");
            return Err(CommandError { exit: Exit::Unavailable, message });
        }
        thread::sleep(metaserver::POLL_INTERVAL);
    }
}

/// The processes that are not known to have the CAs of `own`.
fn lagging_processes(overview: &Overview, own: CertificateValidity) -> Vec<String> {
    let Some(report) = CertificateStatusReport::of(overview) else {
        return vec!["metaserver".to_owned()];
    };
    let authority = |facts: &CertificateValidity| (facts.authorities, facts.authority_ends);
    let differing = report.processes().filter(|(_, facts)| authority(facts) != authority(&own));
    let mut names = Vec::from_iter(differing.map(|(name, _)| name));
    let servers = overview.status.servers.iter().filter(|it| report.server(it.id).is_none());
    names.extend(servers.map(|server| server.id.to_string()));
    let standbys = overview.metaservers.iter().filter(|it| it.state == MetaserverState::Missing);
    names.extend(standbys.map(|standby| format!("standby-{}", standby.id)));
    let sidecars = overview.sidecars.iter().filter(|it| it.report.certificate.is_none());
    names.extend(sidecars.map(|sidecar| format!("{}@{}", sidecar.identity, sidecar.report.host)));
    names
}

/// A ready cluster may still have damaged keys. Returns their exit code.
fn warn_about_damage(overview: &Overview) -> Exit {
    let damage = status::integrity::damage_table(overview);
    if !damage.is_empty() {
        print_stderr(format_args!("tandem: {}", damage.trim()));
    }
    status::damage_health(overview)
}

/// A ready cluster may still have lost acknowledged writes, which deserves a warning.
fn warn_about_losses(context: &CommandContext) {
    let reason = match block_on(context.client.request(ClusterRequest::Losses, context.timeout)) {
        Ok(ClusterAnswer::Losses(losses)) if losses.is_empty() => return,
        Ok(ClusterAnswer::Losses(losses)) => {
            let table = status::losses::table(&losses, &[]);
            return print_stderr(format_args!("tandem: {}", table.trim()));
        }
        Ok(ClusterAnswer::Refused(refused)) => metaserver::refusal(refused).message,
        Ok(_) => "unexpected response from the metaserver".to_owned(),
        Err(error) => error.to_string(),
    };
    print_stderr(format_args!("tandem: could not check for lost writes: {reason}"));
}

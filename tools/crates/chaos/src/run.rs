//! The phases of one run: startup, baseline, faults, lasting faults, healing, and final reads.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use tandem_client::Client;
use tandem_history::History;
use tandem_local::{ClusterSpec, wait};
use tandem_os::clock;
use tandem_protocol::placement;
use tandem_protocol::time::{Span, Time};
use tandem_protocol::types::KeySet;

use crate::analysis;
use crate::apps::{self, Apps};
use crate::audit::{self, LogConsumers, Recording};
use crate::cluster::ChaosCluster;
use crate::commits;
use crate::disks::{self, Disks, SyncMode};
use crate::failures::FailureLog;
use crate::key_count;
use crate::load::with_value_limits;
use crate::load::{Load, OpSample};
use crate::log_errors;
use crate::nemesis::disk_damage::{DamageCoverage, DiskDamager};
use crate::nemesis::lasting;
use crate::nemesis::power::CHECKPOINT_LOG;
use crate::nemesis::{
    ExtraDamage, FaultKind, FaultTargets, HEALTH_TIMEOUT, Nemesis, PowerCutStats, PowerCutter,
    Schedule, disk_damage, is_healthy,
};
use crate::nodes::Node;
use crate::observer::{self, Observer, RecoverySeen};
use crate::plot;
use crate::relay::{self, NetworkFaults, Traffic};
use crate::summary::{RunSummary, seconds};
use crate::timeline::{FaultRecord, Timeline};
use crate::topology::Topology;
use crate::{Arguments, DiskKind, Engine};

/// The baseline phase, without faults, lasts at most this long and at most a sixth of the run.
const BASELINE_MAX: Duration = Duration::from_secs(8);

/// Attempts to read a key after all faults are healed.
const LAST_READS_MAX: u32 = 3;

/// Everything that was recorded during a run.
pub struct RunTrace {
    pub seed: u64,
    pub key_sets: u16,
    /// The hosts of the metaservers that commit by majority.
    pub voters: Vec<Node>,
    /// When the load began.
    pub begin: Time,
    /// When the faults began.
    pub baseline_end: Time,
    /// When the random faults were healed.
    pub chaos_end: Time,
    /// When the load was signalled to stop. Operations in flight complete later.
    pub end: Time,
    /// Whether throughput, availability and the lateness of expiry are checked.
    pub is_timed: bool,
    pub grace: Span,
    pub faults: Vec<FaultRecord>,
    pub damage: DamageCoverage,
    /// The results of the power cuts, if there were any.
    pub cuts: Option<PowerCutStats>,
    /// A description of any requested fault that could not be injected.
    pub not_tried: Option<String>,
    pub samples: Vec<OpSample>,
    pub statuses: Vec<observer::StatusSample>,
    pub recoveries: Vec<RecoverySeen>,
    pub traffic: Traffic,
    pub history: History,
    /// None if the applications could not be controlled.
    pub apps: Option<apps::AppsReport>,
}

/// Executes and analyzes a run.
///
/// # Errors
/// The run could not be executed. Failures of the cluster are in the summary instead.
pub fn run(arguments: &Arguments, seed: u64, failure_log: &FailureLog) -> Result<RunSummary> {
    let folder = &arguments.folder;
    let kinds = arguments.kinds();
    let names: Vec<&str> = kinds.iter().map(|it| it.name()).collect();
    println!(
        "Chaos for {}, seed {seed}: {} servers ({}), {} replicas of {} key sets, {} clients; \
         nemesis {}",
        arguments.describe_length(),
        arguments.servers,
        arguments.describe_engine(seed),
        arguments.replicas,
        arguments.key_sets,
        arguments.clients,
        names.join(",")
    );
    ensure!(
        arguments.replicas <= arguments.servers,
        "{} replicas need at least as many servers",
        arguments.replicas
    );
    ensure!(
        !arguments.cuts_power() || arguments.nemesis == [FaultKind::Power],
        "--nemesis power cannot be combined with other faults"
    );
    ensure!(
        arguments.nemesis.iter().all(|&kind| arguments.allows_damage(kind)),
        "--nemesis disk needs durable servers of this version, and meta-disk needs --hosts"
    );
    ensure!(
        !arguments.cuts_power() || arguments.engine == Engine::Durable,
        "the memory engine loses its data in a power cut: remove --engine memory"
    );
    ensure!(
        arguments.cuts_power() || !(arguments.never_sync || arguments.disks_lie),
        "disk sync faults apply only to power cuts: add --nemesis power"
    );
    ensure!(
        arguments.cuts_power() || !arguments.lose_state,
        "--lose-state applies only to power cuts: add --nemesis power"
    );
    ensure!(
        !arguments.hosts || arguments.servers >= 3 && !kinds.is_empty(),
        "--hosts needs three servers, and faults other than kill-meta and pause-meta"
    );
    ensure!(
        arguments.lasting.is_none_or(|scenario| arguments.allows_lasting(scenario)),
        "--lasting needs three servers of this version and no power cuts, disk faults need the \
         durable engine, and no-placement would leave --hosts without a majority"
    );
    tandem_local::scratch::clear(folder)?;
    let history = arguments.history.clone().unwrap_or_else(|| folder.join("history.jsonl"));
    let (trace, recording) = execute(arguments, seed, &history, failure_log)?;
    let has_damage = trace.faults.iter().any(|fault| fault.kind.is_damage());
    let has_full_disk =
        arguments.lasting_scenario(seed) == Some(lasting::LastingScenario::FullDisk);
    let expected = log_errors::ExpectedErrors { has_damage, has_full_disk };
    for line in log_errors::find(&folder.join("logs"), expected)? {
        failure_log.record(format!("a log contains a forbidden message: {line}"));
    }
    if arguments.hosts
        && let Some(summary) = failure_log.record_error(commits::check(&folder.join("logs")))
    {
        println!("  {summary}");
    }
    if let Some(apps) = &trace.apps {
        apps.record_failures(failure_log);
    }
    let analysis = analysis::analyze(&trace, failure_log);
    let audit = recording.map(|it| audit::audit(arguments, &trace, it, failure_log)).transpose()?;
    let summary = RunSummary::new(arguments, &trace, &analysis, audit.as_ref(), failure_log.all());
    if let Some(path) = &arguments.report {
        std::fs::write(path, plot::draw(&trace, &analysis, &summary))
            .with_context(|| format!("writing {}", path.display()))?;
        println!("  the report is in {}", path.display());
    }
    Ok(summary)
}

/// Builds the network and the cluster, and runs the load under faults. A run that has already
/// failed has no recording to audit.
fn execute(
    arguments: &Arguments,
    seed: u64,
    history: &Path,
    failure_log: &FailureLog,
) -> Result<(RunTrace, Option<Recording>)> {
    let stop = Arc::new(AtomicBool::new(false));
    let network = NetworkFaults::default();
    let cluster = build(arguments, seed, &network)?;
    let (disks, not_tried) = disks_of(arguments, &cluster)?;
    let has_damage = arguments.kinds().into_iter().any(FaultKind::is_damage);
    let damager = has_damage.then(|| DiskDamager::install(&cluster)).transpose()?;
    let scenario = arguments.lasting_scenario(seed);
    scenario.iter().try_for_each(|scenario| scenario.prepare(&cluster))?;
    cluster.start_all()?;
    let observer =
        Observer::start(cluster.connect(Node::Observer)?, failure_log.clone(), stop.clone())?;
    wait::until("a healthy cluster at the start", HEALTH_TIMEOUT, || {
        is_healthy(&observer.status()?)
    })?;
    cluster.start_monitor(failure_log.clone(), stop.clone())?;
    let mut load = Load::new(history, arguments, seed, failure_log.clone())?;
    let consumers = LogConsumers::start(arguments, seed, &cluster, failure_log)?;
    let apps = Apps::start(&cluster, &network, failure_log, seed, arguments)?;
    let begin = clock::now();
    start_clients(arguments, &cluster, &mut load)?;
    let length = Duration::from_secs(u64::from(arguments.seconds));
    let calm = BASELINE_MAX.min(length / 6);
    std::thread::sleep(calm);
    let baseline_end = clock::now();
    let at = seconds(baseline_end.since(begin));
    println!("  {at:7.1} s  baseline: {} operations completed", load.done());
    let timeline = Timeline::default();
    let nemesis = Nemesis {
        cluster: cluster.clone(),
        network: network.clone(),
        observer: observer.clone(),
        timeline: timeline.clone(),
        failure_log: failure_log.clone(),
        damager: damager.clone(),
        origin: begin,
    };
    let injected =
        inject_faults(arguments, seed, &nemesis, &load, disks.as_ref(), begin + Span::from(length));
    let cuts = failure_log.record_error(injected).flatten();
    let chaos_end = clock::now();
    let check_liveness = |has_applications: bool| {
        let due = scenario.filter(|scenario| scenario.refuses_writes() != has_applications);
        if let Some(scenario) = due.filter(|_| !failure_log.has_failures()) {
            failure_log.record_error(nemesis.check_liveness(scenario, seed));
        }
    };
    if let Some(limit) = scenario.and_then(lasting::LastingScenario::applications_limit) {
        apps.suspend_at(chaos_end + limit);
    }
    check_liveness(true);
    apps.heal();
    network.heal();
    println!("  {:7.1} s  healed", seconds(clock::now().since(begin)));
    // Lost data never returns, and the failure is already recorded.
    let healthy =
        || if failure_log.has_failures() { Ok(()) } else { is_healthy(&observer.status()?) };
    failure_log.record_error(wait::until("a healthy cluster at the end", HEALTH_TIMEOUT, healthy));
    // The sessions stop one by one, so gaps between writes after this time are not outages.
    let end = clock::now();
    let samples = load.stop()?;
    let (aged, old) = load.stale_reads();
    println!("  {aged} reads allowed a stale value, and {old} got one");
    read_all(&cluster, &load, failure_log)?;
    let apps = failure_log.record_error(apps.finish());
    // The watch and the archive of a failed cluster may never catch up.
    let recording = (!failure_log.has_failures()).then_some(consumers).and_then(|consumers| {
        failure_log.record_error(consumers.finish(&cluster, load.take_other_writes()))
    });
    if !failure_log.has_failures() {
        let client = cluster.connect(Node::Client(1))?;
        failure_log.record_error(key_count::compare_with_scan(&client.session()));
    }
    check_liveness(false);
    stop.store(true, Ordering::Relaxed);
    cluster.stop()?;
    let trace = RunTrace {
        seed,
        key_sets: arguments.key_sets,
        voters: cluster.voters(),
        begin,
        baseline_end,
        chaos_end,
        end,
        is_timed: !arguments.light,
        grace: cluster.config.timing().grace,
        faults: timeline.records(),
        damage: damager.map(|damager| damager.coverage()).unwrap_or_default(),
        cuts,
        not_tried,
        samples,
        statuses: observer.samples(),
        recoveries: observer.recoveries(),
        traffic: network.traffic(),
        history: load.close()?,
        apps,
    };
    Ok((trace, recording))
}

/// Injects faults until `end`, or performs the requested power cuts.
fn inject_faults(
    arguments: &Arguments,
    seed: u64,
    nemesis: &Nemesis,
    load: &Load,
    disks: Option<&Disks>,
    end: Time,
) -> Result<Option<PowerCutStats>> {
    if arguments.cuts_power() {
        let Arguments { rounds, disks_lie: erase_newest, never_sync, lose_state, .. } = *arguments;
        let damage = ExtraDamage { erase_newest, never_sync, lose_state };
        return PowerCutter { nemesis, load, disks, damage }.run(rounds, seed).map(Some);
    }
    let (servers, clients) = (arguments.servers, arguments.clients);
    let durable = arguments.engine == Engine::Durable;
    // Three metaservers survive the loss of only one disk.
    let kills = if arguments.hosts { 1 } else { arguments.replicas - 1 };
    let targets = FaultTargets { servers, clients, kills, durable, shared_hosts: arguments.hosts };
    nemesis.run(Schedule::new(seed, targets, arguments.kinds()), end)?;
    Ok(None)
}

/// Creates the disk images for power cuts. Without them, returns a description of the checks that
/// are skipped.
fn disks_of(
    arguments: &Arguments,
    cluster: &ChaosCluster,
) -> Result<(Option<Disks>, Option<String>)> {
    if !arguments.cuts_power() {
        return Ok((None, None));
    }
    let created = match arguments.disks {
        DiskKind::Folders => Err(anyhow!("--disks folders")),
        DiskKind::Auto | DiskKind::Images => {
            Disks::make(&cluster.config, &arguments.folder.join("disks"))
        }
    };
    match created {
        Ok(disks) => {
            let sync_mode = if arguments.never_sync { SyncMode::Never } else { SyncMode::Real };
            cluster.preload(disks.sync_library());
            sync_mode.set_for(cluster);
            Ok((Some(disks), None))
        }
        Err(error) if arguments.disks == DiskKind::Images || arguments.never_sync => {
            Err(error.context(format!("no disk images: {}", disks::REMEDY)))
        }
        Err(error) => {
            disks::release(&arguments.folder)?;
            let text = format!(
                "the loss of unsynced data, because disk images are unavailable ({error:#}): \
                 power cuts only killed the processes. To test it, {}",
                disks::REMEDY
            );
            println!("  NOT tried: {text}");
            Ok((None, Some(text)))
        }
    }
}

/// Adds all clients to the load.
fn start_clients(arguments: &Arguments, cluster: &ChaosCluster, load: &mut Load) -> Result<()> {
    for node in (1..=arguments.clients).map(Node::Client) {
        load.join(node, &cluster.connect(node)?, arguments.key_sets)?;
    }
    load.join_pinned(Node::Client(1), cluster, arguments.key_sets)
}

/// Builds the network with the relay, and the cluster's files.
fn build(arguments: &Arguments, seed: u64, network: &NetworkFaults) -> Result<ChaosCluster> {
    let nodes = Node::all(arguments.servers, arguments.clients);
    let topology = Topology::new(&nodes)?;
    let checkpoints = if arguments.cuts_power() {
        Some(CHECKPOINT_LOG.to_owned())
    } else {
        arguments.kinds().contains(&FaultKind::Disk).then(|| disk_damage::CHECKPOINT_LOG.to_owned())
    };
    let access = crate::apps::has_users(arguments).then(crate::apps::access_sections);
    let replace_after = arguments.lasting_scenario(seed).map(|_| lasting::REPLACE_AFTER.to_owned());
    let plan = ClusterSpec {
        name: "chaos".to_owned(),
        servers: arguments.servers.into(),
        replicas: arguments.replicas.into(),
        standbys: if arguments.hosts { 2 } else { 0 },
        key_sets: arguments.key_sets,
        workers: arguments.workers(seed),
        durable: arguments.engine == Engine::Durable,
        settings: replace_after.into_iter().chain(checkpoints).chain(access).collect(),
        ..ClusterSpec::default()
    };
    let plan = with_value_limits(plan);
    let cluster = ChaosCluster::create(&arguments.binary, &arguments.folder, topology, plan)?;
    if let Some(old) = &arguments.from {
        cluster.upgrade_from(old, &arguments.binary);
    }
    let config = &cluster.config;
    let servers = config.servers().iter().flat_map(|it| it.advertise.iter().copied());
    let metaservers = config.standbys().iter().map(|it| &it.config).chain([config.meta()]);
    let metaservers = metaservers.flat_map(|it| [it.advertise, it.client_advertise]);
    let listening = metaservers.chain(servers).collect();
    topology.on_hub(|| relay::start(network.clone(), listening, seed))??;
    Ok(cluster)
}

/// Reads every key and scans every key set from a new client. A key set is skipped after its first
/// unreadable key. If the run has already failed, the first unreadable key stops all reads.
fn read_all(cluster: &ChaosCluster, load: &Load, failure_log: &FailureLog) -> Result<()> {
    let client: Client = cluster.connect(Node::Client(1))?;
    let key_sets = cluster.config.key_sets();
    let tries = if failure_log.has_failures() { 1 } else { LAST_READS_MAX };
    let mut unavailable: BTreeSet<KeySet> = BTreeSet::new();
    for key in load.used() {
        let set = placement::key_set(key.as_bytes(), key_sets);
        let mut answered = unavailable.contains(&set);
        for _ in 0..tries {
            answered = answered || load.read(&client, load.new_process(), &key)?;
        }
        if !answered {
            unavailable.insert(set);
            failure_log.record(format!("at the end '{key}' cannot be read"));
            if tries == 1 {
                return Ok(());
            }
        }
    }
    for set in (0..key_sets).map(KeySet) {
        let mut answered = unavailable.contains(&set);
        for _ in 0..tries {
            answered = answered || load.scan(&client, set)?;
        }
        if !answered {
            failure_log.record(format!("at the end key set {set} cannot be scanned"));
        }
    }
    Ok(())
}
